"""The nodes that a command contacts."""

from collections.abc import Iterable
from typing import Final

from services.shared.runtime.config.nodes import (
    DEFAULT_BASE_PORT,
    NodeAddress,
)
from services.shared.runtime.config.values import split_list

DEFAULT_NODES: Final = f"127.0.0.1:{DEFAULT_BASE_PORT}"


def parse_nodes(text: str) -> tuple[NodeAddress, ...]:
    """Parse a comma-separated list of nodes, without duplicates, in order, or raise `ValueError`."""
    nodes = tuple(dict.fromkeys(map(NodeAddress.parse, split_list(text))))
    if not nodes:
        raise ValueError("no node specified; use host[:base_port][,host[:base_port]...]")
    return nodes


def union(first: Iterable[NodeAddress], second: Iterable[NodeAddress]) -> tuple[NodeAddress, ...]:
    """Return the nodes of both without duplicates, those of `first` first."""
    return tuple(dict.fromkeys((*first, *second)))
