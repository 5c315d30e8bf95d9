"""What this node knows outside the Raft log about writes without a leader."""

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, field

from services.recovery.core.procedures.forced_writes import ForcedWrites


@dataclass(slots=True)
class Leaderless:
    """The orders to force writes, and the routes that lack one.

    Attributes:
        orders: By node, the orders that it has reported last. Those of a node that falls silent stay.
        silent_nodes: The other nodes that have not responded to the last request for their report.
        withdrawn: The IDs of the clusters whose primary the gateway of this node withholds from its routers.
    """

    orders: dict[str, Sequence[ForcedWrites]] = field(default_factory=dict)
    silent_nodes: set[str] = field(default_factory=set)
    withdrawn: Collection[str] = ()

    def list_unrecorded(self, recovery_ids: Collection[str]) -> Iterator[ForcedWrites]:
        """Yield the orders that no leader has recorded; the journal has each under its ID."""
        for orders in self.orders.values():
            yield from (order for order in orders if order.order_id not in recovery_ids)
