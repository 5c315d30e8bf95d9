"""Finds the certificates and tokens that callers still use shortly before they expire. Pure.

An application whose credential has expired keeps writing, and misses the next failover. So the warning must come first.
"""

from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

RENEW_WITHIN: Final = timedelta(days=14)
_LAST_SHARE: Final = 0.2
"""A short-lived credential is due only in this share of its life. Tools such as cert-manager renew at a third."""
_IN_USE: Final = timedelta(minutes=10)
_MAX_KEPT: Final = 100


@dataclass(frozen=True, slots=True)
class Lifetime:
    """The life of a credential, whose name has its kind: `cert:shop` or `token:shop`."""

    name: str
    start_time: datetime
    expire_time: datetime

    def is_due(self, now: datetime) -> bool:
        return self.expire_time - now < min(RENEW_WITHIN, (self.expire_time - self.start_time) * _LAST_SHARE)


class ExpiringCredentials:
    """The credentials that were due when a process last saw them."""

    def __init__(self) -> None:
        self._uses: dict[Lifetime, tuple[str, datetime]] = {}

    def note_use(self, credential: Lifetime, host: str, now: datetime) -> None:
        self._uses.pop(credential, None)
        self._uses[credential] = host, now
        if len(self._uses) > _MAX_KEPT:
            del self._uses[next(iter(self._uses))]

    def in_use(self, now: datetime) -> list[tuple[Lifetime, str]]:
        """Return those of the last minutes, each with the host of its last call."""
        return [(credential, host) for credential, (host, time) in self._uses.items() if now - time < _IN_USE]
