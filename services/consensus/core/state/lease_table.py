"""Leases, as defined by the replicated log. Pure.

A lease is granted, and ends when it is released, when it expires, or with the NOOP of a later term (F1). Its fencing
token is the log index of the grant, so tokens only increase. A lease that has ended is kept, because it has the newest
token of its name.
"""

from collections.abc import Iterable, Sequence

from msgspec.structs import replace

from services.consensus.core.errors import LeaseHeld
from services.consensus.core.state.commands import ExpireLease, GrantLease, ReleaseLease
from services.consensus.core.state.rows import LEASES, Change, Record, Row, RowsOf, put


class LeaseGrant(Record, frozen=True):
    """The newest grant of a lease name to a session on a member's node; its token is the log index of the grant."""

    name: str
    member_id: int
    session_id: str
    fencing_token: int
    grant_term: int
    live: bool


class LeaseTable:
    """The newest grant of each lease name."""

    def __init__(self, leases: Iterable[LeaseGrant] = ()) -> None:
        self._leases = {lease.name: lease for lease in leases}
        self._term = 0  # Newest term; no lease of an earlier term is live.

    def newest(self, name: str) -> LeaseGrant | None:
        """Return the newest grant of a name, live or ended."""
        return self._leases.get(name)

    def rows(self) -> dict[str, Sequence[Row]]:
        return {LEASES: RowsOf(tuple(self._leases.values()), lambda lease: lease.to_row())}

    def live(self) -> tuple[LeaseGrant, ...]:
        """Return the leases that have not ended, by name."""
        return tuple(self._leases[name] for name in sorted(self._leases) if self._leases[name].live)

    def is_live(self, name: str, fencing_token: int) -> bool:
        """Return whether a token is the newest of its lease, and the lease has not ended."""
        lease = self._leases.get(name)
        return lease is not None and lease.live and lease.fencing_token == fencing_token

    def grant(self, index: int, term: int, command: GrantLease) -> tuple[tuple[Change, ...], LeaseGrant | LeaseHeld]:
        """Grant a free lease. The current holder gets its existing grant; other sessions get `LeaseHeld`."""
        held = self._leases.get(command.name)
        if held is not None and held.live:
            if (held.member_id, held.session_id) == (command.member_id, command.session_id):
                return (), held
            return (), LeaseHeld(held.name, held.member_id, held.session_id, held.fencing_token)
        lease = LeaseGrant(command.name, command.member_id, command.session_id, index, term, live=True)
        return self._put(lease), lease

    def release(self, command: ReleaseLease) -> tuple[Change, ...]:
        """End the lease if token and session match."""
        held = self._leases.get(command.name)
        if held is None or held.session_id != command.session_id:
            return ()
        return self._end(held, command.fencing_token)

    def expire(self, command: ExpireLease) -> tuple[Change, ...]:
        """End the lease if the token is still the newest."""
        held = self._leases.get(command.name)
        return () if held is None else self._end(held, command.fencing_token)

    def begin_term(self, term: int) -> tuple[Change, ...]:
        """End all leases of earlier terms (F1)."""
        if term == self._term:
            return ()
        self._term = term
        ended = [lease for lease in self._leases.values() if lease.live and lease.grant_term < term]
        if not ended:
            return ()
        ended.sort(key=lambda lease: lease.name)
        return tuple(change for lease in ended for change in self._end(lease, lease.fencing_token))

    def _end(self, held: LeaseGrant, fencing_token: int) -> tuple[Change, ...]:
        if not held.live or held.fencing_token != fencing_token:
            return ()  # There is a newer grant: every member ignores the command alike.
        return self._put(replace(held, live=False))

    def _put(self, lease: LeaseGrant) -> tuple[Change, ...]:
        self._leases[lease.name] = lease
        return (put(LEASES, lease.to_row()),)
