"""Determines whether a server without `SET PERSIST` will start read-only. Pure.

A server that starts writable acknowledges commits that no replica has, until primacy fences it. MariaDB and MySQL 5.7
show the startup value of `read_only` only until a statement sets it, as each promotion does. So there are two kinds of
evidence: the option file that an agent keeps for MariaDB, and a start that a node has observed. The record keeps the
result, because neither the server nor its agent responds after a power cut. A server without evidence may start
writable.
"""

from copy import replace
from dataclasses import dataclass

from services.recovery.core.model.operations import dialect_of
from services.recovery.core.model.servers.option_files import OptionFile
from services.recovery.core.model.servers.record import MemberRecord
from services.shared.topology.instance import Instance
from services.shared.topology.process import ProcessMatch, match_process


@dataclass(frozen=True, slots=True)
class Start:
    """The value of `read_only` with which a mysqld process has started."""

    process: int
    is_read_only: bool


def forgets_read_only(server: Instance) -> bool:
    """Return whether only its option file can make a server start read-only."""
    return not dialect_of(server).persists_variables


def find_start(server: Instance) -> Start | None:
    """Return how such a server has started; None if its configuration was not read, or no longer shows that."""
    options = server.settings.startup_options if server.settings and forgets_read_only(server) else ()
    values = (option.removeprefix("read_only=") for option in options if option.startswith("read_only="))
    return next((Start(server.process, value != "OFF") for value in values), None)


def with_start(record: MemberRecord, server: Instance | None, start: Start | None) -> MemberRecord:
    """Return a member's record with an observed start, if that is the start of its present process `server`."""
    if server is None or start is None or match_process(server, start.process) is not ProcessMatch.SAME:
        return record
    if not start.is_read_only and has_started_writable(record, server):
        return record  # An agent may have corrected the option file since that start was recorded.
    return replace(
        record, starts_read_only=start.is_read_only, writable_process=0 if start.is_read_only else start.process
    )


def has_started_writable(record: MemberRecord, server: Instance) -> bool:
    return match_process(server, record.writable_process) is ProcessMatch.SAME


def with_agent_report(
    record: MemberRecord, server: Instance, file: OptionFile | None, *, refutes: bool
) -> MemberRecord:
    """Return a member's record with what its agent knows about the next start.

    Args:
        file: The option file of the agent. It needs no restart to count, because the next start reads it. It does not
            count if the server has started writable despite it, as when the command line overrides it.
        refutes: The agent has found that the next start would be writable.
    """
    if refutes:
        return replace(record, starts_read_only=False)
    if file is None:
        return record
    was_writable = has_started_writable(record, server)
    if "read_only" in file.options:
        return replace(record, starts_read_only=file.is_pending_restart("read_only") or not was_writable)
    if was_writable or "read_only" in file.installed:  # The line has left the file.
        return replace(record, starts_read_only=False)
    return record
