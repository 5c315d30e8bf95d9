"""What waits for the disk: messages for their batch (C1), state rows for a batch to ride in."""

from services.consensus.core.raft.events import Persisted
from services.consensus.core.raft.messages import Removed
from services.consensus.core.raft.outputs import Outgoing, PersistBatch
from services.consensus.core.state.machine import Mark
from services.consensus.core.state.rows import ITEMS, Change, put
from services.consensus.store_writes import MANY, RIPE_NS, WAIT_NS, DurableBatches, StoreWrite, UnwrittenRows

MARK = Mark(7, 1)


def message(after_batch: int) -> Outgoing:
    return Outgoing(2, Removed(1, 1, after_batch), after_batch)


def row(name: str) -> Change:
    return put(ITEMS, ("setting", name, b"", 1, None, "me", "", 1, 1))


def test_message_leaves_when_its_batch_is_durable_and_not_before() -> None:
    batches = DurableBatches()
    for number in (1, 2, 3):
        batches.submitted(PersistBatch(number, None, None, (), last_index=10 + number, last_term=4))
    assert not batches.holds(message(0))
    assert batches.holds(message(3))
    assert batches.holds(message(1))
    assert batches.release() == []
    assert batches.written(2) == Persisted(2, 12, 4)
    assert batches.release() == [message(1)]
    assert batches.written(2) is None, "that is known"
    assert not batches.holds(message(2))
    assert batches.written(3) == Persisted(3, 13, 4)
    assert batches.release() == [message(3)]


def test_rows_ride_once_and_in_order_in_the_first_write_after_they_waited_for_others() -> None:
    rows = UnwrittenRows()
    write, ripe = StoreWrite(5), 100 + RIPE_NS
    assert rows.piggyback(write, MARK, ripe) == write
    rows.add([row("a")], now=100)
    rows.add([row("b")], now=200)
    assert rows.due_at == 100 + WAIT_NS
    assert rows.piggyback(write, MARK, ripe - 1) == write
    assert rows.piggyback(write, MARK, ripe) == StoreWrite(5, changes=(row("a"), row("b")), mark=MARK)
    assert rows.piggyback(write, MARK, ripe) == write


def test_many_rows_wait_for_no_others() -> None:
    rows = UnwrittenRows()
    many = tuple(row(str(number)) for number in range(MANY))
    rows.add(many[1:], now=100)
    assert rows.piggyback(StoreWrite(5), MARK, 100) == StoreWrite(5)
    rows.add(many[:1], now=100)
    assert rows.piggyback(StoreWrite(5), MARK, 100) == StoreWrite(5, changes=(*many[1:], many[0]), mark=MARK)


def test_entry_without_rows_moves_the_mark() -> None:
    rows = UnwrittenRows()
    rows.add([], now=100)
    assert rows.piggyback(StoreWrite(), MARK, 100 + WAIT_NS) == StoreWrite(mark=MARK)


def test_snapshot_replaces_rows_that_wait() -> None:
    rows = UnwrittenRows()
    rows.add([row("a")], now=100)
    rows.drop()
    assert rows.piggyback(StoreWrite(5), MARK, 100 + WAIT_NS) == StoreWrite(5)
