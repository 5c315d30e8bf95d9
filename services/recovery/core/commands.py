"""Input and result of each kind of step. Pure."""

from __future__ import annotations

from dataclasses import dataclass, fields
from datetime import timedelta

from services.recovery.core.agents import LogOffer
from services.recovery.core.hooks import HookCall
from services.recovery.core.inventory import Inventory
from services.recovery.core.model.plan import PlanRefusal
from services.recovery.core.model.recovery import PromotionPosition, Recovery
from services.recovery.core.model.step import Step, StepState
from services.recovery.core.operations import Operations
from services.shared.mysql.gtid import GtidSet
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, slots=True)
class Command:
    """A started step. Its operations define the change, and its kind the checks and waits around them.

    Attributes:
        recovery: The recovery when the step began.
        instance: The server to change or read, as last read; None: the step has no server.
        was_primary: FENCE and ATTACH: False if the server is known to be no former primary.
    """

    step: Step
    recovery: Recovery
    instance: Instance | None = None
    was_primary: bool = True

    @property
    def source(self) -> InstanceKey:
        """The source of the server before the recovery changed it."""
        return self.recovery.source_before(self.step.instance)

    @property
    def successor(self) -> InstanceKey:
        """The new primary."""
        assert self.recovery.successor is not None
        return self.recovery.successor


@dataclass(frozen=True, slots=True, kw_only=True)
class FenceCommand(Command):
    """FENCE: make a former primary read-only.

    Attributes:
        urgent: A failover waits for it: another server is not promoted yet.
        by_agent: Its agent is asked if SQL is not enough.
        kills: The agent may kill its process for that.
        hooks: The fencing hooks to call, in order, if it is still not fenced.
    """

    urgent: bool = False
    by_agent: bool = False
    kills: bool = False
    hooks: tuple[HookCall, ...] = ()


@dataclass(frozen=True, slots=True, kw_only=True)
class FreezeCommand(Command):
    """FREEZE: stop a replica from receiving.

    Attributes:
        current: The instance is known to replicate from the failed server: see `is_current`.
    """

    current: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class ApplierCommand(Command):
    """DRAIN, CATCH_UP and REPOINT: steps that wait for the applier of a replica.

    Attributes:
        target: DRAIN and CATCH_UP: the GTID set that it must have executed.
        keeps_up: CATCH_UP: the source is writable, and the replica must keep up with it.
        lasting: The timeout restarts whenever a change was applied.
        longest: Longest time to wait in any case; None = no limit.
    """

    target: str = ""
    keeps_up: bool = False
    timeout: timedelta = timedelta(seconds=10)
    lasting: bool = False
    longest: timedelta | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class RescueCommand(Command):
    """RESCUE: let a replica fetch what only the files of the dead primary have.

    Attributes:
        lasting: The timeout restarts whenever the replica has received or applied a change.
        offer: The response of the agent.
    """

    primary: Instance
    timeout: timedelta
    lasting: bool = False
    offer: LogOffer | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class AttachCommand(Command):
    """ATTACH: make a read-only server a replica of the primary. PREPARE: check that this will be possible.

    Attributes:
        replicas: Replicas of the primary, whose channels may be copied.
        remembered: The channel to copy without them.
    """

    replicas: tuple[Instance, ...] = ()
    remembered: ReplicationChannel | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class CompareCommand(Command):
    """COMPARE: check the tables of a copy against those of the step's source.

    Attributes:
        donor: Its tables before the copy; None: a former leader has read them, so they are read again.
    """

    donor: Inventory | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class VerifyCommand(Command):
    """VERIFY: read servers again. The command's instance is the new primary, and must be writable.

    Attributes:
        followers: Replicas that should replicate from it or from their own source, as last read.
        former: An old primary without a source, which must have no errant transactions.
    """

    followers: tuple[Instance, ...] = ()
    former: Instance | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class HookCommand(Command):
    """HOOK: call a hook; if it runs in the background, only the end of the recovery waits for it."""

    call: HookCall
    background: bool = False


@dataclass(frozen=True, slots=True)
class StepResult:
    """The result of a command.

    Attributes:
        state: DONE, SKIPPED, FAILED (the server was not changed, or is as `remaining` says) or UNKNOWN.
        reading: The server as it is now, if the step has read it.
        dead: The server did not respond before anything was sent to it.
        gone: Its process has ended: connections to its endpoint are refused.
        operations: Those that were sent because the server was not as the plan assumed; None: the planned ones.
    """

    number: int
    state: StepState
    outcome: str = ""
    error: str = ""
    remaining: tuple[str, ...] = ()
    reading: Instance | None = None
    dead: bool = False
    gone: bool = False
    operations: Operations | None = None

    @property
    def done(self) -> bool:
        return self.state is StepState.DONE


@dataclass(frozen=True, slots=True, kw_only=True)
class GuardResult(StepResult):
    """Result of a step that was not executed, because it would have broken an invariant, or policy forbids it."""

    refusal: PlanRefusal

    @classmethod
    def of(cls, step: Step, refusal: PlanRefusal, objection: str) -> GuardResult:
        return cls(step.number, StepState.FAILED, error=objection, refusal=refusal)


@dataclass(frozen=True, slots=True, kw_only=True)
class InventoryResult(StepResult):
    """Result of INVENTORY."""

    inventory: Inventory


@dataclass(frozen=True, slots=True, kw_only=True)
class FenceResult(StepResult):
    """Result of FENCE.

    Attributes:
        wrote: The server has written transactions of its own to its binary log since its start; None = not known.
        still_written: Accounts with more privileges can still write there.
        refused: The server is alive, and has refused the connection or a statement.
        locked_out: It is not read-only, because it cannot commit; but its clients are disconnected and locked out.
    """

    wrote: bool | None = None
    still_written: bool = False
    refused: bool = False
    locked_out: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class RescueResult(StepResult):
    """Result of RESCUE.

    Attributes:
        offer: The response of the agent; None = there was none. Without transactions, the replica was not changed.
        logged: These transactions, together with those that the replica had before.
    """

    offer: LogOffer | None = None
    logged: GtidSet | None = None

    @classmethod
    def of(cls, result: StepResult, offer: LogOffer, logged: GtidSet) -> RescueResult:
        return cls(**{field.name: getattr(result, field.name) for field in fields(result)}, offer=offer, logged=logged)


@dataclass(frozen=True, slots=True, kw_only=True)
class ApplierResult(StepResult):
    """Result of DRAIN and CATCH_UP.

    Attributes:
        gtid_set: What the replica has executed; None = not known.
        source_gtid_set: CATCH_UP from a blocked primary: its final executed set; None = it did not respond.
        promotion_position: Without GTID: the position of the replica; None: not known, or it was already writable.
    """

    gtid_set: str | None = None
    source_gtid_set: str | None = None
    promotion_position: PromotionPosition | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockResult(StepResult):
    """Result of BLOCK.

    Attributes:
        gtid_set: What the primary had executed when it became read-only.
        since: Time between that moment and the end of the step; None: it was read-only before.
    """

    gtid_set: str
    since: timedelta | None = None


@dataclass(frozen=True, slots=True, kw_only=True)
class PromoteResult(StepResult):
    """Result of PROMOTE.

    Attributes:
        since: Time from when the server became writable to the end of the step; None: it was writable before.
        events_left: Not all scheduled events were enabled: each takes a disk write, and applications wait.
    """

    since: timedelta | None = None
    events_left: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class PreflightResult(StepResult):
    """Result of PREFLIGHT on a replica.

    Attributes:
        has_account: A replication account for the old primary is known.
        refused_logins: Which accounts of the old primary could not log in there, with the remedy; empty = none.
    """

    has_account: bool = False
    refused_logins: str = ""


@dataclass(frozen=True, slots=True, kw_only=True)
class ErrantResult(StepResult):
    """Result of REPOINT or VERIFY if an old primary has transactions that the new one lacks: their GTID set."""

    errant: str


@dataclass(frozen=True, slots=True, kw_only=True)
class PublishResult(StepResult):
    """Result of PUBLISH: the epoch of the entry in the directory."""

    epoch: int
