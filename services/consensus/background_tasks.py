"""Periodic work of a member: the tasks of a leader, and the readiness report.

Each kind of work has its own task, so that one that waits for a commit does not delay the others. A refusal only means
that another member has become leader or that the next round succeeds, so it is never an error here.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Mapping
from typing import Final

from services.consensus.app import ConsensusApp
from services.consensus.core.raft.transfer import TransferPolicy, TransferReason
from services.consensus.core.state.commands import EndDue, RaiseGroupVersion
from services.consensus.core.state.group import PeerInfo, newest_common_version, wanted_changes
from services.consensus.core.state.machine import relies_on_time
from services.consensus.group_changes import GroupChanges
from services.consensus.lease_holders import LeaseHolders, Readiness
from services.consensus.pending import MemberChangeRefused, NotLeading
from services.consensus.ports import WallClock
from services.shared.group_version import MIN_GROUP_VERSION
from services.shared.runtime.clock import until_tick_s
from services.shared.runtime.errors import DomainError

log = logging.getLogger(__name__)

ROUND_S: Final = 0.5
"""Interval at which a leader looks for work that no event announces."""
_CALM_S: Final = 5.0
"""Interval at which a member that transfers no leadership checks whether it should be draining."""


async def keep_draining(app: ConsensusApp) -> None:
    """During each leadership transfer, report as soon as the lease holders have finished; runs until cancelled."""
    loop = app.loop
    while True:
        if loop.view.draining and not app.holders_active():
            loop.drained(relied_on=relies_on_time(loop.machine))
        if loop.view.draining:
            await app.ended.wait_beyond(app.ended.count, ROUND_S / 2)
        else:
            # This signal also fires when draining starts.
            await loop.view.changed.wait_beyond(loop.view.changed.count, _CALM_S)


class BackgroundTasks:
    """Runs the periodic work until cancelled."""

    def __init__(
        self,
        app: ConsensusApp,
        holders: LeaseHolders,
        changes: GroupChanges,
        readiness: Readiness,
        transfer_policy: TransferPolicy,
        peer_infos: Callable[[], Mapping[int, PeerInfo]],
        wall_clock: WallClock,
        *,
        auto_promote: bool,
        version_stable_ns: int,
    ) -> None:
        """Create the tasks.

        Args:
            peer_infos: Returns what each member reported in its newest handshake, this one included, by id.
            auto_promote: Promote learners that were added to become voters.
            version_stable_ns: How long all voters must support a newer group version before it is activated
                automatically, unless the group is new.
        """
        self._app = app
        self._loop = app.loop
        self._holders = holders
        self._changes = changes
        self._readiness = readiness
        self._transfer_policy = transfer_policy
        self._peer_infos = peer_infos
        self._wall_clock = wall_clock
        self._auto_promote = auto_promote
        # Only the founders of a group start with one entry. They have no earlier release to roll back to.
        self._is_founder = self._loop.status().last_index == 1
        self._version_stable_ns = 0 if self._is_founder else version_stable_ns
        self._version_since: tuple[int, int] = (0, 0)

    async def run(self) -> None:
        """Run all tasks until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(keep_draining(self._app))
            ending = self._holders.expire_silent, self._end_due
            for work in (self._report_readiness, *ending, self._change_group, self._hand_over):
                tasks.create_task(self._repeat(work))

    async def _repeat(self, work: Callable[[], Awaitable[None]]) -> None:
        while True:
            try:
                await work()
            except (DomainError, NotLeading, MemberChangeRefused) as refusal:
                log.debug("consensus.task_refused", extra={"work": work.__name__, "problem": str(refusal)})
            await asyncio.sleep(until_tick_s(ROUND_S))

    async def _report_readiness(self) -> None:
        expected = bool(self._app.member().recovery_endpoint)
        ready = self._readiness.judge(self._loop.read_clock(), expected=expected, backoff_ns=self._loop.view.backoff_ns)
        if ready != self._loop.status().ready:
            log.info("consensus.ready" if ready else "consensus.not_ready")
            self._loop.set_ready(ready=ready)

    async def _end_due(self) -> None:
        due_ms = self._loop.machine.registry.due_ms
        if self._app.leads and due_ms is not None and self._wall_clock() >= due_ms:
            await self._app.propose(EndDue())

    async def _change_group(self) -> None:
        if not self._app.leads:
            return
        peer_infos = self._peer_infos()
        await self._raise_version(peer_infos)
        incarnations = {member_id: peer.incarnation for member_id, peer in peer_infos.items()}
        for change in wanted_changes(self._loop.view.configuration, incarnations, auto_promote=self._auto_promote):
            if self._loop.judge_change(change) is None:
                await self._loop.change_members(change, self._app.commit_s)
                return

    async def _raise_version(self, peer_infos: Mapping[int, PeerInfo]) -> None:
        spoken = {member_id: known.version for member_id, known in peer_infos.items() if known.version}
        if self._is_founder:  # A founder that starts late must not keep a new group on the defaults of an old release.
            spoken = dict.fromkeys(self._loop.view.configuration.voters, self._app.max_group_version) | spoken
        version, now = newest_common_version(self._loop.view.configuration, spoken), self._loop.read_clock()
        if version != self._version_since[0]:
            self._version_since = version, now
        is_stable = now - self._version_since[1] >= self._version_stable_ns
        # The minimum is in use already. It is logged at once, so that a release that would misread the store stops.
        version = max(version if is_stable else 0, MIN_GROUP_VERSION)
        if version > self._loop.machine.group.logged_version:
            log.info("consensus.group_version_raised", extra={"group_version": version})
            await self._app.propose(RaiseGroupVersion(version))

    async def _hand_over(self) -> None:
        machine, status = self._loop.machine, self._loop.status()
        busy = self._app.leads and any(recovery.is_open for recovery in machine.journal.all())
        election_min = self._loop.timers.election_min
        handover = self._transfer_policy.due_transfer(
            status, self._loop.read_clock(), election_min=election_min, busy=busy
        )
        if handover is not None:
            log.info("consensus.transfer_started", extra={"reason": handover.reason.value, "member": handover.target})
            await self._changes.transfer(handover.target, unless_ready=handover.reason is TransferReason.READINESS)
