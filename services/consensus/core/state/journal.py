"""The journal of recoveries and their steps, as defined by the replicated log. Pure.

A recovery is registered, records steps, may be adopted with a newer fencing token, and is closed. A cluster has at most
one open recovery (F7). Writes need the token with which the recovery was last registered or adopted (F6). A repeated
write changes nothing and returns the same result; it is recognised by its natural key (recovery; recovery, step and
phase).

The intent of a step with a time limit is a hold on its instance (F5): no recovery with a newer token may change that
instance until the step has an outcome. The adopting recovery records this outcome, after it has waited for the limit or
killed the old sessions (F10).

A stop is recorded by a recovery that has lost its lease (F8). It is the only write that an old token permits, because
it has no effect on other writes. An acknowledgement needs no token, since operators make it too: an
acknowledged recovery blocks no other.
"""

from collections.abc import Iterable, Iterator, Sequence
from typing import Final

from msgspec.structs import replace

from services.consensus.core.errors import AntiFlapping, HoldOpen, RecoveryClosed, RecoveryOpen, StepEnded, TooManyStops
from services.consensus.core.state.commands import (
    AcknowledgeRecoveries,
    AdoptRecovery,
    CloseRecovery,
    NoteStop,
    Phase,
    RecordSteps,
    RegisterRecovery,
    StepWrite,
)
from services.consensus.core.state.recovery_record import (
    Acknowledgement,
    Hold,
    RecoveryRecord,
    StepRecord,
    StopRecord,
    in_order,
)
from services.consensus.core.state.rows import (
    ACKNOWLEDGEMENTS,
    RECOVERIES,
    STEPS,
    STOPS,
    Change,
    ChangeIndex,
    Row,
    RowsOf,
    delete,
    put,
)
from services.shared.group.record import MAX_CLOSED
from services.shared.runtime.errors import (
    DomainError,
    InvalidField,
    RecoveryUnknown,
    RequestIdReused,
    StaleFencingToken,
)

MAX_STOPS: Final = 16
"""Maximum number of stops per record."""

_PHASES: Final = {phase.value: phase for phase in Phase}
"""A dictionary lookup takes a third of the time of calling the enum."""
_INTENT: Final = Phase.INTENT.value

Written = tuple[tuple[Change, ...], RecoveryRecord | DomainError]
Acknowledged = tuple[tuple[Change, ...], int | DomainError]
type StepsWritten = tuple[tuple[Change, ...], int | DomainError]


class Journal:
    """All recoveries in the journal.

    The caller has checked that the token is the newest one of a live lease, except for stops.
    """

    def __init__(self, recoveries: Iterable[RecoveryRecord] = ()) -> None:
        self._recoveries = {recovery.recovery_id: recovery for recovery in recoveries}
        self._open_ids = {
            recovery.cluster_id: recovery.recovery_id for recovery in self._recoveries.values() if recovery.is_open
        }
        newest = max((recovery.newest_index for recovery in self._recoveries.values()), default=0)
        self._changes: ChangeIndex[str] = ChangeIndex(known_from=newest)

    @property
    def count(self) -> int:
        return len(self._recoveries)

    def get(self, recovery_id: str) -> RecoveryRecord | None:
        return self._recoveries.get(recovery_id)

    def all(self) -> tuple[RecoveryRecord, ...]:
        """Return all recoveries, newest first."""
        return tuple(sorted(self._recoveries.values(), key=_age, reverse=True))

    def changed_since(self, log_index: int) -> Sequence[RecoveryRecord]:
        """Return the recoveries that entries above an index changed, newest first."""
        touched = self._changes.since(log_index)
        if touched is None:
            return [recovery for recovery in self.all() if recovery.newest_index > log_index]
        kept = (self._recoveries.get(recovery_id) for recovery_id in touched)
        return sorted((recovery for recovery in kept if recovery is not None), key=_age, reverse=True)

    def open_of(self, cluster_id: str) -> RecoveryRecord | None:
        recovery_id = self._open_ids.get(cluster_id)
        return None if recovery_id is None else self._recoveries[recovery_id]

    def holds(self) -> tuple[Hold, ...]:
        """Return the holds that have not ended, in the order of their intents (F5).

        A hold ends with the outcome of its step, with the next intent of the step, or with the recovery.
        """
        holds = (
            Hold(
                recovery.recovery_id,
                step.number,
                step.instance,
                step.fencing_token,
                step.hold_ms,
                step.intent_ms,
                step.log_index,
            )
            for recovery in map(self._recoveries.__getitem__, self._open_ids.values())
            for step in recovery.steps
            if step.phase is Phase.INTENT and step.hold_ms is not None
        )
        return tuple(sorted(holds, key=lambda hold: (hold.log_index, hold.step)))

    def rows(self) -> dict[str, Sequence[Row]]:
        """Return the rows of recoveries, steps, stops and acknowledgements."""
        recoveries = tuple(self._recoveries.values())
        steps = [(recovery.recovery_id, step) for recovery in recoveries for step in recovery.steps]
        stops = [(recovery.recovery_id, stop) for recovery in recoveries for stop in recovery.stops]
        noted = [
            (recovery.recovery_id, recovery.acknowledgement)
            for recovery in recoveries
            if recovery.acknowledgement is not None
        ]
        return {
            RECOVERIES: RowsOf(recoveries, lambda recovery: recovery.to_row()),
            STEPS: RowsOf(steps, lambda entry: entry[1].to_row(entry[0])),
            STOPS: RowsOf(stops, lambda entry: entry[1].to_row(entry[0])),
            ACKNOWLEDGEMENTS: RowsOf(noted, lambda entry: entry[1].to_row(entry[0])),
        }

    def register(
        self, index: int, now_ms: int, command: RegisterRecovery, forbidden: DomainError | None = None
    ) -> Written:
        """Open a recovery, unless `forbidden` is set, the cluster has an open one, or anti-flapping blocks it (F7)."""
        known = self._recoveries.get(command.recovery_id)
        if known is not None:
            return (), _registered_again(known, command)
        refusal = self._blocked(now_ms, command) or forbidden
        refusal = refusal or self._held(command.recovery_id, command.fencing_token, command.steps)
        if refusal is not None:
            return (), refusal
        recovery = RecoveryRecord(
            recovery_id=command.recovery_id,
            cluster_id=command.cluster_id,
            failed_instance=_failed_instance(command),
            fencing_token=command.fencing_token,
            is_open=True,
            successful=False,
            register_ms=now_ms,
            close_ms=None,
            successor="",
            data=command.data,
            log_index=index,
        )
        steps = [_first_step(command.fencing_token, index, now_ms, write) for write in command.steps]
        changes = self._put_steps(recovery, steps, data=command.data, log_index=index)
        return (*changes, *self._forget_oldest(routine=recovery.is_routine)), self._recoveries[recovery.recovery_id]

    def adopt(self, index: int, command: AdoptRecovery) -> Written:
        """Take over an open recovery with a newer token (F10)."""
        recovery = self._open(command.recovery_id)
        if isinstance(recovery, DomainError):
            return (), recovery
        if recovery.fencing_token == command.fencing_token:
            return (), recovery
        if command.fencing_token < recovery.fencing_token:
            return (), StaleFencingToken(recovery.fencing_token, command.fencing_token)
        adopted = replace(recovery, fencing_token=command.fencing_token, log_index=index)
        return self._put(adopted), adopted

    def record_steps(self, index: int, now_ms: int, command: RecordSteps) -> StepsWritten:
        """Write steps, all or none, and return the log index that wrote the first one."""
        recovery = self._writable(command.recovery_id, command.fencing_token)
        if isinstance(recovery, DomainError):
            return (), recovery
        held = self._held(command.recovery_id, command.fencing_token, command.steps)
        if held is not None:
            return (), held
        new: list[StepRecord] = []
        for write in command.steps:
            step = _next_step(recovery, index, now_ms, write)
            if isinstance(step, DomainError):
                return (), step
            if step.log_index == index:
                new.append(step)
        if not new:
            first = recovery.step(command.steps[0].number)
            return (), index if first is None else first.log_index
        return self._put_steps(recovery, new, data=command.recovery_data or recovery.data, log_index=index), index

    def close(self, index: int, now_ms: int, command: CloseRecovery) -> Written:
        """Close a recovery; no effect if it was closed with the same token and outcome."""
        known = self._recoveries.get(command.recovery_id)
        if known is not None and not known.is_open and _is_repeated_close(known, command):
            return (), known
        recovery = self._writable(command.recovery_id, command.fencing_token)
        if isinstance(recovery, DomainError):
            return (), recovery
        closed = replace(
            recovery, is_open=False, successful=command.successful, close_ms=now_ms, data=command.data, log_index=index
        )
        return self._put(closed), closed

    def note_stop(self, index: int, command: NoteStop) -> Written:
        """Record a stop; a repeated report does not change the first one (F8)."""
        recovery = self._recoveries.get(command.recovery_id)
        if recovery is None:
            return (), RecoveryUnknown(command.recovery_id)
        if command.fencing_token > recovery.fencing_token:
            return (), InvalidField("stop.fencing_token", "is newer than the fencing token of this recovery")
        if any((stop.fencing_token, stop.step) == (command.fencing_token, command.step) for stop in recovery.stops):
            return (), recovery
        if len(recovery.stops) >= MAX_STOPS:
            return (), TooManyStops(recovery.recovery_id, MAX_STOPS)
        stop = StopRecord(
            command.fencing_token, command.step, command.statement, command.outcome_known, command.stop_ms, index
        )
        noted = replace(recovery, stops=(*recovery.stops, stop), log_index=index)
        return (*self._put(noted), put(STOPS, stop.to_row(recovery.recovery_id))), noted

    def acknowledge(self, index: int, now_ms: int, command: AcknowledgeRecoveries) -> Acknowledged:
        """Acknowledge recoveries; return how many were not acknowledged before."""
        if command.recovery_id and command.recovery_id not in self._recoveries:
            return (), RecoveryUnknown(command.recovery_id)
        acknowledgement = Acknowledgement(command.owner, command.reason, index, now_ms)
        # Sorted, because the order in memory differs after a restart, and digests depend on the order of changes (A4).
        recoveries = [
            recovery for recovery in self.all() if recovery.acknowledgement is None and _is_selected(recovery, command)
        ]
        for recovery in recoveries:
            self._recoveries[recovery.recovery_id] = replace(recovery, acknowledgement=acknowledgement)
            self._changes.note(recovery.recovery_id, index)
        rows = (put(ACKNOWLEDGEMENTS, acknowledgement.to_row(recovery.recovery_id)) for recovery in recoveries)
        return tuple(rows), len(recoveries)

    def note_successor(self, index: int, recovery_id: str, successor: str) -> tuple[Change, ...]:
        """Record the new primary that a recovery published; anti-flapping checks it when that instance fails next."""
        recovery = self._recoveries.get(recovery_id)
        if recovery is None or recovery.successor == successor:
            return ()
        return self._put(replace(recovery, successor=successor, log_index=index))

    def _open(self, recovery_id: str) -> RecoveryRecord | DomainError:
        recovery = self._recoveries.get(recovery_id)
        if recovery is None:
            return RecoveryUnknown(recovery_id)
        return recovery if recovery.is_open else RecoveryClosed(recovery_id)

    def _writable(self, recovery_id: str, fencing_token: int) -> RecoveryRecord | DomainError:
        recovery = self._open(recovery_id)
        if isinstance(recovery, RecoveryRecord) and recovery.fencing_token != fencing_token:
            return StaleFencingToken(recovery.fencing_token, fencing_token)
        return recovery

    def _blocked(self, now_ms: int, command: RegisterRecovery) -> DomainError | None:
        holder = self.open_of(command.cluster_id)
        if holder is not None:
            return RecoveryOpen(holder.recovery_id, holder.cluster_id, holder.fencing_token)
        blocking = max(
            self._recent(now_ms, command),
            default=None,
            key=lambda recovery: (recovery.close_ms or 0, recovery.recovery_id),
        )
        if blocking is None:
            return None
        return AntiFlapping(blocking.recovery_id, (blocking.close_ms or 0) + command.block_period_ms)

    def _held(self, recovery_id: str, fencing_token: int, writes: Sequence[StepWrite]) -> HoldOpen | None:
        """Return the hold of an older token on an instance that one of the steps would change (F5, F10)."""
        touched = {write.instance for write in writes if write.instance and write.phase == _INTENT}
        if not touched:
            return None
        ended = {(recovery_id, write.number) for write in writes if write.phase != _INTENT}
        for hold in self.holds():
            older = hold.fencing_token < fencing_token and (hold.recovery_id, hold.step) not in ended
            if older and hold.instance in touched:
                return HoldOpen(hold.instance, hold.recovery_id, hold.step, hold.fencing_token, hold.bound_ms)
        return None

    def _recent(self, now_ms: int, command: RegisterRecovery) -> Iterator[RecoveryRecord]:
        for recovery in self._recoveries.values():
            concerned = command.cluster_id == recovery.cluster_id or command.failed_instance == recovery.successor
            counts = recovery.successful and recovery.acknowledgement is None
            ended_ms = recovery.close_ms if counts else None
            if concerned and ended_ms is not None and now_ms < ended_ms + command.block_period_ms:
                yield recovery

    def _forget_oldest(self, *, routine: bool) -> tuple[Change, ...]:
        records = self._recoveries.values()
        closed = [recovery for recovery in records if not recovery.is_open and recovery.is_routine == routine]
        if len(closed) <= MAX_CLOSED:
            return ()
        oldest = min(closed, key=_age)
        del self._recoveries[oldest.recovery_id]
        steps = (delete(STEPS, (oldest.recovery_id, step.number)) for step in oldest.steps)
        stops = (delete(STOPS, (oldest.recovery_id, stop.fencing_token, stop.step)) for stop in oldest.stops)
        noted = () if oldest.acknowledgement is None else (delete(ACKNOWLEDGEMENTS, (oldest.recovery_id,)),)
        return (delete(RECOVERIES, (oldest.recovery_id,)), *steps, *stops, *noted)

    def _put_steps(
        self, recovery: RecoveryRecord, steps: Sequence[StepRecord], *, data: bytes, log_index: int
    ) -> tuple[Change, ...]:
        numbers = {step.number for step in steps}
        kept = [step for step in recovery.steps if step.number not in numbers]
        together = in_order((*kept, *steps)) if kept or len(numbers) > 1 else tuple(steps)
        written = replace(recovery, data=data, log_index=log_index, steps=together)
        return (*self._put(written), *[put(STEPS, step.to_row(recovery.recovery_id)) for step in steps])

    def _put(self, recovery: RecoveryRecord) -> tuple[Change, ...]:
        self._recoveries[recovery.recovery_id] = recovery
        self._changes.note(recovery.recovery_id, recovery.log_index)
        if recovery.is_open:
            self._open_ids[recovery.cluster_id] = recovery.recovery_id
        elif self._open_ids.get(recovery.cluster_id) == recovery.recovery_id:
            del self._open_ids[recovery.cluster_id]
        return (put(RECOVERIES, recovery.to_row()),)


def _age(recovery: RecoveryRecord) -> tuple[int, str]:
    return recovery.register_ms, recovery.recovery_id


def _is_selected(recovery: RecoveryRecord, command: AcknowledgeRecoveries) -> bool:
    return (
        command.recovery_id in ("", recovery.recovery_id)
        and command.cluster_id in ("", recovery.cluster_id)
        and command.failed_instance in ("", recovery.failed_instance)
    )


def _failed_instance(command: RegisterRecovery) -> str:
    return "" if command.routine else command.failed_instance


def _registered_again(known: RecoveryRecord, command: RegisterRecovery) -> RecoveryRecord | DomainError:
    if (known.cluster_id, known.failed_instance) != (command.cluster_id, _failed_instance(command)):
        return RequestIdReused(command.recovery_id)
    if known.is_open and known.fencing_token != command.fencing_token:
        return RecoveryOpen(known.recovery_id, known.cluster_id, known.fencing_token)
    return known


def _is_repeated_close(known: RecoveryRecord, command: CloseRecovery) -> bool:
    same_writer = known.fencing_token == command.fencing_token
    return same_writer and known.data == command.data and known.successful == command.successful


def _next_step(recovery: RecoveryRecord, index: int, now_ms: int, write: StepWrite) -> StepRecord | StepEnded:
    """Return the step after a write; a repeated write returns the step unchanged."""
    before = recovery.step(write.number)
    written = _first_step(recovery.fencing_token, index, now_ms, write)
    if before is None:
        return written
    if before.fencing_token == recovery.fencing_token:
        if (before.phase, before.data) == (written.phase, written.data):
            return before
        # A step whose outcome is unknown may start again: its statements are idempotent (F10).
        again = before.phase is Phase.UNKNOWN and written.phase is Phase.INTENT
        if before.phase is not Phase.INTENT and not again:
            return StepEnded(recovery.recovery_id, write.number)
    if written.phase is Phase.INTENT:
        return written  # After an adoption, a step may start again (F10).
    instance = written.instance or before.instance
    return replace(written, hold_ms=before.hold_ms, intent_ms=before.intent_ms, instance=instance)


def _first_step(fencing_token: int, index: int, now_ms: int, write: StepWrite) -> StepRecord:
    phase = _PHASES[write.phase]
    end_ms = None if phase is Phase.INTENT else now_ms
    return StepRecord(
        write.number, phase, fencing_token, write.hold_ms, write.data, now_ms, end_ms, index, write.instance
    )
