"""Applies committed entries to the state machine.

For each entry: get its command (a leader still has it in memory, a follower reads it from the log), apply it, queue the
changed rows for the store, and complete the pending proposal. This is the hot path; nothing else is done per entry.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field

from services.consensus.core.raft.digests import DIGEST_INTERVAL
from services.consensus.core.raft.events import StateDigest
from services.consensus.core.raft.model import Entry, EntryKind
from services.consensus.core.state.commands import decode_entry
from services.consensus.core.state.machine import Machine
from services.consensus.core.state.rows import LEASES, Change
from services.consensus.pending import PendingProposals
from services.consensus.store_writes import UnwrittenRows


@dataclass(slots=True)
class Effects:
    """Side effects of a batch of applied entries.

    Attributes:
        only_commands: The batch had no NOOP and no configuration, so the core need not be notified (E12).
        leases_changed: A lease was granted, released, or has ended.
        digests: Digest of the state at each multiple of `DIGEST_INTERVAL` (A4).
    """

    only_commands: bool = True
    leases_changed: bool = False
    digests: list[StateDigest] = field(default_factory=list)


class Applier:
    """The state machine and the entries that wait for it. Belongs to the event loop's thread."""

    def __init__(self, machine: Machine, writes: PendingProposals, rows: UnwrittenRows) -> None:
        """Create an applier; the state machine is at the applied index of the core."""
        self.machine = machine
        self._writes = writes
        self._rows = rows
        self._put_off: Sequence[Entry] = ()
        self._untold_index = 0

    def postpone(self, entries: Sequence[Entry]) -> None:
        """Postpone entries; call `take_postponed` before any further entries are applied or postponed."""
        assert not self._put_off, "entries are applied in order"
        self._put_off = entries

    @property
    def behind(self) -> bool:
        """Whether there are postponed entries."""
        return bool(self._put_off)

    def take_postponed(self) -> Sequence[Entry]:
        """Return the postponed entries, which the caller must apply now."""
        entries, self._put_off = self._put_off, ()
        return entries

    def take_newly_applied(self) -> int:
        """Return the newest index applied since the last call; 0 = none."""
        index, self._untold_index = self._untold_index, 0
        return index

    def replace(self, machine: Machine) -> None:
        """Continue with the state machine of an installed snapshot."""
        self.machine = machine
        self._untold_index = 0

    def apply(self, entries: Sequence[Entry], now: int) -> Effects:
        """Apply entries in order, complete their proposals; raise `UnknownCommand` at an unreadable one (A3)."""
        machine, effects = self.machine, Effects()
        changes: list[Change] = []
        for entry in entries:
            write = self._writes.committed(entry)
            known = None if write is None else write.command
            applied = machine.apply(entry.index, entry.term, entry.stamp_ms, known or decode_entry(entry))
            changes += applied.changes
            if write is not None:
                write.complete(applied.result)
            if entry.kind is not EntryKind.COMMAND:
                effects.only_commands = False
            if entry.index % DIGEST_INTERVAL == 0:
                effects.digests.append(StateDigest(entry.index, machine.mark.digest))
        self._rows.add(changes, now)
        self._untold_index = entries[-1].index
        effects.leases_changed = LEASES in {change.table for change in changes}
        return effects
