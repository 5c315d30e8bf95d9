"""The programs on this node that hold leases: grants, their validity, and expiry (F1-F3).

A member leads for the recovery service on its node, so it also tracks whether that service is able to work.
"""

import logging
from collections import Counter
from dataclasses import dataclass
from typing import Final

from services.consensus.app import ConsensusApp
from services.consensus.core.raft.model import RaftRole
from services.consensus.core.state.commands import ExpireLease, GrantLease, ReleaseLease
from services.consensus.core.state.lease_table import LeaseGrant
from services.shared.runtime.errors import StaleFencingToken

log = logging.getLogger(__name__)

_NEVER: Final = 0


@dataclass(frozen=True, slots=True)
class Validity:
    """How long a lease can be relied upon; it expires unless the leader announces more (F3).

    Attributes:
        lease_seq: Increases with every lapse of the leader lease.
        valid_until_ns: End of the validity on `CLOCK_BOOTTIME` of this host.
        remaining_ns: Time until then when it was read; never negative.
    """

    lease_seq: int
    valid_until_ns: int
    remaining_ns: int


class LeaseHolders:
    """Sessions on this node that hold leases while this member leads; `checks` counts calls of `check` by result."""

    def __init__(self, app: ConsensusApp, *, ttl_s: float) -> None:
        """Create the table; a session loses its lease after `ttl_s` without contact (F3)."""
        self.app = app
        self._ttl_ns = round(ttl_s * 1e9)
        self.checks: Counter[str] = Counter()
        self._heard: dict[int, int] = {}

    async def acquire(self, name: str, session_id: str) -> tuple[LeaseGrant, Validity]:
        """Grant a lease to a session on this node (F1)."""
        self.app.require_lease()
        lease = await self.app.ask(LeaseGrant, GrantLease(name, self.app.identity.member_id, session_id))
        self.touch(lease.fencing_token)
        validity = self.validity(name, lease.fencing_token)
        if validity is None:
            raise self.app.not_leader()
        return lease, validity

    async def release(self, name: str, session_id: str, fencing_token: int) -> None:
        """Release a lease; no effect if it is not held."""
        await self.app.propose(ReleaseLease(name, session_id, fencing_token))

    def check(self, name: str, fencing_token: int) -> Validity:
        """Return how long a token can be relied upon, or raise `StaleFencingToken`."""
        self.app.require_lease()
        validity = self.validity(name, fencing_token)
        self.checks["stale" if validity is None else "held"] += 1
        if validity is None:
            newest = self.app.loop.machine.leases.newest(name)
            raise StaleFencingToken(_NEVER if newest is None else newest.fencing_token, fencing_token)
        return validity

    def validity(self, name: str, fencing_token: int) -> Validity | None:
        """Return how long a grant is valid; None when it has ended for good, or another member leads.

        If the leader lease lapses within a term, the remaining time is zero until `lease_seq` increases.
        """
        loop = self.app.loop
        lease, leadership = loop.machine.leases.newest(name), loop.view.leadership
        held = lease is not None and lease.live and lease.fencing_token == fencing_token
        if not held or lease is None or leadership.role is not RaftRole.LEADER or leadership.term != lease.grant_term:
            return None
        remaining = max(0, loop.view.lease.valid_until - loop.read_clock())
        return Validity(loop.view.lease.seq, loop.view.lease.valid_until, remaining)

    def require_session(self, name: str, session_id: str, fencing_token: int) -> None:
        """Raise `StaleFencingToken` if the token of a session belongs to another session."""
        lease = self.app.loop.machine.leases.newest(name)
        if lease is not None and lease.fencing_token == fencing_token and lease.session_id != session_id:
            raise StaleFencingToken(lease.fencing_token, 0)

    def touch(self, fencing_token: int) -> None:
        """Record contact with the session that holds this token."""
        self._heard[fencing_token] = self.app.loop.read_clock()

    async def expire_silent(self) -> None:
        """As leader, end the leases whose session had no contact for its time to live (F3)."""
        now = self.app.loop.read_clock()
        if not self.app.leads:
            self._heard.clear()
            return
        live = self.app.loop.machine.leases.live()
        heard = self._heard
        self._heard = {lease.fencing_token: heard.get(lease.fencing_token, now) for lease in live}
        for lease in live:
            if now - self._heard[lease.fencing_token] > self._ttl_ns + self.app.loop.view.backoff_ns:
                log.warning("consensus.session_expired", extra={"fencing_token": lease.fencing_token})
                await self.app.propose(ExpireLease(lease.name, lease.fencing_token))


class Readiness:
    """Determines from the heartbeats of the local recovery service whether this node is ready to lead."""

    def __init__(self, grace_ns: int, now: int) -> None:
        """Start; the node stops being ready after `grace_ns` without a recovery service that is able to work."""
        self._grace_ns = grace_ns
        self._able_at = now
        self._heard = False

    def beat(self, now: int, *, able: bool) -> None:
        """Record a heartbeat; `able` = the recovery service could do its work."""
        self._heard = True
        if able:
            self._able_at = now

    def judge(self, now: int, *, expected: bool, backoff_ns: int = 0) -> bool:
        """Return whether the node is ready.

        Args:
            now: Monotonic time, nanoseconds.
            expected: The configuration names a recovery service on this node. Without one, and without any heartbeat so
                far, the group runs without recovery services and the node counts as ready.
            backoff_ns: Added to the grace period.
        """
        if not expected and not self._heard:
            return True
        return now - self._able_at <= self._grace_ns + backoff_ns
