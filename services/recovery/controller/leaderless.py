"""What this node knows outside the Raft log about writes without a leader."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field
from datetime import datetime

from services.recovery.core.procedures.repair.forced_writes import ForcedWrites


@dataclass(slots=True)
class Leaderless:
    """The orders to force writes, and the routes that lack one.

    Attributes:
        orders: By node, the orders that it has reported last, also for others. Those of a silent node stay.
        silent_nodes: The other nodes that have not responded to the last request for their report.
        withdrawn: The IDs of the clusters whose primary the gateway of this node withholds from its routers.
        unwatched_until: The earliest start of this node and of those that have reported to it. None: all have reported.
    """

    orders: dict[str, Sequence[ForcedWrites]] = field(default_factory=dict)
    silent_nodes: set[str] = field(default_factory=set)
    withdrawn: Collection[str] = ()
    unwatched_until: datetime | None = None

    def list_unrecorded(self, recovery_ids: Collection[str]) -> Iterator[ForcedWrites]:
        """Yield the orders that no leader has recorded; the journal has each under its ID."""
        by_id = {order.order_id: order for orders in self.orders.values() for order in orders}
        yield from (order for order in by_id.values() if order.order_id not in recovery_ids)

    def was_forced(self, server_uuid: str, recovery_ids: Collection[str]) -> bool:
        """Return whether an order that no leader has recorded concerns a server."""
        return any(order.server_uuid == server_uuid for order in self.list_unrecorded(recovery_ids))
