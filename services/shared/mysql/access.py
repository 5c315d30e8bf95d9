"""Settings for access to MySQL and MariaDB servers, shared by discovery and recovery."""

import ssl
from pathlib import Path
from typing import Literal, Self

from pydantic import Field, model_validator

from services.shared.mysql.connect import ConnectionSettings
from services.shared.runtime.config.reloading import Reloading
from services.shared.runtime.config.settings import Duration, ServiceSettings
from services.shared.runtime.config.values import read_secret
from services.shared.runtime.tls_socket import TlsSocket


def tls_context(ca_file: Path | None, *, verify_names: bool) -> ssl.SSLContext:
    """Return the TLS context for all connections.

    Args:
        ca_file: CA certificates, PEM; None: certificates are not verified.
        verify_names: Verified certificates must also match the host name.

    Raises:
        OSError: The file cannot be read or is not a certificate.
    """
    # Without a file, the default context would load the authorities of the system, which takes 15 ms.
    context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT) if ca_file is None else ssl.create_default_context(cafile=ca_file)
    context.sslsocket_class = TlsSocket
    # On by default. The certificates that MySQL generates for itself have no key identifiers.
    context.verify_flags &= ~ssl.VERIFY_X509_STRICT
    context.check_hostname = ca_file is not None and verify_names
    if ca_file is None:
        context.verify_mode = ssl.CERT_NONE
    return context


TlsMode = Literal["off", "preferred", "required", "verify_ca"]


class MysqlAccess(ServiceSettings):
    """Account of a service, and the checks that a server must pass before it gets the password."""

    mysql_user: str = "primacy"
    """Account on the servers; `docs/reference/accounts.md` lists its privileges."""
    mysql_password_file: Path | None = None
    """File with the password, read at each login; unset: no password."""
    mysql_reader_user: str = ""
    """Account with which discovery reads servers. Empty: `mysql.user`."""
    mysql_reader_password_file: Path | None = None
    """File with the password of `mysql.reader_user`; unset: `mysql.password_file`."""
    mysql_replication_user: str = ""
    """Replication account for a server that has no channel yet, such as a primary that becomes a replica. Empty: the
    account that another server of the cluster has stored for its own channel; this requires SELECT on
    `mysql.slave_master_info` for primacy's account. MariaDB does not show a stored password, so it needs this."""
    mysql_replication_password_file: Path | None = None
    """File with the password of `mysql.replication_user`."""
    mysql_replication_credentials_query: str = Field(default="", repr=False)
    """SQL statement that returns a replication account and its password in the first two columns. It runs on a server
    of the cluster and takes precedence over `mysql.replication_user`. Empty: none."""
    mysql_clone_user: str = ""
    """Account with `BACKUP_ADMIN` only, with which a server copies the data of another in a rebuild. The server gets
    its password in clear text. Empty: `mysql.user`, which may change every server. On MariaDB, the agent of the donor
    gets it, and it needs `RELOAD`, `PROCESS`, `LOCK TABLES` and `BINLOG MONITOR`."""
    mysql_clone_password_file: Path | None = None
    """File with the password of `mysql.clone_user`."""
    mysql_tls: TlsMode = "preferred"
    """`preferred`: use TLS with every server that offers version 1.2 or later. Without `mysql.tls_ca_file`, recovery
    pins the first certificate of a server, and refuses that server if it later offers no TLS. `required`: connect only
    with TLS. In both modes, certificates must be signed by `mysql.tls_ca_file`, if that is set, and name the host.
    `verify_ca`: like `required`, for certificates without host names, such as those that MySQL generates; then any
    server can impersonate another one. `off`: send passwords in statements, and rows, in clear text."""
    mysql_tls_ca_file: Path | None = None
    """CA certificates that must have signed the servers' certificates, PEM; unset: certificates are not verified."""
    mysql_tls_cert_file: Path | None = None
    """Client certificate, PEM, for accounts that require one."""
    mysql_tls_key_file: Path | None = None
    """Private key of the client certificate, PEM."""
    mysql_server_key_file: Path | None = None
    """RSA public key of the servers, PEM (`public_key.pem`), for `caching_sha2_password` without TLS."""
    mysql_verified_only: bool | None = None
    """Send the password only to a server with a verified certificate or the key in `mysql.server_key_file`.
    Otherwise, a server that does not have the password in its cache gets it encrypted with a key that it supplies
    itself, which recovery pins. Unset: on if a CA file or a server key is configured, and outside private networks.
    `true` also keeps replicas from requesting the key of a new source."""

    @model_validator(mode="after")
    def _check_tls_files(self) -> Self:
        if (self.mysql_tls_cert_file is None) != (self.mysql_tls_key_file is None):
            raise ValueError("set both mysql.tls_cert_file and mysql.tls_key_file, or neither")
        if self.mysql_tls == "verify_ca" and self.mysql_tls_ca_file is None:
            raise ValueError("mysql.tls is verify_ca, which needs mysql.tls_ca_file")
        return self

    @property
    def gives_password_to_verified_only(self) -> bool | None:
        """Whether a server has to prove its identity before it gets the password; None: not in private networks."""
        if self.mysql_verified_only is not None:
            return self.mysql_verified_only
        verifies = self.mysql_tls != "off" and self.mysql_tls_ca_file is not None
        return True if verifies or self.mysql_server_key_file is not None else None

    @property
    def verifies_servers(self) -> bool:
        """Whether there is no connection to a server without a verified certificate."""
        return self.mysql_tls in ("required", "verify_ca") and self.mysql_tls_ca_file is not None

    def _tls_context(self) -> ssl.SSLContext:
        context = tls_context(self.mysql_tls_ca_file, verify_names=self.mysql_tls != "verify_ca")
        if self.mysql_tls_cert_file is not None:
            context.load_cert_chain(self.mysql_tls_cert_file, self.mysql_tls_key_file)
        return context

    def connection(self, connect_timeout: Duration, *, reader: bool = False) -> ConnectionSettings:
        """Return the settings of an account; raise `OSError` if a password, key or certificate cannot be read."""
        tls_files = filter(None, (self.mysql_tls_ca_file, self.mysql_tls_cert_file, self.mysql_tls_key_file))
        read_tls = None if self.mysql_tls == "off" else Reloading(self._tls_context, *tls_files)
        key_file = self.mysql_server_key_file
        user, file = self.mysql_user, self.mysql_password_file
        if reader and self.mysql_reader_user:
            user, file = self.mysql_reader_user, self.mysql_reader_password_file or file
        read_password = None if file is None else Reloading(lambda: read_secret(file), file)
        return ConnectionSettings(
            user,
            "" if read_password is None else read_password(),
            read_password=read_password,
            tls=None if read_tls is None else read_tls(),
            read_tls=read_tls,
            tls_required=self.mysql_tls in ("required", "verify_ca"),
            verified_only=self.gives_password_to_verified_only,
            channels_may_request_keys=self.mysql_verified_only is not True,
            server_key=b"" if key_file is None else key_file.read_bytes(),
            connect_timeout=connect_timeout,
        )
