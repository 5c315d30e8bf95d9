"""Detects incoming data and closed connections with epoll, at almost no cost per probe.

Every connection is registered once for its whole lifetime, and each event is reported once (`EPOLLET`), so a probe
needs no registration. Data that a server sends before it closes the connection can still be read after the end is
reported.
"""

import asyncio
import select
from collections.abc import Callable
from contextlib import suppress


class IdleWatch[OwnerT]:
    """File descriptors of connections with their owners."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        on_end: Callable[[OwnerT, int], None],
        on_data: Callable[[OwnerT], None],
    ) -> None:
        """Create a watch without connections.

        Args:
            on_end: Called once with the owner and the descriptor of a closed connection, which is then removed.
            on_data: Called with the owner of a connection that has received data.
        """
        self._loop = loop
        self._on_end = on_end
        self._on_data = on_data
        self._epoll = select.epoll()
        self._owners: dict[int, OwnerT] = {}
        loop.add_reader(self._epoll.fileno(), self._dispatch_events)

    def add(self, descriptor: int, owner: OwnerT) -> None:
        """Start to watch a connection; one that is already closed is reported at once.

        A closed descriptor is no longer watched, and its number may already belong to another connection.
        """
        self._owners[descriptor] = owner
        with suppress(FileExistsError):
            self._epoll.register(descriptor, select.EPOLLIN | select.EPOLLRDHUP | select.EPOLLET)

    def drop(self, descriptor: int) -> None:
        """Stop watching a connection; unknown ones are ignored."""
        if self._owners.pop(descriptor, None) is not None:
            with suppress(OSError):  # Already closed.
                self._epoll.unregister(descriptor)

    def _dispatch_events(self) -> None:
        for descriptor, events in self._epoll.poll(0):
            owner = self._owners.get(descriptor)
            if events != select.EPOLLIN:
                self.drop(descriptor)
                if owner is not None:
                    self._on_end(owner, descriptor)
            elif owner is not None:
                self._on_data(owner)

    def close(self) -> None:
        """Stop watching all connections."""
        if not self._epoll.closed:
            self._loop.remove_reader(self._epoll.fileno())
            self._epoll.close()
