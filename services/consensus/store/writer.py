"""The thread that writes to the store. All writes that queued during a transaction form the next one (R9).

A write that fails temporarily is repeated unchanged, because later writes must not overtake it. An I/O error is never
retried: after a failed fsync, the content of the disk is unknown.
"""

import contextlib
import queue
import threading
import time
from collections.abc import Callable, Sequence
from typing import Final

from services.consensus.core.raft.model import StoreHealth
from services.consensus.ports import (
    EXIT_STORE_LOST,
    Broken,
    Probed,
    Report,
    Store,
    StoreBusy,
    StoreError,
    StoreFull,
    StoreLost,
    StoreRefused,
    Trouble,
    Written,
)
from services.consensus.store_writes import StoreWrite, merge_writes

FATAL_S: Final = 60.0
_RETRY_S: Final = 0.1
_MAX_RETRY_S: Final = 2.0
_IDLE_S: Final = 1.0
"""After this time without a write, the store does all its maintenance."""
_MAINTAIN_EVERY: Final = 16
"""While busy, the writer does maintenance once per this many transactions: a check takes a fifth of a transaction."""
_MAX_MERGED: Final = 1_024


class _Stop:
    """Ends the thread after the queued items."""


class _Probe:
    """Requests a probe write."""


type _Item = StoreWrite | _Probe | _Stop


class StoreWriter:
    """Writes in the order of `submit`, several writes per transaction, and reports which are durable."""

    def __init__(self, store: Store, report: Callable[[Report], None], fatal_s: float = FATAL_S) -> None:
        """Create the writer; `report` is called on its thread. The database may be away for `fatal_s` seconds."""
        self._store = store
        self._report = report
        self._fatal_s = fatal_s
        self._queue: queue.SimpleQueue[_Item] = queue.SimpleQueue()
        self._next: _Item | None = None
        self._rounds = 0
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=self._run, name="store-writer", daemon=True)

    def start(self) -> None:
        self._thread.start()

    def submit(self, write: StoreWrite) -> None:
        self._queue.put(write)

    def probe(self) -> None:
        """Queue a probe write."""
        self._queue.put(_Probe())

    def stop(self, timeout_s: float) -> bool:
        """Write the queued items, then end the thread. False = it is still using the store after `timeout_s`."""
        self._queue.put(_Stop())
        self._stopping.set()
        self._thread.join(timeout_s)
        return not self._thread.is_alive()

    def _run(self) -> None:
        untidy_s: float | None = None
        try:
            while True:
                try:
                    item = self._take(untidy_s)
                except queue.Empty:
                    untidy_s = self._maintain(idle=True)
                    continue
                if not self._process(item):
                    return
                untidy_s = self._maintain_periodically()
        except StoreRefused as error:
            # Another process has taken over the database while the connection was lost.
            self._report(Broken(str(error), EXIT_STORE_LOST))
        except StoreLost as error:
            self._report(Broken(f"the database was unreachable for {self._fatal_s:g} s: {error}", EXIT_STORE_LOST))
        except StoreError as error:
            self._report(Broken(str(error)))

    def _take(self, timeout_s: float | None) -> _Item:
        if self._next is not None:
            item, self._next = self._next, None
            return item
        return self._queue.get(timeout=timeout_s)

    def _process(self, item: _Item) -> bool:
        """Process one item; return False when asked to stop."""
        if isinstance(item, StoreWrite):
            return self._write(self._with_followers(item))
        return isinstance(item, _Probe) and self._probe()

    def _with_followers(self, first: StoreWrite) -> Sequence[StoreWrite]:
        """Return a write and the queued ones that fit into the same transaction."""
        writes = [first]
        while len(writes) < _MAX_MERGED and not self._queue.empty():
            item = self._queue.get()
            if not isinstance(item, StoreWrite) or item.install is not None:
                self._next = item
                break
            writes.append(item)
        return writes

    def _write(self, writes: Sequence[StoreWrite]) -> bool:
        write = merge_writes(writes)
        if not self._retry_until_done(lambda again: self._store.write(write, again=again)):
            return False
        self._report(Written(write.number, len(writes)))
        return True

    def _probe(self) -> bool:
        started = time.monotonic_ns()
        if not self._retry_until_done(lambda _: self._store.probe()):
            return False
        self._report(Probed(time.monotonic_ns() - started))
        return True

    def _maintain_periodically(self) -> float | None:
        self._rounds += 1
        return _IDLE_S if self._rounds % _MAINTAIN_EVERY else self._maintain(idle=False)

    def _maintain(self, *, idle: bool) -> float | None:
        """Do a part of the maintenance; return the idle time in seconds before the next part, None = all is done."""
        try:
            if self._store.maintain(idle=idle):
                return 0.0
            return None if idle else _IDLE_S
        except StoreBusy, StoreFull, StoreLost:
            return _IDLE_S  # The next write meets the same error, and reports it.

    def _retry_until_done(self, work: Callable[[bool], None]) -> bool:
        """Repeat the work until it succeeds or fails for good (`StoreError`); return False when asked to stop."""
        again, lost, lost_at, retry_s = False, False, 0.0, _RETRY_S
        while True:
            try:
                if lost:
                    self._store.reconnect()
                    lost = False
                work(again)
                return True
            except StoreBusy as error:
                self._report(Trouble(StoreHealth.SLOW, str(error)))
            except StoreFull as error:
                self._report(Trouble(StoreHealth.FULL, str(error)))
                self._make_room()
            except StoreLost as error:
                again, lost, lost_at = True, True, lost_at or time.monotonic()
                if time.monotonic() - lost_at > self._fatal_s:
                    raise
                self._report(Trouble(StoreHealth.FAILED, str(error)))
                self._stopping.wait(retry_s)
                retry_s = min(2 * retry_s, _MAX_RETRY_S)
            if self._stopping.is_set():
                return False

    def _make_room(self) -> None:
        """Free disk space, and wait until there is enough to continue, or until asked to stop."""
        # The next attempt to write reports any remaining problem.
        with contextlib.suppress(StoreBusy, StoreFull, StoreLost):
            self._store.free_space()
        while not self._stopping.wait(_RETRY_S) and not self._store.has_room():
            pass
