"""VERIFY: servers are read again, and compared with the plan. Pure."""

from copy import replace
from dataclasses import dataclass
from datetime import timedelta

from services.recovery.core.model.step import Step, StepKind
from services.recovery.core.model.steps.command import Command, DryRun, RunState, StepResult
from services.shared.topology.gtid import GtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, slots=True)
class Transfer:
    """Transactions that semi-sync replicas must receive before commits on the new primary can complete.

    Attributes:
        timeout: Commits complete without an acknowledgement after this time. None if unknown.
        replicas: The replicas that acknowledge.
        count: How many of them must have received the transactions.
    """

    transactions: GtidSet
    replicas: frozenset[InstanceKey]
    count: int
    timeout: timedelta | None


@dataclass(frozen=True, kw_only=True)
class VerifyCommand(Command):
    """Read servers again. The command's instance is the primary, and must be writable unless writes are closed.

    Attributes:
        followers: Replicas that should replicate from the primary or from their own source, as last read.
        former: An old primary without a source, which must have no errant transactions.
        transfer: The step waits for this transfer, and measures its duration.
        writes_closed: An operator has closed the writes, or this recovery has suspended them.
    """

    kind = StepKind.VERIFY
    needs_intent = False

    followers: tuple[Instance, ...] = ()
    former: Instance | None = None
    transfer: Transfer | None = None
    writes_closed: bool = False

    def begin(self, run: RunState) -> Command:
        return replace(self, writes_closed=run.cluster.is_closed or self.recovery.suspended is not None)

    def assume_success(self, server: Instance, dry_run: DryRun) -> StepResult:
        return self.done(reading=server)


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifyResult(StepResult):
    """Result of VERIFY.

    Attributes:
        transfer_time: How long the command's transfer has held up commits. None if it has not ended.
    """

    transfer_time: timedelta | None = timedelta()


@dataclass(frozen=True, slots=True, kw_only=True)
class DifferenceResult(VerifyResult):
    """Result of VERIFY if a server is not in the expected state.

    Attributes:
        can_commit: The difference does not keep applications from committing on the primary.
        errant: The GTID set that the old primary has and the new primary lacks. Empty if there is none.
    """

    can_commit: bool
    errant: str = ""


def verify_step(primary: InstanceKey | None) -> Step:
    return Step(0, StepKind.VERIFY, primary)
