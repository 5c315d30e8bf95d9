"""A resource that threads use one at a time, and that is closed when it is no longer needed."""

import threading
from abc import ABC, abstractmethod
from collections.abc import Iterator
from contextlib import contextmanager
from typing import Protocol


class Lock(Protocol):
    """A mutex, like `threading.Lock`."""

    def acquire(self, blocking: bool = True) -> bool: ...

    def release(self) -> None: ...

    def locked(self) -> bool: ...


class ExclusiveResource(ABC):
    """Closed by `release`, or by the thread that is using it at that time; never while it is in use."""

    def __init__(self, lock: Lock | None = None) -> None:
        self.lock: Lock = lock or threading.Lock()
        self.released = False
        """No longer needed: a thread that gets the lock now must not use it."""

    @contextmanager
    def use(self) -> Iterator[None]:
        """Wait until no other thread uses the resource, and lock it."""
        try:
            self.lock.acquire()
            try:
                yield
            finally:
                self.lock.release()
        finally:
            self._close_if_released()

    def release(self) -> None:
        """Close the resource, now or after its current use. Never waits."""
        self.released = True
        self._close_if_released()

    def _close_if_released(self) -> None:
        if self.released and self.lock.acquire(blocking=False):
            try:
                self.drop()
            finally:
                self.lock.release()

    @abstractmethod
    def drop(self) -> None:
        """Close the resource if it is open; the caller holds the lock."""
