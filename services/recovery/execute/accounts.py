"""The accounts with which servers replicate and copy each other."""

from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

from services.shared.mysql.change_source import ChannelConfig
from services.shared.mysql.dialect import Dialect
from services.shared.runtime.config.values import read_secret


@dataclass(frozen=True, slots=True)
class ReplicationAccount:
    """A replication account; its text representation never has the password."""

    user: str
    secret: str | Callable[[], str] = field(repr=False)
    """The password, or a function that returns the current one."""
    file: Path | None = None
    """Where the password is configured."""

    @property
    def password(self) -> str:
        return self.secret if isinstance(self.secret, str) else self.secret()


class PasswordMissing(Exception):
    """This node cannot read the password of an upstream; the text names the file."""


@dataclass(frozen=True, slots=True)
class UpstreamPasswords:
    """The passwords of upstreams, each in a file `upstream-NAME`. No request can name another file of the node."""

    directory: Path = Path()

    def file(self, name: str) -> Path:
        return self.directory / f"upstream-{name}"

    def __call__(self, name: str) -> str:
        """Return the present password, or raise `PasswordMissing`."""
        file = self.file(name)
        try:
            return read_secret(file)
        except (OSError, ValueError) as error:
            cause = error.strerror if isinstance(error, OSError) else "it is not text"
            raise PasswordMissing(f"the password file {file} cannot be read: {cause}") from None


@dataclass(frozen=True, slots=True)
class Credentials:
    """The sources of accounts.

    Attributes:
        query: The configured statement; its first two columns are user and password. Empty: none.
        cloning: The account with which a server copies another one; None: primacy's own.
        promoted: Accounts of channels that a promotion deleted, by cluster ID. In memory only: with two servers, there
            is no other copy with which the former primary could replicate.
        upstream_login: Returns why a source does not accept the password with a name; empty if it does.
        reader: The account of discovery; None: it uses that of recovery.
        password_file: That of recovery's own account.
    """

    query: str = ""
    account: ReplicationAccount | None = None
    cloning: ReplicationAccount | None = None
    promoted: dict[str, ReplicationAccount] = field(default_factory=dict, repr=False)
    upstream_password: Callable[[str], str] = field(default_factory=UpstreamPasswords)
    upstream_login: Callable[[ChannelConfig, str, Dialect], str] = lambda *_: "no login was tried"
    reader: ReplicationAccount | None = None
    password_file: Path | None = None

    @property
    def reader_user(self) -> str:
        return self.reader.user if self.reader else ""
