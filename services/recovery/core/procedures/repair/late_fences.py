"""Fences former primaries that return, and members that restart writable, while a recovery is open. Pure.

A cluster has only one open recovery at a time, so the open recovery must do this itself.
"""

from collections.abc import Mapping, Sequence
from copy import replace
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.cluster.classify import NEW_PROCESS
from services.recovery.core.model.cluster.situation import instance_of
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.model.steps.fence import FenceCommand, FenceResult, fence_step, final_fence_step
from services.recovery.core.procedures.run import Run
from services.recovery.core.safety.actual_loss import correct_loss, measure_actual_loss
from services.recovery.core.safety.loss import with_other_losses
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role

_MAX_FENCES: Final = 5
"""How often one recovery tries to fence a server. Later attempts are separate recoveries."""
_FENCE_PAUSE: Final = timedelta(seconds=1)
"""Minimum time between fences of a server. If it disappears again, its last reading shows it as writable for up to one
poll interval."""


class LateFences:
    """The fences that one recovery adds to its procedure."""

    def __init__(self, run: Run) -> None:
        self._run = run
        self._start_times: dict[InstanceKey, datetime] = {}

    def take_due(self, former_primary: Instance | None, *, awaits_readings: bool) -> Command | None:
        """Return the fence for a former primary that is writable again, and count it as begun.

        Return None if none is due.

        Args:
            former_primary: The server as last read. None means the primary that this recovery replaces. The
                procedure waits for the fence of that primary, and a rollback undoes it.
            awaits_readings: A new leader has not read the servers yet. The readings may show that the failover can be
                rolled back, so a primary that has not been replaced is not fenced.
        """
        run, recovery = self._run, self._run.recovery
        if awaits_readings and former_primary is None and not run.is_done(StepKind.PROMOTE):
            return None
        server = former_primary or run.old_primary
        fences = [step for step in recovery.steps if (step.kind, step.instance) == (StepKind.FENCE, server.key)]
        is_settled = bool(fences) and self._is_in_force(fences[-1], server.key)
        is_too_soon = server.key in self._start_times and run.now < self._start_times[server.key] + _FENCE_PAUSE
        if is_settled or is_too_soon or len(fences) >= _MAX_FENCES or not self._must_fence(server, fences):
            return None
        self._start_times[server.key] = run.now
        is_busy = any(step.instance == server.key and step.state is StepState.RUNNING for step in recovery.steps)
        if former_primary is None:
            return FenceCommand(
                fence_step(server), instance=server, urgent=recovery.successor is None, interrupts=is_busy
            )
        return FenceCommand(final_fence_step(server), instance=server, background=True, interrupts=is_busy)

    def _is_in_force(self, fence: Step, server: InstanceKey) -> bool:
        """Return whether a fence is running, or is done and no later reading shows that a restart has ended it."""
        run = self._run
        discovered_server = instance_of(run.snapshot, server)
        seen_time = discovered_server.reading.last_seen_time
        if fence.state is not StepState.DONE or fence.end_time is None or seen_time is None:
            return fence.state in (StepState.RUNNING, StepState.DONE)
        if server == run.recovery.failed and run.situation().is_fenced_from_outside:
            return seen_time < fence.end_time  # Any answer comes from a new process.
        # A probe that began before the end of the fence may still show the server as writable.
        return (
            not discovered_server.writable
            or seen_time - (discovered_server.reading.latency or timedelta()) < fence.end_time
        )

    def _must_fence(self, server: Instance, fences: Sequence[Step]) -> bool:
        """Return whether a writable server must be fenced, because no step of this recovery explains its writes.

        - The old primary is fenced after the promotion. In a failover, it is also fenced before the promotion, if the
          procedure has already tried that and is not rolling back.
        - The new primary is fenced only if it has restarted, and is already published.
        - Any other server is fenced unless it has steps in this recovery, or may still be promoted.

        Args:
            fences: This recovery's fences of the server.
        """
        recovery, is_promoted = self._run.recovery, self._run.is_done(StepKind.PROMOTE)
        if server.key == recovery.failed and recovery.kind is RecoveryKind.SWITCHOVER and is_promoted:
            # It was rightly writable when the switchover began, and discovery may not have read it since.
            promote, discovered_server = (
                recovery.last_step(StepKind.PROMOTE),
                instance_of(self._run.snapshot, server.key),
            )
            promote_time, seen_time = promote.end_time if promote else None, discovered_server.reading.last_seen_time
            return discovered_server.takes_writes and (
                promote_time is None or seen_time is None or seen_time > promote_time
            )
        if server.key == recovery.failed:
            return is_promoted or (bool(fences) and recovery.kind.begins_with_freeze and not recovery.error)
        own_steps = [step for step in recovery.steps if step.instance == server.key and step not in fences]
        role, state = self._run.cluster.role_and_state(server)
        if server.key == recovery.successor and is_promoted:
            return state in NEW_PROCESS and self._run.is_done(StepKind.PUBLISH)
        if role is Role.REPLICA and state in NEW_PROCESS:  # Its earlier steps do not explain why it is writable.
            own_steps = [step for step in own_steps if step.state is StepState.RUNNING]
        may_be_chosen = recovery.failed in server.sources and not is_promoted
        return not (own_steps or may_be_chosen or server.key in (recovery.successor, recovery.requested_successor))

    def correct_loss(self, ended_step: Step, results: Mapping[int, StepResult]) -> None:
        """Replace the expected loss by the actual loss, once the old primary is fenced and the new primary is verified.

        Args:
            results: The results of the steps that this leader has run, by step number.
        """
        run, recovery = self._run, self._run.recovery
        fence, verify = run.fence, recovery.last_step(StepKind.VERIFY)
        # `_start_times` has the old primary only if it has returned, and has got a late fence.
        if ended_step.kind not in (StepKind.FENCE, StepKind.VERIFY) or recovery.failed not in self._start_times:
            return
        if isinstance(fence, FenceResult) and fence.done and verify is not None and verify.number in results:
            fence = replace(fence, reading=fence.reading and run.situation().as_writer(fence.reading))
            primary = results[verify.number].reading
            loss, extra = measure_actual_loss(recovery, fence, primary, run.cluster)
            if primary is not None and run.is_done(StepKind.PROMOTE) and primary.executed_gtids.is_known:
                loss = with_other_losses(loss, run.situation(), primary, primary.executed_gtids)
            run.update(loss=correct_loss(recovery.loss, loss), extra=extra)
