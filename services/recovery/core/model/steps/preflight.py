"""PREFLIGHT: the checks before any change. Pure."""

from collections.abc import Sequence
from dataclasses import dataclass

from services.recovery.core.model.binary_logs import LogDisk, LogFile
from services.recovery.core.model.step import Step, StepKind, StepState
from services.recovery.core.model.steps.command import Command, DryRun, StepResult
from services.shared.registry.policy import Policy
from services.shared.topology.instance import Instance


class PreflightCommand(Command):
    """Check the requirements of a switchover on a server, or read its configuration."""

    kind = StepKind.PREFLIGHT
    sql_handler = "preflight.preflight"
    probes = True

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        return PreflightResult(self.step.number, StepState.DONE, reading=server, has_account=True)


@dataclass(frozen=True, slots=True, kw_only=True)
class PreflightResult(StepResult):
    """Result of PREFLIGHT on a replica.

    Attributes:
        has_account: A replication account for the old primary is known.
        refused_logins: Names the accounts of the old primary that could not log in on this replica, and the remedy.
            Empty if all could.
    """

    has_account: bool = False
    refused_logins: str = ""


class BacklogCommand(PreflightCommand):
    """Compare a replica's free space with the binary logs of the step's source that it has yet to apply."""

    handler = "handlers.check_backlog"


@dataclass(frozen=True, slots=True, kw_only=True)
class DiskResult(StepResult):
    """Result of a `BacklogCommand`.

    Attributes:
        logs: The replica's own binary logs.
        backlog: The source's binary logs that the replica has yet to apply.
        policy: The policy of the replica.
    """

    logs: tuple[LogFile, ...]
    backlog: Sequence[LogFile]
    disk: LogDisk
    policy: Policy


def preflight_steps(primary: Instance, replicas: Sequence[Instance]) -> tuple[Step, ...]:
    return tuple(Step(0, StepKind.PREFLIGHT, server.key) for server in (primary, *replicas))
