"""Command lines of servers: small, but as durable and as strict as in production."""

import os
import pwd
from dataclasses import dataclass
from pathlib import Path
from typing import Final

from lab.distribution import Distribution
from services.shared.topology.server import Flavor

HOST: Final = "127.0.0.1"

_SIZE: Final = (
    "--innodb-buffer-pool-size=16M",
    "--max-connections=200",
    "--table-open-cache=400",
    "--innodb-use-native-aio=OFF",  # With it Linux has room for 28 servers (fs.aio-max-nr).
    "--innodb-log-buffer-size=1M",
)
_FLAVOR: Final = {
    Flavor.MYSQL: (
        "--innodb-redo-log-capacity=16M",
        "--loose-mysqlx=0",  # A plugin that MySQL 5.7 does not load.
        "--secure-file-priv=NULL",
        "--gtid-mode=ON",
        "--enforce-gtid-consistency=ON",
        # What MySQL counts and remembers of statements takes 140 MB, which are zeroed at each start.
        "--loose-performance-schema-error-size=0",  # Since 8.0.
        "--performance-schema-digests-size=100",
        *(
            f"--performance-schema-events-{event}-history-long-size=10"
            for event in ("waits", "stages", "statements", "transactions")
        ),
    ),
    Flavor.MARIADB: (
        "--innodb-log-file-size=16M",
        # On tmpfs, 10.11.18 does not start again ("corrupted page") after a fast shutdown in its first second.
        "--innodb-fast-shutdown=0",
        "--binlog-format=ROW",
        "--log-slave-updates",
        "--sync-binlog=1",  # MySQL's default; the others that make commits durable are MariaDB's defaults too.
    ),
}
_BEFORE_MYSQL_8: Final = (
    "--log-slave-updates=ON",
    "--master-info-repository=TABLE",
    "--relay-log-info-repository=TABLE",
    "--max-allowed-packet=64M",
    "--performance-schema-instrument=wait/lock/metadata/sql/mdl=ON",
)
"""What is the default, or the only way, since 8.0."""
_READ_ONLY: Final = {
    Flavor.MYSQL: ("--read-only=ON", "--super-read-only=ON"),
    Flavor.MARIADB: ("--read-only=ON",),
}
_SEMI_SYNC: Final = {
    Flavor.MYSQL: ("--plugin-load-add=semisync_source.so", "--plugin-load-add=semisync_replica.so"),
    Flavor.MARIADB: (),  # Built in.
}
_SEMI_SYNC_SOURCE: Final = {
    Flavor.MYSQL: "--rpl-semi-sync-source-enabled=ON",
    Flavor.MARIADB: "--rpl-semi-sync-master-enabled=ON",
}
_SEMI_SYNC_REPLICA: Final = {
    Flavor.MYSQL: "--rpl-semi-sync-replica-enabled=ON",
    Flavor.MARIADB: "--rpl-semi-sync-slave-enabled=ON",
}


@dataclass(frozen=True, slots=True)
class Role:
    """What an instance is deployed as; it is that again after each restart.

    Attributes:
        replica: It replicates, so it is read-only; else it is a writable primary.
        semi_sync: A primary waits for a replica's receipt, a replica sends one.
        extra: Further options, which win over the lab's.
    """

    replica: bool
    semi_sync: bool
    extra: tuple[str, ...] = ()


def user_options() -> tuple[str, ...]:
    """Return what lets a server run as root, which it refuses unless told."""
    return (f"--user={pwd.getpwuid(0).pw_name}",) if os.geteuid() == 0 else ()


def server_options(
    distribution: Distribution, role: Role, *, data: Path, error_log: Path, server_id: int, port: int, report_port: int
) -> tuple[str, ...]:
    """Return all options of one server, `--no-defaults` first as it has to be."""
    flavor = distribution.flavor
    options = (
        "--no-defaults",
        *user_options(),
        *distribution.directory_options,
        f"--datadir={data}",
        f"--tmpdir={data.parent}",  # One that starts removes the temporary tables that it finds there.
        f"--log-error={error_log}",
        "--socket=mysqld.sock",  # Below the data directory: a full path may exceed the 107 bytes a socket's has.
        "--pid-file=mysqld.pid",
        f"--bind-address={HOST}",
        f"--port={port}",
        "--skip-name-resolve",
        f"--server-id={server_id}",
        "--log-bin=binlog",
        "--relay-log=relay",
        f"--report-host={HOST}",
        f"--report-port={report_port}",
        *_SIZE,
        *_FLAVOR[flavor],
        *(_READ_ONLY[flavor] if role.replica else ()),
        *(_semi_sync_options(flavor, role) if role.semi_sync else ()),
        *(_BEFORE_MYSQL_8 if flavor is Flavor.MYSQL and distribution.numbers < (8, 0, 0) else ()),
        *role.extra,
    )
    return tuple(distribution.worded(option) for option in options)


def _semi_sync_options(flavor: Flavor, role: Role) -> tuple[str, ...]:
    return (*_SEMI_SYNC[flavor], (_SEMI_SYNC_REPLICA if role.replica else _SEMI_SYNC_SOURCE)[flavor])
