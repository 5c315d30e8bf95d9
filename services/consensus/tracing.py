"""Observers of the core: trace spans of a command, and a file for the offline check of invariants across members.

A traced command has the spans `propose`, and within it `persist`, `replicate` and `apply`. Commands travel in batches,
so the times are those of the first batch that the leader appended after the command was submitted. The spans are
created when the command completes; commands without a trace cost nothing.

The file has a JSON object per line. A line is written before its content leaves the member, so that a killed process
has reported everything that others could see. The kinds of lines, with `at` (boot-time clock, ns) and `member` in each:

    boot     term, vote, promise_ns, mark, applied, entries, configurations: the content of the store
    write    batch, and what of it there is: term, vote, promise_ns, truncate, install, compact, entries, configurations
    durable  batch: this one and all before it are
    role     role, term, leader
    group    voters, learners: the newest configuration in the log, when it changed
    commit   term, first, last: passed on to be applied
    lease    term, seq, until: the leader lease as it may be used from now on; until 0 = not held

An entry is [index, term, hash of kind and data]; a configuration [index, previous index, voters, learners], index 0
being the one at or before the mark; a mark [index, term].
"""

import json
from collections import deque
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from hashlib import blake2b
from typing import Any, Final

from opentelemetry.trace import Tracer, set_span_in_context

from services.consensus.core.raft.model import (
    MILLISECOND,
    BootState,
    Configuration,
    Entry,
    EntryKind,
    HardState,
    LogMark,
    MemberKind,
    RaftRole,
    decode_configuration,
)
from services.consensus.core.raft.outputs import Output, PersistBatch
from services.consensus.core.state.commands import Command
from services.consensus.ports import Clock, WallClock
from services.shared.runtime.telemetry.trace_context import running_span

_KEPT: Final = 256
"""Number of batches whose times are remembered."""


@dataclass(slots=True)
class _Batch:
    number: int
    last_index: int
    appended_at: int
    durable_at: int = 0
    committed_at: int = 0


class CommandSpans:
    """Creates the spans of commands; observes the core to learn the times."""

    def __init__(self, tracer: Tracer, clock: Clock, wall_clock: WallClock) -> None:
        self._tracer = tracer
        self._clock = clock
        self._wall_clock = wall_clock
        self._leads = False
        self._batches: deque[_Batch] = deque(maxlen=_KEPT)

    def output(self, now: int, output: Output) -> None:
        """Record appended and committed entries."""
        if output.leadership is not None:
            self._leads = output.leadership.role is RaftRole.LEADER
        for batch in output.persist if self._leads else ():
            self._appended(now, batch)
        if output.committed:
            index = output.committed[-1].index
            for known in self._batches:
                if not known.committed_at and known.last_index <= index:
                    known.committed_at = now

    def durable(self, now: int, batch: int) -> None:
        for known in self._batches:
            if not known.durable_at and known.number <= batch:
                known.durable_at = now

    def answered(self, command: Command, asked_at: int, outcome: str) -> None:
        """Create the spans of a completed command of a trace; it was submitted at `asked_at` (boot-time clock)."""
        if running_span() is None:
            return
        now = self._clock()
        to_wall = self._wall_clock() * MILLISECOND - now
        facts = {"command": type(command).__name__, "outcome": outcome}
        propose = self._tracer.start_span("propose", start_time=asked_at + to_wall, attributes=facts)
        within = set_span_in_context(propose)
        batch = next((known for known in self._batches if known.appended_at >= asked_at), None)
        if batch is not None:
            for name, began, ended in (
                ("persist", batch.appended_at, batch.durable_at),
                ("replicate", batch.appended_at, batch.committed_at),
                ("apply", batch.committed_at, now if batch.committed_at else 0),
            ):
                if ended:
                    span = self._tracer.start_span(name, within, start_time=began + to_wall)
                    span.end(ended + to_wall)
        propose.end(now + to_wall)

    def _appended(self, now: int, batch: PersistBatch) -> None:
        if batch.entries:
            self._batches.append(_Batch(batch.number, batch.entries[-1].index, now))


class Trace:
    """The trace of one member. The core does not depend on it."""

    def __init__(self, member_id: int, write: Callable[[bytes], object]) -> None:
        """Begin a trace; `write` appends a line to a file that outlives the process."""
        self._member_id = member_id
        self._write = write
        self._term = 0

    def booted(self, now: int, boot: BootState) -> None:
        """Record the state loaded from the store, after an empty line: a killed process may have left half a line."""
        self._term = boot.hard_state.current_term
        self._write(b"\n")
        self._line(
            now,
            "boot",
            **_hard_state(boot.hard_state),
            mark=_mark(boot.mark),
            applied=boot.applied_index,
            entries=_entries(boot.entries),
            configurations=[_configuration(0, boot.configuration), *_configurations(boot.entries)],
        )

    def output(self, now: int, output: Output) -> None:
        """Record an output of the core, before it is carried out."""
        for batch in output.persist:
            self._batch(now, batch)
        if output.leadership is not None:
            self._term = output.leadership.term
            self._line(now, "role", role=output.leadership.role.value, term=self._term, leader=output.leadership.leader)
        if output.configuration is not None:
            _, _, voters, learners = _configuration(0, output.configuration)
            self._line(now, "group", voters=voters, learners=learners)
        if output.committed:
            first, last = output.committed[0].index, output.committed[-1].index
            self._line(now, "commit", term=self._term, first=first, last=last)
        if output.lease is not None:
            lease = output.lease
            self._line(now, "lease", term=lease.term, seq=lease.seq, until=lease.valid_until)

    def durable(self, now: int, batch: int) -> None:
        """Record that a batch and all earlier ones are durable, before messages that depend on them are sent (C1)."""
        self._line(now, "durable", batch=batch)

    def _batch(self, now: int, batch: PersistBatch) -> None:
        facts: dict[str, Any] = {"batch": batch.number}
        if batch.hard_state is not None:
            facts |= _hard_state(batch.hard_state)
        if batch.truncate_from is not None:
            facts["truncate"] = batch.truncate_from
        if batch.install is not None:
            facts["install"] = _mark(batch.install)
        if batch.compact_to is not None:
            facts["compact"] = _mark(batch.compact_to)
        if batch.entries:
            facts["entries"] = _entries(batch.entries)
            facts["configurations"] = _configurations(batch.entries)
        self._line(now, "write", **facts)

    def _line(self, now: int, kind: str, **facts: object) -> None:
        line = {"at": now, "member": self._member_id, "kind": kind, **facts}
        self._write(json.dumps(line, separators=(",", ":")).encode() + b"\n")


def _hard_state(hard_state: HardState) -> dict[str, int]:
    return {
        "term": hard_state.current_term,
        "vote": hard_state.voted_for,
        "promise_ns": hard_state.promise_max_ns,
    }


def _mark(mark: LogMark) -> list[int]:
    return [mark.index, mark.term]


def _entries(entries: Iterable[Entry]) -> list[list[object]]:
    return [
        [entry.index, entry.term, blake2b(entry.kind.value.encode() + entry.data, digest_size=8).hexdigest()]
        for entry in entries
    ]


def _configurations(entries: Iterable[Entry]) -> list[list[object]]:
    return [
        _configuration(entry.index, decode_configuration(entry.data))
        for entry in entries
        if entry.kind is EntryKind.CONFIG
    ]


def _configuration(index: int, configuration: Configuration) -> list[object]:
    learners = [member.member_id for member in configuration.members if member.kind is MemberKind.LEARNER]
    return [index, configuration.previous_index, list(configuration.voters), learners]
