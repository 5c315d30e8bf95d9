"""The requests to the agents on database hosts, and their responses. Pure. See `docs/how-to/agent.md`.

An agent can serve the binary log of a crashed primary to a replica (a *rescue*), cut unacknowledged transactions from
the end of that log (a *rewind*), and block the server's port with a packet filter.
"""

import enum
from copy import replace
from dataclasses import dataclass, field
from datetime import timedelta
from typing import Final

from services.shared.topology.channel import BinlogPosition, TlsProfile
from services.shared.topology.gtid import GtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_MAX_WAIT_FOR_FENCE: Final = timedelta(minutes=1)
"""How long the port of a restarted former primary stays blocked while it waits for its fence.

If no fence comes in this time, an operator has taken over the server, or the nodes cannot pass the packet filter, as
behind NAT.
"""
SAVED_TAIL: Final = "rewound-"
"""The transactions that a rewind has cut are saved under this prefix, followed by the ID of the rewind."""


def format_tail_export_command(server: InstanceKey, rewind_id: str) -> str:
    """Return the command, in backticks, that exports the transactions that a rewind has cut."""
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
    """The parameters with which an agent finds the transactions to cut; fields as in `RewindResponse.Search`."""

    gtid_set: str
    start: BinlogPosition
    server_id: int
    server_uuid: str

    @property
    def gtids(self) -> GtidSet:
        return GtidSet.recorded(self.gtid_set)


class PortRule(enum.Enum):
    """The action for the packet filter in front of a server; `Assignment.Gate` in `agent.proto`."""

    OPEN = "open"
    KEEP = "keep"
    CLOSE = "close"


def choose_port_rule(
    server: Instance, running_for: timedelta | None, *, is_replaced: bool, is_failing_over: bool
) -> PortRule:
    """Return the rule for a server's port. A replaced primary that restarts admits only nodes, until they fence it.

    Example:
    1. The primary db1 crashes, and a failover begins. Its port is blocked (`CLOSE`).
    2. db1 restarts writable. The port stays blocked (`KEEP`), so applications cannot write there.
    3. primacy makes db1 read-only. The port is opened (`OPEN`).

    Args:
        running_for: The age of the mysqld process, or None if mysqld is not running.
    """
    if running_for is None:
        return PortRule.CLOSE if is_replaced or is_failing_over else PortRule.OPEN
    awaits_fence = is_replaced and not server.is_fenced and running_for < _MAX_WAIT_FOR_FENCE
    return PortRule.KEEP if is_failing_over or awaits_fence else PortRule.OPEN


def find_search_start(replica: Instance, primary: Instance) -> BinlogPosition | None:
    """Return a position in the primary's binary log before which the replica has every transaction.

    If the replica's position is unknown, return the primary's current file with offset 0, which only names the log.
    """
    for channel in replica.channels:
        is_same_server = channel.source == primary.key and channel.source_server_id == primary.server_id
        if is_same_server and channel.executed_position is not None:
            return channel.executed_position
    return primary.binlog_position and BinlogPosition(primary.binlog_position.file, 0)


def get_primary_host(replica: Instance, primary: InstanceKey) -> str:
    """Return the name or address at which a replica reaches the host of a primary."""
    return next((channel.endpoint for channel in replica.channels if channel.source == primary), primary).host


def why_cannot_fetch(replica: Instance, source: InstanceKey) -> str:
    """Return why a replica cannot fetch its source's transactions from an agent, or "" if it can."""
    if replica.uses_file_position(source):
        return "replicates without GTIDs"
    return "has replication filters, which the temporary channel would lack" if replica.has_filters else ""


def get_tls_profile_for_agent(replica: Instance) -> TlsProfile | None:
    """Return the replica's TLS settings for verifying an agent's certificate, or None if it verifies no source."""
    for channel in replica.channels:
        tls_profile = channel.settings.tls_profile if channel.tls and channel.settings else None
        if tls_profile is not None and (tls_profile.ca_file or tls_profile.ca_path):
            return replace(tls_profile, ciphers="", versions="", cipher_suites=None)  # These apply only to mysqld.
    return None
