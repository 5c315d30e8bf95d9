"""What the agents of database hosts are asked, and what they return. Pure. See `docs/how-to/agent.md`."""

from __future__ import annotations

import enum
from dataclasses import dataclass, field, replace
from datetime import timedelta
from typing import Final

from services.recovery.core.servers.positions import by_position
from services.recovery.core.servers.replicate_from import has_filters
from services.shared.topology.channel import BinlogPosition, TlsProfile
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_FENCED_WITHIN: Final = timedelta(minutes=1)
"""A former primary that is not fenced this long after its restart belongs to an operator, or the nodes do not pass
its firewall, as behind NAT."""
SAVED_TAIL: Final = "rewound-"
"""With the ID of a rewind, the name under which its transactions are exported."""


def tail_export_command(server: InstanceKey, rewind_id: str) -> str:
    """Return the command that exports what a rewind has cut, in backticks."""
    return f"`primacy server errant export {server} --saved {SAVED_TAIL}{rewind_id}`"


class AgentFailed(Exception):
    """An agent has refused an action or has not responded; the text is the reason."""


class AgentRefused(AgentFailed):
    """The agent has responded with an error, so another attempt would not help."""


@dataclass(frozen=True, slots=True)
class LogOffer:
    """The transactions that a replica lacks, and where it can fetch them; fields as in `AgentResult`."""

    gtid_set: str
    doubt: str = ""
    rebooted: bool = False
    port: int = 0
    password: str = field(default="", repr=False)


@dataclass(frozen=True, slots=True)
class TailSearch:
    """What an agent needs to find the transactions that a rewind would cut; fields as in `RewindResponse.Search`."""

    gtid_set: str
    start: BinlogPosition
    server_id: int
    server_uuid: str


class PortRule(enum.Enum):
    """What happens to the packet filter in front of a server; `Assignment.Gate` in `agent.proto`."""

    OPEN = "open"
    KEEP = "keep"
    CLOSE = "close"


def port_rule_of(
    server: Instance, running_for: timedelta | None, *, is_replaced: bool, is_failing_over: bool
) -> PortRule:
    """Return the rule for a port: a replaced primary that restarts admits only nodes, until they fence it.

    Args:
        running_for: Age of its process; None = it has ended.
    """
    if running_for is None:
        return PortRule.CLOSE if is_replaced or is_failing_over else PortRule.OPEN
    is_fenced = server.reading.last_check_valid and server.read_only and not server.admits_writes
    is_awaited = is_replaced and not is_fenced and running_for < _FENCED_WITHIN
    return PortRule.KEEP if is_failing_over or is_awaited else PortRule.OPEN


def search_start(replica: Instance, primary: Instance) -> BinlogPosition | None:
    """Return a place in the binary log of a primary before which a replica has everything; offset 0 = only its name."""
    for channel in replica.channels:
        is_same_server = channel.source == primary.key and channel.source_server_id == primary.server_id
        if is_same_server and channel.executed_position is not None:
            return channel.executed_position
    return primary.binlog_position and BinlogPosition(primary.binlog_position.file, 0)


def host_of(replica: Instance, primary: InstanceKey) -> str:
    """Return the name or address at which a replica reaches the host of a primary."""
    return next((channel.endpoint for channel in replica.channels if channel.source == primary), primary).host


def why_cannot_fetch(replica: Instance, source: InstanceKey) -> str:
    """Return why a replica of a source cannot take transactions from an agent; empty if it can."""
    if by_position(replica, source):
        return "replicates without GTIDs"
    return "has replication filters, which the temporary channel would lack" if has_filters(replica) else ""


def verification_of(replica: Instance) -> TlsProfile | None:
    """Return how a replica checks the certificate of its source, and so that of an agent; None = it does not."""
    for channel in replica.channels:
        own = channel.settings.tls_profile if channel.tls and channel.settings else None
        if own is not None and (own.ca_file or own.ca_path):
            return replace(own, ciphers="", versions="", cipher_suites=None)  # These were chosen for a server.
    return None
