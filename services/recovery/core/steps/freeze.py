"""FREEZE: a replica stops receiving, so that its position no longer changes. Pure."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import dataclass, replace
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.operations import StartReplica, StopReplica
from services.recovery.core.model.sequences import stop_receiving
from services.recovery.core.model.step import Step, StepKind, step_on
from services.recovery.core.servers.positions import applied_all, read_from
from services.recovery.core.steps.command import Command, Context, DryRun, StepResult
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_FRESH: Final = timedelta(seconds=1)


@dataclass(frozen=True, kw_only=True)
class FreezeCommand(Command):
    """Stop the IO thread of a replica, and read what it has received.

    Attributes:
        current: The instance is known to replicate from the failed server: see `is_current`.
    """

    kind = StepKind.FREEZE
    hold = timedelta(seconds=15)
    probes = True
    is_dispensable = True

    current: bool = False

    def begin(self, context: Context) -> Command:
        assert self.instance is not None
        failed = context.snapshot.instances.get(self.recovery.failed)
        return replace(self, current=is_current(self.instance, failed, context.now))

    def ended(self, result: StepResult, now: datetime) -> Step:
        """Return the step, whose undo starts the channel that was stopped: it may have had another name in the plan."""
        step = super().ended(result, now)
        if result.operations is None or not step.undo:
            return step
        starts = (StartReplica(stop.threads, stop.channel) for stop in step.operations_of(StopReplica))
        return replace(step, undo=tuple(starts))

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        assert self.instance is not None
        # MariaDB would delete the relay log of a stopped applier, so its IO thread is stopped only after the choice.
        has_backlog = StartReplica().discards_relay_log(server) and not applied_all(server, self.source)
        if has_backlog and self.recovery.successor is None:
            dry_run.update(server := self.instance)
        return self.done(reading=server)


def freeze_steps(replicas: Sequence[Instance], failed: InstanceKey) -> tuple[Step, ...]:
    """Return the steps that stop reachable replicas from receiving, so that their positions no longer change.

    For a surviving descendant the statements name its dead source: see `descendants`.
    """
    return tuple(_freeze_step(replica, failed) for replica in replicas if replica.reading.last_check_valid)


def _freeze_step(replica: Instance, failed: InstanceKey) -> Step:
    source = read_from(replica, failed)
    operations = stop_receiving(replica, source)
    return step_on(replica, StepKind.FREEZE, operations, reversible=True, source=None if source == failed else source)


def is_current(instance: Instance, failed: Instance | None, now: datetime) -> bool:
    """Return whether the last reading of an instance certainly shows its present source, so it need not be repeated.

    It does if it was made in the last second, and after the failed server became suspect, because no replica is
    re-pointed to a dead server. Discovery reads the whole cluster at that moment.
    """
    seen, suspicion = instance.reading.last_seen_time, failed.suspicion if failed is not None else None
    return seen is not None and suspicion is not None and seen >= max(suspicion.begin_time, now - _FRESH)
