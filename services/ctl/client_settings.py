"""The settings with which the command line calls the nodes.

Importing pydantic takes almost as long as a whole command, and every installed node has a file. So the values are
first checked here. `CtlSettings` is only asked about those that fail: it names the mistakes, or accepts them.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from pathlib import Path
from typing import Any, Final

from services.shared.runtime.config.common import (
    check_tls_files,
    parse_audit_target,
    parse_exporter,
    parse_log_level,
    parse_metrics_exporter,
)
from services.shared.runtime.config.nodes import DEFAULT_ADDRESS, NodeAddress
from services.shared.runtime.config.sources import Sources
from services.shared.runtime.config.values import is_loopback, read_secret, split_list
lazy from services.ctl.settings import CtlSettings
lazy from services.shared.runtime.config.settings import load_settings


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


def _text(value: object) -> str:
    if not isinstance(value, str):
        raise TypeError
    return value


def _flag(value: object) -> None:
    if value not in (True, False, "true", "false"):
        raise TypeError


def _list(value: object) -> None:
    if not isinstance(value, list):  # A variable may have JSON.
        raise TypeError
    split_list(value)


CHECKS: Final[Mapping[str, Callable[[Any], object]]] = {
    **dict.fromkeys(("node", "site", "bind", "store_url", "trace_url"), _text),
    **dict.fromkeys(("allow_plaintext", "metrics"), _flag),
    **dict.fromkeys(("data_dir", "tls.cert_file", "tls.key_file", "tls.ca_file"), Path),
    "address": lambda value: NodeAddress.parse(str(value)),
    "log_level": parse_log_level,
    "tls.node_names": _list,
    "audit_log": parse_audit_target,
    "metrics_exporter": parse_metrics_exporter,
    "spans_exporter": parse_exporter,
    "ctl.token": lambda value: parse_token(_text(value)),
    "ctl.token_file": lambda value: parse_token(Path(value)),
}
"""By the key of each setting. A check raises `ValueError` or `TypeError` for all that `CtlSettings` might refuse."""
_KEYS: Final = {key.removeprefix("ctl.").replace(".", "_"): key for key in CHECKS}
_TLS_FILES: Final = ("tls_ca_file", "tls_key_file", "tls_cert_file")


def read_client_settings(environ: Mapping[str, str]) -> ClientSettings:
    """Return the settings in the file and the variables; if there are mistakes, print them and exit with code 78."""
    if not passes_checks(environ):
        load_settings(CtlSettings, environ)
    values = {name: given.value for name, given in Sources("ctl", _KEYS, environ).given.items()}
    token_file = Path(values["token_file"]) if "token_file" in values else ""
    return ClientSettings(
        address=NodeAddress.parse(str(values.get("address", DEFAULT_ADDRESS))),
        bind=values.get("bind", ""),
        tls_files=tuple(Path(values[name]) for name in _TLS_FILES if name in values),
        token=parse_token(values.get("token", "")) or parse_token(token_file),
        trace_url=values.get("trace_url", ""),
    )


def passes_checks(environ: Mapping[str, str]) -> bool:
    """Return whether the settings certainly have no mistake."""
    try:
        sources = Sources("ctl", _KEYS, environ)
        values: dict[str, Any] = {name: CHECKS[_KEYS[name]](given.value) for name, given in sources.given.items()}
        check_tls_files(*map(values.get, _TLS_FILES))
    except ValueError, TypeError:
        return False
    return not sources.mistakes and not any(sources.find_unusable_files())
