"""Values of the recovery journal and their rows."""

from collections.abc import Iterable
from operator import attrgetter
from typing import Final

from msgspec import Struct

from services.consensus.core.state.commands import Phase
from services.consensus.core.state.rows import Record, Row, Value


class StepRecord(Record, frozen=True):
    """One step of a recovery. Times are Unix milliseconds of the log's clock; `end_ms` None = not ended.

    Attributes:
        number: 1-based, unique within the recovery.
        fencing_token: Token of the last write.
        hold_ms: Longest time its statement may run after the intent was proposed; None = it ends before the lease does
            (F5).
        data: Opaque data of the recovery service.
        log_index: Entry that last wrote it.
        instance: `host:port` that the step changes; empty = none or unknown.
    """

    number: int
    phase: Phase
    fencing_token: int
    hold_ms: int | None
    data: bytes
    intent_ms: int
    end_ms: int | None
    log_index: int
    instance: str = ""


class StopRecord(Record, frozen=True):
    """A recovery stopped within a step because it had lost its lease (F8).

    Attributes:
        fencing_token: Token of that recovery.
        statement: Statement that was sent but not answered; empty = none.
        outcome_known: Every statement that was sent had been answered.
        stop_ms: Unix milliseconds of that node's clock.
        log_index: Entry that recorded it.
    """

    fencing_token: int
    step: int
    statement: str
    outcome_known: bool
    stop_ms: int
    log_index: int


class Acknowledgement(Record, frozen=True):
    """An operator has acknowledged a recovery at `write_ms` of the log's clock: it no longer blocks others."""

    owner: str
    reason: str
    log_index: int
    write_ms: int


class Hold(Struct, frozen=True):
    """A statement that may still be running although its recovery may have lost the lease (F5).

    Attributes:
        recovery_id / step: The step that sent it.
        instance: `host:port` that it changes; empty = unknown.
        fencing_token: Token of that recovery.
        bound_ms: Longest time it may run after the intent was proposed.
        propose_ms: The log's clock at the intent, Unix milliseconds.
        log_index: Log index of the intent.
    """

    recovery_id: str
    step: int
    instance: str
    fencing_token: int
    bound_ms: int
    propose_ms: int
    log_index: int


class RecoveryRecord(Record, frozen=True):
    """A recovery in the journal. Times are Unix milliseconds of the log's clock.

    Attributes:
        failed_instance: `host:port` of the instance that failed; empty for routine work.
        fencing_token: Token that is required for writes.
        successful: A new primary was promoted; counts for anti-flapping.
        close_ms: None while open.
        successor: `host:port` of the new primary that it published; empty = none yet.
        data: Opaque data of the recovery service.
        log_index: Entry that last changed the record or its steps.
        steps: In the order of their numbers.
        stops: In the order in which they were recorded.
        acknowledgement: None = not acknowledged.
    """

    recovery_id: str
    cluster_id: str
    failed_instance: str
    fencing_token: int
    is_open: bool
    successful: bool
    register_ms: int
    close_ms: int | None
    successor: str
    data: bytes
    log_index: int
    steps: tuple[StepRecord, ...] = ()
    stops: tuple[StopRecord, ...] = ()
    acknowledgement: Acknowledgement | None = None

    @property
    def is_routine(self) -> bool:
        """Whether it is frequent work without a failure, such as a purge of binary logs."""
        return not self.failed_instance

    @property
    def newest_index(self) -> int:
        """Log index of the last change, including stops and the acknowledgement, which do not rewrite the record."""
        return self.log_index if self.acknowledgement is None else max(self.log_index, self.acknowledgement.log_index)

    def step(self, number: int) -> StepRecord | None:
        for step in self.steps:
            if step.number == number:
                return step
        return None

    def to_row(self, *owner: Value) -> Row:
        """Return the row of `state_recovery`; steps, stops and the acknowledgement have their own rows."""
        return super().to_row(*owner)[:-3]


def in_order(steps: Iterable[StepRecord]) -> tuple[StepRecord, ...]:
    """Sort steps by number."""
    return tuple(sorted(steps, key=_NUMBER))


_NUMBER: Final = attrgetter("number")
