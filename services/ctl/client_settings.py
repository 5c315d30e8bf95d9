"""Reads the settings with which the command line calls the nodes.

Only the values that a call needs are parsed, so `primacy status` still works while another setting has a mistake.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from services.shared.runtime.config.common import (
    check_tls_files,
)
from services.shared.runtime.config.nodes import DEFAULT_ADDRESS, NodeAddress
from services.shared.runtime.config.sources import ConfigError, InvalidSettings, Sources
from services.shared.runtime.config.values import is_loopback, read_secret


@dataclass(frozen=True, slots=True)
class ClientSettings:
    """The part of `CtlSettings` that a client needs.

    Attributes:
        tls_files: The files of the authorities, of the key and of the certificate; empty = no TLS.
    """

    address: NodeAddress = DEFAULT_ADDRESS
    bind: str = ""
    tls_files: tuple[Path, ...] = ()
    token: str = field(default="", repr=False)
    trace_url: str = ""

    @property
    def tls_enabled(self) -> bool:
        return bool(self.tls_files)

    @property
    def local_address(self) -> NodeAddress:
        return self.address.local(self.bind)

    def token_for(self, endpoint: str) -> str:
        """Return the token for an endpoint; empty if others could read it on the network."""
        return self.token if self.tls_enabled or is_loopback(endpoint) else ""


DEFAULT_SETTINGS: Final = ClientSettings()


def parse_token(source: str | Path) -> str:
    """Return the token in a text or in a file, or raise `ValueError`."""
    try:
        # A variable that was filled from a file has its mark and its line break.
        token = (read_secret(source) if isinstance(source, Path) else source.removeprefix("\ufeff")).strip()
    except OSError as error:
        raise ValueError(f"{source} cannot be read: {error.strerror}") from None
    if not token.isascii() or not token.isprintable():
        raise ValueError("has more than a token, such as a second line")
    return token


_PARSERS: Final[Mapping[str, Callable[[str], Any]]] = {
    "address": NodeAddress.parse,
    "bind": str,
    "trace_url": str,
    "tls.ca_file": Path,
    "tls.key_file": Path,
    "tls.cert_file": Path,
    "ctl.token": parse_token,
    "ctl.token_file": lambda path: parse_token(Path(path)),
}
_TLS_FILES: Final = ("tls_ca_file", "tls_key_file", "tls_cert_file")
_OTHER_KEYS: Final = (
    *("node", "site", "data_dir", "store_url", "allow_plaintext", "tls.node_names"),
    *("log_level", "audit_log", "metrics", "metrics_exporter", "spans_exporter"),
)
KEYS: Final = {key.removeprefix("ctl.").replace(".", "_"): key for key in (*_PARSERS, *_OTHER_KEYS)}
"""The keys of `CtlSettings`, by the name of their field. Any other key is a misspelling."""


def read_client_settings(environ: Mapping[str, str]) -> ClientSettings:
    """Return the settings in the file and the variables; if there are mistakes, print them and exit with code 78."""
    try:
        values = _parse_values(Sources("ctl", KEYS, environ))
    except InvalidSettings as invalid:
        invalid.exit()
    return ClientSettings(
        address=values.get("address", DEFAULT_ADDRESS),
        bind=values.get("bind", ""),
        tls_files=tuple(values[name] for name in _TLS_FILES if name in values),
        token=values.get("token") or values.get("token_file", ""),
        trace_url=values.get("trace_url", ""),
    )


def _parse_values(sources: Sources) -> dict[str, Any]:
    values, mistakes = {}, [*sources.mistakes, *sources.find_unusable_files()]
    for name, given in sources.given.items():
        try:
            if parse := _PARSERS.get(KEYS[name]):
                values[name] = parse(str(given.value))
        except ValueError as error:
            mistakes.append(ConfigError(given.place, given.key, str(error)))
    try:
        check_tls_files(*map(values.get, _TLS_FILES))
    except ValueError as error:
        given = next(sources.given[name] for name in _TLS_FILES if name in values)
        mistakes.append(ConfigError(given.place, "tls", str(error)))
    if mistakes:
        raise InvalidSettings(mistakes)
    return values
