"""Tries the password of an upstream with a login from this node, protected at least as well as that of its channel."""

import ssl
from contextlib import suppress
from datetime import timedelta
from pathlib import Path
from typing import Final

from services.recovery.execute.accounts import UpstreamPasswords
from services.recovery.execute.work import describe
from services.shared.mysql.change_source import ChannelConfig
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.errors import ConnectionLost, MysqlError, ServerTimeout
from services.shared.topology.channel import TOO_MANY_CONNECTIONS, ChannelSettings, TlsProfile

_TIMEOUT: Final = timedelta(seconds=2)


class UpstreamLogins:
    """The logins of one node.

    Refused logins may lock the account, and failed handshakes may block the host. Neither is therefore repeated until
    the password file is written again.
    """

    def __init__(self, passwords: UpstreamPasswords, *, verified_only: bool | None) -> None:
        self._passwords = passwords
        self._verified_only = verified_only
        self._refusals: dict[tuple[ChannelConfig, str], tuple[object, str]] = {}

    def __call__(self, config: ChannelConfig, password_name: str, dialect: Dialect) -> str:
        """Return why a login fails, empty if it succeeds; or raise `PasswordMissing`.

        Args:
            dialect: That of the server which has the channel.
        """
        written_ns = None
        with suppress(OSError):
            written_ns = self._passwords.file(password_name).stat().st_mtime_ns
        password = self._passwords(password_name)
        refused, refusal = self._refusals.get((config, password_name), (None, ""))
        if refused == (written_ns, password):
            return refusal
        try:
            connection = MysqlConnection(config.source, self._settings(config, password, dialect))
        except OSError as error:
            return f"the certificates or keys of the channel cannot be used on this node: {error}"
        try:
            connection.open()
        except MysqlError as error:
            is_transient = isinstance(error, ServerTimeout | ConnectionLost) or error.number in TOO_MANY_CONNECTIONS
            if is_transient or not connection.peer:
                return describe(error)
            refusal = f"{describe(error)}; it is not tried again until the file is written or touched"
            self._refusals[config, password_name] = (written_ns, password), refusal
            return refusal
        connection.quit()
        return ""

    def _settings(self, config: ChannelConfig, password: str, dialect: Dialect) -> ConnectionSettings:
        channel = config.settings or ChannelSettings()
        tls = _tls_context(channel.tls_profile or TlsProfile()) if config.tls else None
        accepts_any_key = not dialect.mariadb and (config.tls or channel.get_public_key)
        return ConnectionSettings(
            channel.user,
            password,
            tls,
            # A channel of MariaDB that verifies nothing also connects to a source without TLS.
            tls_required=tls is not None and (tls.verify_mode is not ssl.CERT_NONE or not dialect.mariadb),
            verified_only=self._verified_only if accepts_any_key else True,
            server_key=Path(channel.public_key_path).read_bytes() if channel.public_key_path else b"",
            connect_timeout=_TIMEOUT,
            read_timeout=_TIMEOUT,
            server_defaults=True,
        )


def _tls_context(profile: TlsProfile) -> ssl.SSLContext:
    """Return the TLS options of a channel, with its files at the same paths on this node; or raise `OSError`."""
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
    context.check_hostname = profile.verify_server_certificate
    if profile.ca_file or profile.ca_path:
        context.load_verify_locations(profile.ca_file or None, profile.ca_path or None)
    elif profile.verify_server_certificate:
        context.load_default_certs()
    else:
        context.verify_mode = ssl.CERT_NONE
    if profile.crl_file or profile.crl_path:
        context.load_verify_locations(profile.crl_file or None, profile.crl_path or None)
        context.verify_flags |= ssl.VERIFY_CRL_CHECK_CHAIN
    if profile.certificate_file:
        context.load_cert_chain(profile.certificate_file, profile.key_file or None, password="")
    if profile.ciphers:
        context.set_ciphers(profile.ciphers)
    if profile.versions.lower() == "tlsv1.3":
        context.minimum_version = ssl.TLSVersion.TLSv1_3
    return context
