"""Views of the DNS results of a node."""

from collections.abc import Mapping, Sequence

from primacy.discovery.v1 import discovery_pb2

from services.ctl.text import (
    Cell,
    Line,
    bad,
    columns,
    dim,
    duration_text,
    endpoint_text,
    good,
    line,
    strong,
    time_text,
)


def host_lines(names: Sequence[discovery_pb2.HostName]) -> list[Line]:
    """Return one line per host, aligned."""
    if not names:
        return [line("no host names: all instances are known by address, or there are none")]
    return columns([_host_cells(name) for name in names])


def _host_cells(name: discovery_pb2.HostName) -> Sequence[Cell]:
    problem = f"refused: {name.refused}" if name.refused else name.error
    return (
        strong(name.host),
        ", ".join(name.addresses) or "-",
        name.canonical_name if name.canonical_name != name.host else "-",
        dim(f"until {time_text(name.expire_time)}"),
        bad(problem) if problem else "",
    )


def resolved_lines(response: discovery_pb2.ResolveResponse) -> list[Line]:
    """Return the addresses of a name, and whether the port accepts connections."""
    if response.connected:
        listens = good(f"accepts connections ({duration_text(response.connect_latency)})")
    else:
        listens = bad(f"does not accept connections: {response.error}")
    return [line(strong(endpoint_text(response.endpoint)), "  ", ", ".join(response.addresses), "  ", listens)]


def cleared_lines(counts: Mapping[str, object]) -> list[Line]:
    """Return the number of cleared names for each node, or its error."""
    return [
        line(strong(node), f" has cleared {value} cached name(s)." if isinstance(value, int) else bad(f": {value}"))
        for node, value in sorted(counts.items())
    ]
