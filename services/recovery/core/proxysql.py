"""The statements that make the current primary the only writer in a hostgroup of ProxySQL. Pure.

They are for ProxySQL's admin interface, which has tables of SQLite. `mysql_servers` is a configuration that takes
effect with `LOAD MYSQL SERVERS TO RUNTIME`; `runtime_mysql_servers` is what is in effect.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final, Self

from services.shared.mysql.dialect import literal
from services.shared.topology.key import InstanceKey

_HOST: Final = re.compile(r"[\w.:-]+", re.ASCII)
_COLUMNS: Final = (
    "gtid_port, weight, compression, max_connections, max_replication_lag, use_ssl, max_latency_ms, comment"
)
"""What a new primary takes over from the former one."""
ONLINE: Final = "ONLINE"
_OFFLINE: Final = "OFFLINE_HARD"
_UNUSED: Final = frozenset({_OFFLINE, "OFFLINE_SOFT"})
_LOAD: Final = "LOAD MYSQL SERVERS TO RUNTIME"
_SAVE: Final = "SAVE MYSQL SERVERS TO DISK"


@dataclass(frozen=True, slots=True)
class WriterHostgroup:
    """The hostgroup for the writes of a cluster."""

    cluster: str
    number: int

    @classmethod
    def parse(cls, text: str) -> Self:
        """Parse `shop=10`.

        Raises:
            ValueError: The text has another form.
        """
        cluster, _, number = text.rpartition("=")
        if not cluster or not number.isascii() or not number.isdigit():
            raise ValueError(f"{text!r} is not CLUSTER=HOSTGROUP, such as shop=10")
        return cls(cluster, int(number))


@dataclass(frozen=True, slots=True)
class WantedWriter:
    """What a hostgroup should have.

    Attributes:
        failed: It is being replaced: no connection should go there.
    """

    primary: InstanceKey
    failed: bool = False


@dataclass(frozen=True, slots=True)
class ListedServer:
    """A server in a hostgroup.

    Attributes:
        status: `ONLINE`, `OFFLINE_HARD` and so on. ProxySQL itself sets `SHUNNED` for a server that does not respond.
    """

    server: InstanceKey
    status: str


def changes(
    hostgroup: int, wanted: WantedWriter, configured: Iterable[ListedServer], effective: Iterable[ListedServer]
) -> tuple[str, ...]:
    """Return the statements that correct a hostgroup; none if it is correct.

    Args:
        configured: Its servers in `mysql_servers`.
        effective: Its servers in `runtime_mysql_servers`.

    Raises:
        ValueError: The name of the server cannot be quoted safely.
    """
    if _is_correct(wanted, configured) and _is_correct(wanted, effective):
        return ()
    host, port = wanted.primary.host, wanted.primary.port
    if not _HOST.fullmatch(host):
        raise ValueError(f"{host!r} is not a host name")
    name = literal(host)
    group, server = f"hostgroup_id = {hostgroup}", f"hostname = {name} AND port = {port}"
    offline = f"UPDATE mysql_servers SET status = {literal(_OFFLINE)} WHERE {group} AND {server}"  # noqa: S608  checked above
    if wanted.failed:
        return offline, _LOAD
    table = f"mysql_servers (hostgroup_id, hostname, port, {_COLUMNS})"
    former = f"SELECT {hostgroup}, {name}, {port}, {_COLUMNS} FROM mysql_servers WHERE {group} LIMIT 1"  # noqa: S608
    return (
        f"INSERT OR IGNORE INTO {table} {former}",
        f"INSERT OR IGNORE INTO mysql_servers (hostgroup_id, hostname, port) VALUES ({hostgroup}, {name}, {port})",  # noqa: S608
        f"UPDATE mysql_servers SET status = {literal(ONLINE)} WHERE {group} AND {server}",  # noqa: S608
        f"DELETE FROM mysql_servers WHERE {group} AND NOT ({server})",  # noqa: S608
        _LOAD,
        _SAVE,
    )


def _is_correct(wanted: WantedWriter, listed: Iterable[ListedServer]) -> bool:
    used = {row.server for row in listed if row.status.upper() not in _UNUSED}
    return wanted.primary not in used if wanted.failed else used == {wanted.primary}
