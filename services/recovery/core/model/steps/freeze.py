"""FREEZE: a replica stops receiving, so that its position no longer changes. Pure."""

from collections.abc import Sequence
from copy import replace
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.operations import StartReplica, StopReplica
from services.recovery.core.model.sequences import stop_receiving
from services.recovery.core.model.servers.positions import get_failover_source, has_applied_relay_log
from services.recovery.core.model.step import Step, StepKind, make_step
from services.recovery.core.model.steps.command import Command, DryRun, RunState, StepResult
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_MAX_READING_AGE: Final = timedelta(seconds=1)


@dataclass(frozen=True, kw_only=True)
class FreezeCommand(Command):
    """Stop the IO thread of a replica, and read what it has received.

    Attributes:
        current: The last reading proves that the replica replicates from the failed server. See `is_reading_current`.
    """

    kind = StepKind.FREEZE
    handler = "handlers.freeze"
    sql_handler = "freeze.freeze"
    hold = timedelta(seconds=15)
    probes = True
    is_dispensable = True

    current: bool = False

    def begin(self, run: RunState) -> Command:
        assert self.instance is not None
        failed = run.snapshot.instances.get(self.recovery.failed)
        return replace(self, current=is_reading_current(self.instance, failed, run.now))

    def finish_step(self, result: StepResult, now: datetime) -> Step:
        """Return the step with an undo for the channel that was really stopped. Its name may differ from the plan."""
        step = super().finish_step(result, now)
        if result.operations is None or not step.undo:
            return step
        starts = (StartReplica(stop.threads, stop.channel) for stop in step.get_operations(StopReplica))
        return replace(step, undo=tuple(starts))

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        assert self.instance is not None
        # MariaDB would delete the relay log of a stopped applier, so its IO thread is stopped only after the choice.
        has_backlog = StartReplica().discards_relay_log(server) and not has_applied_relay_log(server, self.source)
        if has_backlog and self.recovery.successor is None:
            dry_run.update(server := self.instance)
        return self.done(reading=server)


def freeze_steps(replicas: Sequence[Instance], failed: InstanceKey) -> tuple[Step, ...]:
    """Return the steps that stop reachable replicas from receiving, so that their positions no longer change.

    If a replica was below a dead intermediate primary, its statements name that source. See `find_descendants`.
    """
    return tuple(_freeze_step(replica, failed) for replica in replicas if replica.responds)


def _freeze_step(replica: Instance, failed: InstanceKey) -> Step:
    source = get_failover_source(replica, failed)
    operations = stop_receiving(replica, source)
    return make_step(replica, StepKind.FREEZE, operations, reversible=True, source=None if source == failed else source)


def is_reading_current(instance: Instance, failed: Instance | None, now: datetime) -> bool:
    """Return whether the last reading of a replica certainly shows its present source, and need not be repeated.

    The reading must be at most a second old, and later than the moment when the failed server became suspect. Discovery
    reads the whole cluster at that moment, and no replica is re-pointed to a dead server afterwards.
    """
    seen_time, suspicion = instance.reading.last_seen_time, failed.suspicion if failed is not None else None
    return (
        seen_time is not None
        and suspicion is not None
        and seen_time >= max(suspicion.begin_time, now - _MAX_READING_AGE)
    )
