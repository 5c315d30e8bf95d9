"""Makes an export: a private directory that exists only if it is complete."""

import functools
import json
import re
import shutil
import sqlite3
import time
from collections.abc import Callable
from dataclasses import asdict, dataclass
from pathlib import Path
from typing import Final

from services.recovery.export.errors import ExportUnknown, Incomplete, as_export_failure
from services.recovery.export.events import saved_events
from services.recovery.export.reused_gtids import find_reused_gtids
from services.recovery.export.transactions import Errant, MysqlErrant, connected, only_on, read_log
from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.runtime.clock import wall_now
from services.shared.runtime.private_files import complete_directory, create_private
from services.shared.topology.gtid import MysqlGtidSet
from services.shared.topology.key import InstanceKey
lazy from services.recovery.export import writer  # Most processes never need the decoder.

_RESERVE: Final = 256 << 20
"""Bytes that an export leaves free: the store of consensus is usually on the same file system."""
_PROGRESS_S: Final = 0.1


@dataclass(frozen=True, slots=True)
class Export:
    """The result of an export.

    Attributes:
        path: Its directory; None if the server has no errant transactions.
        conflicts: Number of rows and statements that conflict with the primary, or could not be checked.
        withheld: Number of transactions with such a change.
    """

    server: InstanceKey
    primary: InstanceKey
    path: Path | None = None
    gtid_set: str = ""
    transactions: int = 0
    rows: int = 0
    statements: int = 0
    conflicts: int = 0
    withheld: int = 0

    def __str__(self) -> str:
        if self.path is None:
            return f"it has no transactions that {self.primary} lacks"
        return (
            f"exported {self.transactions} transaction(s), {self.withheld} of them for review, to {self.path}; "
            f"fetch them with `primacy server errant export {self.server} --saved {self.path.name}`"
        )


def export_to_directory(
    server: InstanceKey,
    primary: InstanceKey,
    connection: ConnectionSettings,
    directory: Path,
    progress: Callable[[str], None] = lambda _: None,
    tail: bytes | None = None,
    rewound: str = "",
    *,
    is_comparable: bool = True,
) -> Export:
    """Write the transactions that a server has and the primary lacks into a new subdirectory, and sync it. Blocks.

    Args:
        progress: Gets a sentence up to ten times a second; it may raise an exception to cancel the export.
        tail: A file that a rewind has saved, whose transactions are exported instead.
        rewound: The GTID set of that rewind. What the log lacks of it is left out.
        is_comparable: False if one of the two may have reused GTIDs. The search for those reads both logs.

    Raises:
        ExportFailed: The export would not be complete.
    """
    with as_export_failure(server), connected(server, connection) as source, connected(primary, connection) as target:
        errant = _logged_only_on(source, target, rewound) if tail is None else None
        reused = set[str]()
        if errant is not None and not is_comparable:
            searching = functools.partial(_supervised(progress, None), "looking for reused GTIDs")
            reused = find_reused_gtids(target, source, connection, searching)
            reused |= find_reused_gtids(source, target, connection, searching)
            errant = errant.with_gtids(reused)
        if errant is not None and not errant.required():
            return Export(server, primary)

        path = directory.absolute() / f"{_prefix(server)}{wall_now():%Y%m%dT%H%M%S.%fZ}"
        with complete_directory(path) as partial:
            report = _supervised(progress, partial)
            with connected(server, connection) as dump:
                log = saved_events(tail or b"") if errant is None else read_log(dump, errant)
                index = writer.copy_events(log, partial, report)
            try:
                counts = writer.write_changes(
                    source, target, index, partial, report, hides_divergence=errant is None or bool(reused)
                )
            except sqlite3.Error as error:
                raise Incomplete(f"{directory}: {error}") from error
            if errant is not None and _logged_only_on(source, target, rewound).with_gtids(reused) != errant:
                raise Incomplete("they changed during the export; stop its writes by making it read-only")
            gtid_set = _gtids_in(tail or b"") if errant is None else str(errant)
            export = Export(server, primary, path, gtid_set, **counts)
            summary = {**asdict(export), "server": str(server), "primary": str(primary)}
            del summary["path"]
            with create_private(partial / "summary.json") as file:
                file.write(json.dumps(summary, indent=2).encode() + b"\n")
        return export


def saved_export(server: InstanceKey, directory: Path, name: str) -> Path:
    """Return the directory of an earlier export of a server, or raise `ExportUnknown`."""
    if not (path := export_path(server, directory, name)).is_dir():
        raise ExportUnknown(str(server), name)
    return path


def export_path(server: InstanceKey, directory: Path, name: str) -> Path:
    """Return where an export of a server belongs, or raise `ExportUnknown` if no export can have that name."""
    if not re.fullmatch(re.escape(_prefix(server)) + r"[0-9T.]{22}Z", name):
        raise ExportUnknown(str(server), name[:300])
    return directory / name


def require_free_space(directory: Path) -> None:
    """Raise `Incomplete` if an export that is being written would use up the reserve of the node's disk."""
    if shutil.disk_usage(directory).free < _RESERVE:
        raise Incomplete(f"less than {_RESERVE >> 20} MiB are free in {directory.parent} on the node")


def _logged_only_on(server: MysqlConnection, primary: MysqlConnection, rewound: str) -> Errant:
    """MySQL reports a committed transaction that a rewind has cut as purged."""
    errant = only_on(server, primary)
    if not rewound or not isinstance(errant, MysqlErrant):
        return errant
    purged = MysqlGtidSet.parse(server.query("SELECT @@GLOBAL.gtid_purged AS gtids")[0]["gtids"])
    return MysqlErrant(errant.gtids - (purged & MysqlGtidSet.parse(rewound)))


def _gtids_in(tail: bytes) -> str:
    gtids = dict.fromkeys(gtid for gtid, _ in saved_events(tail) if gtid)
    if any(":" in gtid for gtid in gtids):
        return str(MysqlGtidSet.parse(",".join(gtids)))
    return ",".join(gtids)


def _prefix(server: InstanceKey) -> str:
    return f"errant-{re.sub(r'[^A-Za-z0-9.-]', '_', server.host)[:150]}-{server.port}-"


def _supervised(progress: Callable[[str], None], directory: Path | None) -> Callable[[str], None]:
    """Return a function to call for every event, which reports progress and checks the free space now and then."""
    next_s = 0.0

    def report(sentence: str) -> None:
        nonlocal next_s
        if time.monotonic() >= next_s:
            next_s = time.monotonic() + _PROGRESS_S
            if directory is not None:
                require_free_space(directory)
            progress(sentence)

    return report
