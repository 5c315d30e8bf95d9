"""Limits how many wrong tokens one host can try. Tokens cannot be guessed; each attempt costs work and a log line."""

from typing import Final

from services.shared.runtime.clock import monotonic_s

BURST: Final = 10
INTERVAL_S: Final = 3.0
"""After `BURST` wrong tokens, a host has one further attempt in this time."""
PROBLEM: Final = f"too many wrong tokens came from this address; wait {INTERVAL_S:g} s"
_REMEMBERED: Final = 10_000


class WrongTokens:
    """A leaky bucket for each host, and one for each wrong token of a host. Tokens are given as their digests.

    Clients may share the address of a proxy. So one that repeats an expired token does not lock the others out, and a
    token that has worked is always checked.
    """

    def __init__(self) -> None:
        self._empty_at: dict[tuple[str, ...], float] = {}
        self._accepted: set[str] = set()

    def allows(self, host: str, digest: str) -> bool:
        """Return whether a token may be checked now."""
        empty_at = max(self._empty_at.get(bucket, 0.0) for bucket in ((host,), (host, digest)))
        return digest in self._accepted or empty_at - monotonic_s() <= (BURST - 1) * INTERVAL_S

    def note_right(self, digest: str) -> None:
        self._accepted.add(digest)

    def note_wrong(self, host: str, digest: str) -> None:
        self._accepted.discard(digest)
        is_repeated = (host, digest) in self._empty_at
        for bucket in ((host, digest),) if is_repeated else ((host, digest), (host,)):
            self._empty_at[bucket] = max(self._empty_at.pop(bucket, 0.0), monotonic_s()) + INTERVAL_S
        while len(self._empty_at) > _REMEMBERED:
            del self._empty_at[next(iter(self._empty_at))]
