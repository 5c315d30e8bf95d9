"""Whether the agents of two MariaDB hosts can copy one server to the other, and the GTIDs of such a copy. Pure."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from typing import Final

from services.shared.runtime.config.values import size_text
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

BY_AGENTS: Final = "agents"
"""The subject of the steps of such a copy. That of a hook has a slash."""
_SPACE_FACTOR: Final = 1.1
"""A copy also has the redo log that its donor writes meanwhile."""
STORAGE_FORMAT: Final = ("innodb_page_size", "innodb_data_file_path", "aria_block_size", "lower_case_table_names")
"""Variables without whose values a server cannot use the files of another."""
_UNSUPPORTED: Final = {
    "file_key_management_": "encryption",
    "aws_key_management_": "encryption",
    "hashicorp_key_management_": "encryption",
    "rocksdb_": "MyRocks",
    "binlog_storage_engine": "a binary log inside InnoDB",
}
"""Features by the prefix of their variables."""


@dataclass(frozen=True, slots=True)
class CopyHost:
    """The host of a server whose agent allows copies; fields as in `CopyReport`."""

    obstacle: str = ""
    tool_version: str = ""
    data_bytes: int = 0
    free_bytes: int = 0


CopyHosts = Callable[[InstanceKey], CopyHost | None]
"""Returns the host of a server; None: it has no agent that allows copies."""


def no_copy_host(server: InstanceKey) -> None:
    """The `CopyHosts` of a fleet without agents."""


def why_host_cannot_copy(server: Instance, host: CopyHost | None) -> str:
    """Return why a server can be neither the donor nor the recipient of a copy by agents; empty if it can."""
    if host is None:
        return f"{server.key} has no agent that allows copies; join its agent with --allow-copy"
    if host.obstacle:
        return f"on {server.key.host}, {host.obstacle}"
    if _series(host.tool_version) != _series(server.version):
        return f"{server.key.host} has mariadb-backup {host.tool_version}; install that of {_series(server.version)}"
    return ""


def why_agents_cannot_copy(server: Instance, donor: Instance, hosts: CopyHosts) -> str:
    """Return why agents cannot replace the data of a server with that of a donor; empty if they can."""
    of_server, of_donor = hosts(server.key), hosts(donor.key)
    if reason := why_host_cannot_copy(server, of_server) or why_host_cannot_copy(donor, of_donor):
        return reason
    assert of_server is not None
    assert of_donor is not None
    if _series(server.version) != (series := _series(donor.version)):
        return f"a copy of {donor.key} needs MariaDB {series}; install that on {server.key.host}, and upgrade it later"
    if of_server.free_bytes < (needed_bytes := of_donor.data_bytes * _SPACE_FACTOR):
        return (
            f"a copy of {donor.key} needs {size_text(needed_bytes)} beside the data of {server.key},"
            f" which has {size_text(of_server.free_bytes)} free; free space in its data directory"
        )
    return ""


def why_files_unusable(of_server: Mapping[str, str], of_donor: Mapping[str, str]) -> str:
    """Return why a server might not start with the files of a donor, from all their variables; empty if it would."""
    names = [name for variables in (of_server, of_donor) for name, value in variables.items() if value]
    for prefix, feature in _UNSUPPORTED.items():
        if any(name.startswith(prefix) for name in names):
            return f"agents cannot copy a server with {feature}: use a `rebuild` hook, and the policy --rebuild-by-hook"
    lines = [f"{name} = {of_donor.get(name)}" for name in STORAGE_FORMAT if of_server.get(name) != of_donor.get(name)]
    return f"the files of the donor need a server that was installed with {', '.join(lines)}" if lines else ""


def gtid_list(text: str) -> list[str]:
    return text.replace(",", " ").split()


def history_before(position: str, binlog_state: str) -> list[str]:
    """Return the last GTIDs of earlier primaries, which comparisons with other servers need.

    Args:
        position: The GTID position of a copy.
        binlog_state: `gtid_binlog_state` of its donor, read before the copy began.
    """
    origins = {gtid.rpartition("-")[0] for gtid in gtid_list(position)}
    return [gtid for gtid in gtid_list(binlog_state) if gtid.rpartition("-")[0] not in origins]


def progress_text(copied_bytes: int, total_bytes: int, elapsed_s: float) -> str:
    """Return the bytes, the mean rate and the time left of a running copy, whose total is an estimate."""
    text = f"copied {size_text(copied_bytes)} of {size_text(max(copied_bytes, total_bytes))}"
    if not copied_bytes or not elapsed_s:
        return text
    rate = copied_bytes / elapsed_s
    left_s = max(total_bytes - copied_bytes, 0) / rate
    left = f"{left_s:.0f} s" if left_s < 120 else f"{left_s / 60:.0f} min"
    return f"{text} at {size_text(rate)}/s, about {left} left"


def _series(version: str) -> str:
    return ".".join(version.split(".")[:2])
