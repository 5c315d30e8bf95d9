"""Checks whether agents can copy one MariaDB server (the donor) to another, and computes the copy's GTIDs. Pure."""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from services.shared.mysql.storage_features import list_storage_features
from services.shared.runtime.config.values import size_text
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

BY_AGENTS: Final = "agents"
"""The `Step.subject` of a copy by agents. It cannot collide with the subject of a hook, which contains a slash."""
_SPACE_FACTOR: Final = 1.1
"""A copy needs more space than the donor's data, because it includes the redo log written during the copy."""
STORAGE_FORMAT_VARIABLES: Final = (
    "innodb_page_size",
    "innodb_data_file_path",
    "aria_block_size",
    "lower_case_table_names",
)
"""These variables must be equal on both servers, or the recipient cannot use the donor's files."""


@dataclass(frozen=True, slots=True)
class CopyHost:
    """The host of a server whose agent allows copies; fields as in `CopyReport`."""

    obstacle: str = ""
    tool_version: str = ""
    data_bytes: int = 0
    free_bytes: int = 0


type CopyHosts = Callable[[InstanceKey], CopyHost | None]
"""Returns the host of a server, or None if the server has no agent that allows copies."""


def no_copy_host(server: InstanceKey) -> None:
    """The `CopyHosts` of a fleet without agents."""


def why_host_cannot_copy(server: Instance, host: CopyHost | None) -> str:
    """Return why a server can be neither the donor nor the recipient of a copy by agents, or "" if it can."""
    if host is None:
        return f"{server.key} has no agent that allows copies; join its agent with --allow-copy"
    if reason := _why_unsupported(server.settings.storage_features if server.settings else ()):
        return reason
    if host.obstacle:
        return f"on {server.key.host}, {host.obstacle}"
    if _get_series(host.tool_version) != _get_series(server.version):
        return (
            f"{server.key.host} has mariadb-backup {host.tool_version}; install that of {_get_series(server.version)}"
        )
    return ""


def _why_unsupported(features: Sequence[str]) -> str:
    return f"agents cannot copy a server with {features[0]}: configure a `rebuild` hook" if features else ""


def why_agents_cannot_copy(server: Instance, donor: Instance, hosts: CopyHosts) -> str:
    """Return why agents cannot replace a server's data with the donor's data, or "" if they can."""
    server_host, donor_host = hosts(server.key), hosts(donor.key)
    if reason := why_host_cannot_copy(server, server_host) or why_host_cannot_copy(donor, donor_host):
        return reason
    assert server_host is not None
    assert donor_host is not None
    if _get_series(server.version) != (series := _get_series(donor.version)):
        return f"a copy of {donor.key} needs MariaDB {series}; install that on {server.key.host}, and upgrade it later"
    if server_host.free_bytes < (needed_bytes := donor_host.data_bytes * _SPACE_FACTOR):
        return (
            f"a copy of {donor.key} needs {size_text(needed_bytes)} beside the data of {server.key},"
            f" which has {size_text(server_host.free_bytes)} free; free space in its data directory"
        )
    return ""


def why_files_unusable(server_variables: Mapping[str, str], donor_variables: Mapping[str, str]) -> str:
    """Return why a server might not start with the donor's files, or "" if it would start."""
    if reason := _why_unsupported((*list_storage_features(server_variables), *list_storage_features(donor_variables))):
        return reason
    option_lines = [
        f"{name} = {donor_variables.get(name)}"
        for name in STORAGE_FORMAT_VARIABLES
        if server_variables.get(name) != donor_variables.get(name)
    ]
    return (
        f"the files of the donor need a server that was installed with {', '.join(option_lines)}"
        if option_lines
        else ""
    )


def split_gtid_list(text: str) -> list[str]:
    return text.replace(",", " ").split()


def list_earlier_primaries_gtids(position: str, binlog_state: str) -> list[str]:
    """Return the last GTIDs of earlier primaries, which are needed to compare the copy with other servers.

    For example, the position 0-2-150 and the state `0-1-100,0-2-140` give 0-1-100.

    Args:
        position: The GTID position of the copy.
        binlog_state: The donor's `gtid_binlog_state`, read before the copy began.
    """
    origins = {gtid.rpartition("-")[0] for gtid in split_gtid_list(position)}
    return [gtid for gtid in split_gtid_list(binlog_state) if gtid.rpartition("-")[0] not in origins]


def format_copy_progress(copied_bytes: int, total_bytes: int, elapsed_s: float) -> str:
    """Return the bytes, the mean rate and the time left of a running copy, whose total is an estimate."""
    text = f"copied {size_text(copied_bytes)} of {size_text(max(copied_bytes, total_bytes))}"
    if not copied_bytes or not elapsed_s:
        return text
    rate = copied_bytes / elapsed_s
    left_s = max(total_bytes - copied_bytes, 0) / rate
    time_left = f"{left_s:.0f} s" if left_s < 120 else f"{left_s / 60:.0f} min"
    return f"{text} at {size_text(rate)}/s, about {time_left} left"


def _get_series(version: str) -> str:
    return ".".join(version.split(".")[:2])
