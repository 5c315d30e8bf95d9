"""The base of APPLY, CATCH_UP and REPOINT, which all wait for the applier (SQL thread) of a replica. Pure."""

from copy import replace
from dataclasses import dataclass
from datetime import timedelta

from services.recovery.core.model.recovery import NO_OPTIONS, PromotionPosition
from services.recovery.core.model.servers.positions import with_relay_log_applied
from services.recovery.core.model.step import RecoveryKind, StepState
from services.recovery.core.model.steps.command import Command, DryRun, RunState, StepResult
from services.shared.group.record import SavedFlushing
from services.shared.mysql.change_source import LATER
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, kw_only=True)
class ApplierCommand(Command):
    """A step that waits for an applier.

    Attributes:
        target: The GTID set that the replica must execute. If empty, it is the set that `holder` had received when the
            candidate was chosen.
        keeps_up: The source is writable, and the replica must keep up with it.
        resets_on_progress: The timeout restarts whenever a change was applied.
        max_wait: Upper limit of the wait, even while the applier makes progress. None means no limit.
        reports_slowness: End the wait early with a `SlowApplierResult` if relaxed flush settings could shorten it.
    """

    shows_progress = True

    target: str = ""
    keeps_up: bool = False
    timeout: timedelta = timedelta(seconds=10)
    resets_on_progress: bool = False
    max_wait: timedelta | None = None
    reports_slowness: bool = False

    @property
    def holder(self) -> InstanceKey | None:
        """The server that has the transactions to apply."""
        return self.step.source

    def begin(self, run: RunState) -> Command:
        recovery, options = self.recovery, self.recovery.options or NO_OPTIONS
        received_sets = (
            candidate.received_gtid_set for candidate in recovery.candidates if candidate.instance == self.holder
        )
        # A failover waits as long as the applier makes progress. A switchover gives up at the timeout, because its
        # primary can continue.
        resets_on_progress = options.catch_up_timeout is None and recovery.kind is not RecoveryKind.SWITCHOVER
        return replace(
            self,
            target=self.target or next(received_sets, ""),
            timeout=run.apply_timeout,
            resets_on_progress=resets_on_progress,
        )

    def assume_applied(self, server: Instance, dry_run: DryRun) -> StepResult:
        """Return the result of a dry run in which the replica reaches its target."""
        dry_run.update(with_relay_log_applied(server, fetched_gtids=self.target))
        position = PromotionPosition(LATER, LATER) if server.uses_file_position(self.source) else None
        return ApplierResult(self.step.number, StepState.DONE, gtid_set=self.target, promotion_position=position)


@dataclass(frozen=True, slots=True, kw_only=True)
class ApplierResult(StepResult):
    """Result of APPLY and CATCH_UP.

    Attributes:
        gtid_set: The GTID set that the replica has executed, or None if unknown.
        position: How far the replica has applied the binary log of the step's source, or None if unknown.
        source_gtid_set: The final executed set of the blocked primary, after a CATCH_UP from it. None if that primary
            did not respond.
        promotion_position: The binary log positions of a replica without GTID. None if they are unknown, or if the
            replica was already writable.
    """

    gtid_set: str | None = None
    position: BinlogPosition | None = None
    source_gtid_set: str | None = None
    promotion_position: PromotionPosition | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class SlowApplierResult(StepResult):
    """Result of APPLY and CATCH_UP if the applier still has a long backlog. `flushing` has the server's settings."""

    flushing: SavedFlushing
