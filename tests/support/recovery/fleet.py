"""A fleet of servers as values: carries out the commands of a recovery the way the executor does, without MySQL."""

from copy import replace
from datetime import timedelta

from services.recovery.core.model.operations import ChangeSource, StartReplica, apply_all
from services.recovery.core.model.recovery import PromotionPosition
from services.recovery.core.model.servers.positions import get_received, get_received_position
from services.recovery.core.model.step import StepKind, StepState
from services.recovery.core.model.steps.applier import ApplierCommand, ApplierResult
from services.recovery.core.model.steps.block import BlockResult
from services.recovery.core.model.steps.command import Command, StepResult
from services.recovery.core.model.steps.fence import FenceResult
from services.recovery.core.model.steps.preflight import PreflightResult
from services.recovery.core.model.steps.promote import PromoteResult
from services.recovery.core.model.steps.publish import PublishResult
from services.recovery.core.model.steps.verify import VerifyCommand
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot
from tests.support.recovery.topologies import READ, UNREADABLE, snapshot


class FakeFleet:
    """Servers by endpoint; `dead` ones do not respond, `stuck` ones never finish applying.

    Attributes:
        hangs: Replicas that answer no more once they were told to apply what they received.
        refuse_repoint: Replicas that cannot be pointed anywhere, or sources that nobody can be pointed at.
        gone: Dead ones of which it is known that their process has ended.
        wrote: Servers whose process has written to its binary log by itself.
        outpaced: Primaries whose successors fall behind right before writes are blocked.
        secret: Servers whose replication account is not known.
        ahead: What whoever catches up has afterwards; empty = what it was told to.
        statements: What was executed, in order, as (host, step kind).
        published: The directory: endpoint and how often it was written.
    """

    def __init__(self, *instances: Instance) -> None:
        self.servers = {instance.key: instance for instance in instances}
        self.dead: set[InstanceKey] = set()
        self.stuck: set[InstanceKey] = set()
        self.hangs: set[InstanceKey] = set()
        self.refuse_repoint: set[InstanceKey] = set()
        self.refuse_semi_sync: set[InstanceKey] = set()
        self.wrote: set[InstanceKey] = set()
        self.refuse_promotion: set[InstanceKey] = set()
        self.refuse_block: set[InstanceKey] = set()
        self.outpaced: set[InstanceKey] = set()
        self.secret: set[InstanceKey] = set()
        self.gone: set[InstanceKey] = set()
        self.ahead = ""
        self.statements: list[tuple[str, StepKind]] = []
        self.published: list[InstanceKey] = []

    def snapshot(self) -> TopologySnapshot:
        """Return what discovery would say."""
        return snapshot(*self.servers.values())

    def writable(self) -> list[str]:
        """Return the hosts of the servers that accept writes and live, by name."""
        return sorted(
            each.key.host for each in self.servers.values() if each.read_only is False and each.key not in self.dead
        )

    def execute(self, command: Command) -> StepResult:
        """Do what a command says and tell what came of it."""
        number, kind = command.step.number, command.step.kind
        key = command.step.instance
        if kind is StepKind.PUBLISH:
            return self._publish(command)
        if isinstance(command, VerifyCommand):
            return self._verify(command)
        assert key is not None
        if kind is StepKind.REWIND:  # The agent does it.
            return StepResult(number, StepState.DONE)
        if key in self.dead:
            return StepResult(number, StepState.FAILED, error="connection refused", dead=True, gone=key in self.gone)
        self.statements.append((key.host, kind))
        match kind:
            case StepKind.FENCE:
                self._change(key, read_only=True, super_read_only=True)
                now = replace(self.servers[key], reading=READ)
                return FenceResult(number, StepState.DONE, reading=now, wrote=key in self.wrote)
            case StepKind.PREFLIGHT:
                has_account = key not in self.secret
                return PreflightResult(number, StepState.DONE, reading=self.servers[key], has_account=has_account)
            case StepKind.BLOCK | StepKind.DEMOTE:
                return self._block(command, key) if kind is StepKind.BLOCK else self._demote(command, key)
            case StepKind.RESTORE | StepKind.LOG_IN:
                self._apply(command, key)
                return StepResult(number, StepState.DONE)
            case StepKind.FREEZE:
                self._thread(key, io_state=ThreadState.OFF)
                known = command.instance
                assert known is not None
                return StepResult(number, StepState.DONE, reading=self.read(known))
            case StepKind.CATCH_UP:
                assert isinstance(command, ApplierCommand)
                return self._catch_up(command, key)
            case StepKind.APPLY:
                assert isinstance(command, ApplierCommand)
                return self._apply_relay_log(command, key)
            case StepKind.PROMOTE if key in self.refuse_promotion:
                remaining = command.step.statements
                return PromoteResult(number, StepState.FAILED, error="denied", remaining=remaining)
            case StepKind.PROMOTE:
                kept = self.servers[key].channels if command.step.source is not None else ()
                self._change(key, channels=kept, read_only=False, super_read_only=False)
                return StepResult(number, StepState.DONE)
            case StepKind.MAKE_WRITABLE:
                self._change(key, read_only=False, super_read_only=False)
                return StepResult(number, StepState.DONE)
            case StepKind.MAKE_READ_ONLY:
                self._change(key, read_only=True, super_read_only=True)
                return StepResult(number, StepState.DONE)
            case StepKind.COPY:
                self._change(key, executed_gtid_set=self.servers[command.successor].executed_gtid_set)
                return StepResult(number, StepState.DONE)
            case StepKind.LOCK_OUT | StepKind.INVENTORY | StepKind.PREPARE | StepKind.EXPORT | StepKind.COMPARE:
                return StepResult(number, StepState.DONE)
            case StepKind.AWAIT_WRITES | StepKind.KILL | StepKind.CHECK_ROWS:
                return StepResult(number, StepState.DONE)
            case StepKind.RECONNECT:
                self._thread(key, io_state=ThreadState.CONNECTING)
                return StepResult(number, StepState.DONE)
            case StepKind.SEMI_SYNC:
                return self._semi_sync(command, key)
            case StepKind.CONFIGURE:
                return replace(self._semi_sync(command, key), reading=self.servers[key])
            case StepKind.CHANGE | StepKind.UNDO:
                if command.step.source is not None:
                    self._thread(key, source=command.step.source, io_state=ThreadState.ON)
                return StepResult(number, StepState.DONE)
            case StepKind.DETACH if not command.step.get_operations(ChangeSource):
                self._thread(key, io_state=ThreadState.OFF)
                return StepResult(number, StepState.DONE, command.step.outcome, remaining=("START REPLICA SQL_THREAD",))
            case StepKind.DETACH:
                self._thread(key, source=InstanceKey(f"//{command.source.host}", command.source.port))
                return StepResult(number, StepState.DONE)
            case StepKind.REPOINT:
                return self._repoint(command, key)
            case _:
                return self._attach(command, key)

    def probe(self, known: Instance) -> Instance:
        """Return a server as the executor would read it now."""
        return replace(known, reading=UNREADABLE) if known.key in self.dead else replace(self.read(known), reading=READ)

    def read(self, known: Instance) -> Instance:
        """Return a server as it is; what people say of it is not read from it."""
        return replace(
            self.servers[known.key],
            promotion_rule=known.promotion_rule,
            downtime=known.downtime,
        )

    def _block(self, command: Command, key: InstanceKey) -> StepResult:
        if key in self.refuse_block:
            return StepResult(command.step.number, StepState.FAILED, error="waited too long")
        if key in self.outpaced:
            return StepResult(command.step.number, StepState.SKIPPED, f"{command.successor} does not keep up")
        self._change(key, read_only=True, super_read_only=True)
        position = self.servers[key].executed_gtid_set
        since = timedelta(milliseconds=4)
        return BlockResult(command.step.number, StepState.DONE, gtid_set=position, since=since)

    def _demote(self, command: Command, key: InstanceKey) -> StepResult:
        if not self.servers[key].channels:
            like = self.servers[command.successor].channels[0]
            channel = ReplicationChannel(
                command.successor,
                io_state=ThreadState.OFF,
                sql_state=ThreadState.OFF,
                gtid_positioning=like.gtid_positioning,
            )
            self._change(key, channels=(channel,))
        return StepResult(command.step.number, StepState.DONE)

    def _apply(self, command: Command, key: InstanceKey) -> None:
        self.servers[key] = apply_all(command.step.operations, self.servers[key])

    def _apply_relay_log(self, command: ApplierCommand, key: InstanceKey) -> StepResult:
        number = command.step.number
        if key in self.hangs:
            return StepResult(number, StepState.UNKNOWN, error="the connection ended and the server does not respond")
        if key in self.stuck:
            return ApplierResult(number, StepState.FAILED, error="nothing was applied for 10 s")
        if self.servers[key].channels:
            everything = get_received(self.servers[key], command.source)
            self._change(key, executed_gtid_set=str(everything))
        if command.target != self.servers[key].executed_gtid_set and not self.servers[key].uptime:
            return ApplierResult(number, StepState.FAILED, error="it has lost transactions in a restart")
        where = get_received_position(self.servers[key], command.source)
        by_gtid = where is None or self.servers[key].channels[0].gtid_positioning
        own = self.servers[key].binlog_position
        promotion_position = None if by_gtid or where is None or own is None else PromotionPosition(where, own)
        return ApplierResult(number, StepState.DONE, promotion_position=promotion_position)

    def _catch_up(self, command: ApplierCommand, key: InstanceKey) -> StepResult:
        source = command.step.source
        assert source is not None
        if key in self.refuse_repoint or key in self.stuck:
            return StepResult(command.step.number, StepState.FAILED, error="denied")
        assert command.target == self.servers[source].executed_gtid_set, "fed before the feeding one had applied all"
        self._thread(key, source=source, io_state=ThreadState.ON, received_gtid_set="")
        self._change(key, executed_gtid_set=self.ahead or command.target)
        gtid_set, promotion_position = self.servers[key].executed_gtid_set, None
        if not self.servers[key].channels[0].gtid_positioning and not command.keeps_up:
            there, own = self.servers[source].binlog_position, self.servers[key].binlog_position
            promotion_position = None if there is None or own is None else PromotionPosition(there, own)
        return ApplierResult(
            command.step.number, StepState.DONE, gtid_set=gtid_set, promotion_position=promotion_position
        )

    def _semi_sync(self, command: Command, key: InstanceKey) -> StepResult:
        number, sent = command.step.number, command.step.statements
        if key in self.refuse_semi_sync:
            return StepResult(number, StepState.FAILED, error="no plugin", remaining=sent)
        self._apply(command, key)
        return StepResult(number, StepState.DONE)

    def _verify(self, command: VerifyCommand) -> StepResult:
        number, instance = command.step.number, command.instance
        reading = self.servers.get(instance.key) if instance is not None else None
        for follower in command.followers:
            source = command.recovery.get_new_source(follower.key)
            if source not in self.servers[follower.key].sources:
                return StepResult(number, StepState.FAILED, error=f"{follower.key} does not follow {source}")
        return StepResult(number, StepState.DONE, reading=reading)

    def _publish(self, command: Command) -> StepResult:
        successor = command.successor
        assert self.servers[successor].read_only is False, "published before it took writes"
        self.published.append(successor)
        return PublishResult(command.step.number, StepState.DONE, epoch=2)

    def _repoint(self, command: Command, key: InstanceKey) -> StepResult:
        promotion_position, successor = command.recovery.promotion_position, command.successor
        if key not in self.refuse_repoint and (command.step.source or successor) not in self.refuse_repoint:
            if promotion_position is not None and successor not in self.servers[key].sources:
                assert get_received_position(self.servers[key], command.source) == promotion_position.failed
            if promotion_position is not None:
                self._thread(key, read_position=promotion_position.successor)
            if not command.step.get_operations(StartReplica):
                return StepResult(command.step.number, StepState.DONE)
            if key == command.source and promotion_position is not None:
                reading = [each for each in self.servers.values() if key in each.sources]
                assert not reading, "it would write more than its replicas can be pointed past"
        return self._attach(command, key, successor)

    def _attach(self, command: Command, key: InstanceKey, successor: InstanceKey | None = None) -> StepResult:
        number, source = command.step.number, command.step.source or successor
        if key in self.refuse_repoint or source in self.refuse_repoint:
            return StepResult(number, StepState.FAILED, error="denied", remaining=command.step.statements)
        assert source is not None
        self._thread(key, source=source, io_state=ThreadState.ON)
        return StepResult(number, StepState.DONE)

    def _change(self, key: InstanceKey, **changes: object) -> None:
        self.servers[key] = replace(self.servers[key], **changes)  # type: ignore[arg-type]

    def _thread(self, key: InstanceKey, **changes: object) -> None:
        before = next(iter(self.servers[key].channels), ReplicationChannel(key, gtid_positioning=True))
        channel = replace(before, **changes)  # type: ignore[arg-type]
        self._change(key, channels=(channel,))
