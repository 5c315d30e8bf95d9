"""The accounts with which servers replicate and copy each other."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field


@dataclass(frozen=True, slots=True)
class ReplicationAccount:
    """A replication account; its text representation never has the password."""

    user: str
    secret: str | Callable[[], str] = field(repr=False)
    """The password, or a function that returns the current one."""

    @property
    def password(self) -> str:
        return self.secret if isinstance(self.secret, str) else self.secret()


@dataclass(frozen=True, slots=True)
class Credentials:
    """The sources of accounts.

    Attributes:
        query: The configured statement; its first two columns are user and password. Empty: none.
        cloning: The account with which a server copies another one; None: primacy's own.
        promoted: Accounts of channels that a promotion deleted, by cluster ID. In memory only: with two servers, there
            is no other copy with which the former primary could replicate.
    """

    query: str = ""
    account: ReplicationAccount | None = None
    cloning: ReplicationAccount | None = None
    promoted: dict[str, ReplicationAccount] = field(default_factory=dict, repr=False)
