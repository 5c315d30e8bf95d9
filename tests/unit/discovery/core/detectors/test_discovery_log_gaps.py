"""A gap in the binary log of a MariaDB replica shows a skip whose other traces a restart has erased."""

from collections.abc import Iterable, Sequence
from copy import replace
from datetime import timedelta
from typing import Any, Final

import pytest

from services.discovery.core.detectors.log_gaps import MAX_PIECES, MIN_SEARCHED_BYTES, LogGaps, Piece
from services.discovery.core.probes.replica_reports import Row, Rows
from services.shared.topology.channel import BinlogPosition, ChannelSettings, ReplicationChannel, ReplicationFilters
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import MariadbGtidState

CHANNEL: Final = ReplicationChannel(InstanceKey("db1", 3306), source_server_id=1)
OTHER_CHANNEL: Final = ReplicationChannel(InstanceKey("db9", 3306), name="other", source_server_id=9)
FILTERED: Final = replace(OTHER_CHANNEL, settings=ChannelSettings(filters=ReplicationFilters(ignore_domain_ids=(7,))))
OLD: Final = Instance(
    InstanceKey("db2", 3306),
    server_id=2,
    process=1,
    read_only=True,
    log_replica_updates=True,
    channels=(CHANNEL,),
    binlog_position=BinlogPosition("binlog.000002", 5),
    mariadb_gtid_state=MariadbGtidState("0-1-10", "0-1-10"),
)
REPLICAS: Final[dict[str, dict[str, Any]]] = {
    "plain": {},
    "the node has restarted too": {"probe_count": 0},
    "a writable replica": {"read_only": False},
    "two channels": {"channels": (CHANNEL, OTHER_CHANNEL)},
    "a filter on another channel": {"channels": (CHANNEL, FILTERED)},
}
CUT: Final = "cut"
"""An event that a crash has cut off."""


class Log:
    """The files from `binlog.000002` on, with one word for each event; None is a purged file."""

    def __init__(self, *files: str | None) -> None:
        self._files = {f"binlog.{number:06d}": file for number, file in enumerate(files, 2) if file is not None}
        self.end = BinlogPosition(f"binlog.{len(files) + 1:06d}", 4)

    def read(self, piece: Piece) -> Rows | None:
        events = self._files.get(piece.start.file, "").split()[piece.start.position - 4 :][: piece.event_count]
        if piece.start.file not in self._files or CUT in events:
            return None
        return [as_row(event, offset) for offset, event in enumerate(events, piece.start.position)]


def as_row(event: str, offset: int) -> Row:
    kind, info = ("Gtid_list", event) if event.startswith("[") else ("Gtid", f"BEGIN GTID {event}")
    return {"Event_type": kind, "Info": info, "Pos": offset}


def gtids(*numbers: Iterable[int]) -> str:
    return " ".join(f"0-1-{number}" for some in numbers for number in some)


def probed(*readings: Instance) -> LogGaps:
    gaps = LogGaps()
    for reading in readings:
        gaps.with_skip_trace(reading)
    return gaps


def restarted(old: Instance, log: Log, applied: str) -> Instance:
    state = MariadbGtidState(applied, applied)
    return replace(old, process=old.process + 1, binlog_position=log.end, mariadb_gtid_state=state)


def search(gaps: LogGaps, log: Log, new: Instance) -> str:
    """Return the skip trace after a complete search."""
    while piece := gaps.choose_piece(new):
        gaps.record_piece(log.read(piece))
    return gaps.with_skip_trace(new).skip_trace


def trace_after_restart(files: Sequence[str | None], applied: str, probe_count: int = 2, **facts: Any) -> str:
    """Without a probe before the restart, the node has only a stored reading."""
    old, log = replace(OLD, **facts), Log(*files)
    gaps, new = probed(*[old] * probe_count) if probe_count else LogGaps(old), restarted(old, log, applied)
    gaps.begin_after_restart(old if probe_count else Instance(old.key), new)
    return search(gaps, log, new)


def has_gap(files: Sequence[str | None], applied: str, probe_count: int = 2, **facts: Any) -> bool:
    return trace_after_restart(files, applied, probe_count, **facts) == "2/gap"


@pytest.mark.parametrize(
    ("files", "applied"),
    [
        pytest.param(["[]", "[0-1-10]"], "0-1-10", id="idle"),
        pytest.param(["[] 0-1-11 0-1-12", "[0-1-12] 0-1-13"], "0-1-20", id="complete"),
        pytest.param(["[] 0-1-11 7-9-50 0-3-12", "[0-1-11,0-3-12,7-9-50]"], "0-3-12,7-9-50", id="other writers"),
        pytest.param(["[] 0-1-8 0-1-10 0-1-11", "[0-1-11]"], "0-1-11", id="a skip before the last probe"),
        pytest.param([f"[] {gtids(range(11, 9000))}", "[0-1-8999]"], "0-1-8999", id="busy"),
        pytest.param(["[] 0-1-11", "[0-1-11] 0-1-12", "[0-1-12]"], "0-1-12", id="rotated"),
        pytest.param([f"[] {gtids(range(11, 900))} {CUT}", "[0-1-898] 0-1-899"], "0-1-899", id="damaged end"),
        pytest.param([None, "[0-1-10] 0-1-11"], "0-1-11", id="purged, with nothing new"),
    ],
)
@pytest.mark.parametrize("facts", REPLICAS.values(), ids=REPLICAS.keys())
def test_ordinary_restart_leaves_no_trace(files: list[str | None], applied: str, facts: dict[str, Any]) -> None:
    assert trace_after_restart(files, applied, **facts) == ""


@pytest.mark.parametrize(
    ("files", "applied"),
    [
        pytest.param(["[]", "[0-1-7] 0-1-16"], "0-1-16", id="a power cut has shortened the log"),
        pytest.param(["[]", "[]"], "0-1-90", id="restored"),
        pytest.param(["[0-1-90]"], "0-1-90", id="restored, with the same file name"),
    ],
)
@pytest.mark.parametrize("facts", REPLICAS.values(), ids=REPLICAS.keys())
def test_restart_is_unchecked_if_the_log_is_lost(files: list[str | None], applied: str, facts: dict[str, Any]) -> None:
    assert trace_after_restart(files, applied, **facts) == "2-unchecked"


@pytest.mark.parametrize(("applied", "expected"), [("0-1-11", "2-unchecked"), ("0-1-10", "")], ids=["busy", "idle"])
@pytest.mark.parametrize("probe_count", [0, 2])
def test_restart_is_unchecked_without_logged_updates(applied: str, expected: str, probe_count: int) -> None:
    assert trace_after_restart(["[]", "[]"], applied, probe_count, log_replica_updates=False) == expected


def test_restart_of_a_detached_server_leaves_no_trace() -> None:
    """A rebuild removes the channels before it copies."""
    detached, log = replace(OLD, channels=()), Log("[0-1-90]")
    gaps = probed(detached, detached)
    gaps.begin_after_restart(detached, new := restarted(OLD, log, "0-1-90"))
    assert search(gaps, log, new) == ""


@pytest.mark.parametrize(
    ("files", "applied"),
    [
        pytest.param(["[] 0-1-11 0-1-13", "[0-1-13]"], "0-1-13", id="in the middle"),
        pytest.param(["[] 0-1-12", "[0-1-12]"], "0-1-12", id="the first"),
        pytest.param(["[] 0-1-11", "[0-1-11]"], "0-1-12", id="the last"),
        pytest.param(["[] 0-1-11", "[0-1-11] 0-1-13"], "0-1-13", id="the last, and it has continued"),
        pytest.param([f"[] {gtids(range(11, 8000), [8001])}", "[0-1-8001]"], "0-1-8001", id="busy"),
        pytest.param(["[] 0-1-11", "[0-1-11] 0-1-13", "[0-1-13]"], "0-1-13", id="rotated"),
        pytest.param([f"[] {gtids(range(11, 900), [901])} {CUT}", "[0-1-901]"], "0-1-901", id="damaged end"),
    ],
)
@pytest.mark.parametrize("facts", REPLICAS.values(), ids=REPLICAS.keys())
def test_gap_is_found_on_any_replica(files: list[str | None], applied: str, facts: dict[str, Any]) -> None:
    assert has_gap(files, applied, **facts)


def test_gap_is_found_in_a_new_domain() -> None:
    assert has_gap(["[] 7-9-50 7-9-52", "[0-1-10,7-9-52]"], "0-1-10,7-9-52")


@pytest.mark.parametrize("file", [f"[] 0-1-11 {CUT} 0-1-12", None], ids=["unreadable", "purged"])
def test_unlisted_transaction_leaves_a_trace_unless_the_reading_is_from_the_store(file: str | None) -> None:
    assert has_gap([file, "[0-1-12] 0-1-13"], "0-1-13")
    assert trace_after_restart([file, "[0-1-12] 0-1-13"], "0-1-13", probe_count=0) == "2-unchecked"
    assert has_gap([file, "[0-1-12] 0-1-14"], "0-1-14", probe_count=0)


@pytest.mark.parametrize(
    ("logged", "expected"), [("0-1-11 0-1-12 0-1-13", False), ("0-1-11 0-1-13 0-1-14", True), ("0-1-11 0-1-12", False)]
)
def test_stored_position_may_be_later_than_the_stored_gtids(logged: str, expected: bool) -> None:
    last, position = logged.rpartition(" ")[2], BinlogPosition("binlog.000002", 8)
    files = [f"[] 0-1-10 {logged}", f"[{last}]"]
    assert has_gap(files, last, probe_count=0, binlog_position=position) is expected


@pytest.mark.parametrize(
    ("stored", "process", "expected"),
    [
        ("1/gap", 1, "1/gap"),
        ("1/gap", 2, ""),
        ("1-unchecked", 1, "1-unchecked"),
        ("1-searching", 1, "1-unchecked"),
        ("1-searching", 2, "2-unchecked"),
    ],
)
def test_stored_trace_survives_a_restart_of_the_node(stored: str, process: int, expected: str) -> None:
    gaps = LogGaps(replace(OLD, skip_trace=stored))
    gaps.begin_after_restart(Instance(OLD.key), new := replace(OLD, process=process))
    assert search(gaps, Log(), new) == expected


@pytest.mark.parametrize(
    ("files", "applied", "expected"),
    [
        pytest.param(["[] 0-1-11 0-1-13", "[0-1-13]"], "0-1-13", "2/gap", id="in the middle"),
        pytest.param(["[0-1-10] 0-1-12", "[0-1-12]"], "0-1-12", "2/gap", id="the first"),
        pytest.param(["[] 0-1-11", "[0-1-11]"], "0-1-12", "2/gap", id="the last"),
        pytest.param(["[] 0-1-11", "[0-1-11] 0-1-13"], "0-1-13", "2/gap", id="the last, and it has continued"),
        pytest.param(["[] 0-1-11 0-3-12", "[0-1-11,0-3-12] 0-1-13"], "0-1-13", "", id="complete"),
        pytest.param([None, "[0-1-12] 0-1-13"], "0-1-13", "2-unchecked", id="purged"),
        pytest.param([None, None], "0-1-13", "2-unchecked", id="no privilege"),
        pytest.param(["[] 0-2-1", "[0-2-1]"], "0-1-900", "", id="provisioned"),
        pytest.param(["[] 0-2-1", "[0-2-1] 0-1-901"], "0-1-901", "", id="provisioned, and it has continued"),
        pytest.param(["[] 0-2-1 0-2-901 0-1-901", "[0-2-901,0-1-901]"], "0-1-901", "", id="it has written first"),
    ],
)
def test_unknown_replica_is_searched_from_its_previous_file(
    files: list[str | None], applied: str, expected: str
) -> None:
    log, gaps = Log(*files), LogGaps()
    gaps.begin_after_restart(Instance(OLD.key), new := restarted(OLD, log, applied))
    assert search(gaps, log, new) == expected


@pytest.mark.parametrize(
    ("sizes", "expected"),
    [
        pytest.param([900, 400, 400, 400], "2/gap", id="a crash loop"),
        pytest.param([1 << 30, 400, MIN_SEARCHED_BYTES - 401, 400], "2/gap", id="a full file before short ones"),
        pytest.param([900, 400, 400, 1 << 30], "2/gap", id="the present file does not count"),
        pytest.param([900, 400, MIN_SEARCHED_BYTES - 400, 400], "2-unchecked", id="the gap is too old"),
        pytest.param([], "2-unchecked", id="the files cannot be listed"),
    ],
)
def test_search_of_an_unknown_replica_begins_before_short_files(sizes: list[int], expected: str) -> None:
    log, gaps = Log("[] 0-1-11 0-1-13", "[0-1-13]", "[0-1-13] 0-1-14", "[0-1-14]"), LogGaps()
    gaps.begin_after_restart(Instance(OLD.key), new := restarted(OLD, log, "0-1-14"))
    assert gaps.needs_log_sizes
    gaps.record_log_sizes(
        [{"Log_name": f"binlog.{number:06d}", "File_size": size} for number, size in enumerate(sizes, 2)]
    )
    assert search(gaps, log, new) == expected


@pytest.mark.parametrize(("logged", "expected"), [("0-1-11 0-1-13", "2/gap"), ("0-1-12 0-1-13", "2-unchecked")])
def test_replica_at_the_address_of_another_server_is_unknown(logged: str, expected: str) -> None:
    other = replace(OLD, server_id=3, binlog_position=BinlogPosition("binlog.000007", 5))
    log, gaps = Log(f"[0-1-11] {logged}", "[0-1-13]"), probed(other, other)
    gaps.begin_after_restart(Instance(OLD.key), new := restarted(OLD, log, "0-1-13"))
    assert search(gaps, log, new) == expected


@pytest.mark.parametrize(
    "facts",
    [
        {"uptime": timedelta(days=1)},
        {"binlog_position": BinlogPosition("binlog.000001", 5)},
        {"log_replica_updates": False},
        {"channels": (FILTERED,)},
        {"mariadb_gtid_state": None},
    ],
    ids=["no recent start", "no previous file", "no logged transactions", "filtered", "MySQL"],
)
def test_unknown_replica_is_not_searched_needlessly(facts: dict[str, Any]) -> None:
    gaps = LogGaps()
    gaps.begin_after_restart(Instance(OLD.key), replace(OLD, **facts))
    assert not gaps.is_searching


@pytest.mark.parametrize(
    ("facts", "expected"),
    [({"server_id": 3}, ""), ({"server_uuid": "other"}, "2/gap")],
    ids=["another server", "an identity from another endpoint"],
)
def test_stored_reading_is_matched_by_the_server_id(facts: dict[str, Any], expected: str) -> None:
    log, gaps = Log("[] 0-1-12", "[0-1-12]"), LogGaps(replace(OLD, **facts))
    gaps.begin_after_restart(Instance(OLD.key), new := restarted(OLD, log, "0-1-12"))
    assert search(gaps, log, new) == expected


@pytest.mark.parametrize(
    ("logged", "state", "applied"),
    [
        pytest.param("0-2-11 0-1-12 0-2-13", "0-1-12,0-2-13", "0-2-13", id="co-primaries take turns"),
        pytest.param("0-2-11 0-2-12 0-2-13 0-1-12", "0-1-12,0-2-13", "0-1-12", id="co-primaries write at once"),
        pytest.param("2-2-1 0-1-11 2-2-2", "0-1-11,2-2-2", "0-1-11", id="it writes in its own domain"),
        pytest.param("0-2-11 0-2-12 0-1-13", "0-1-13,0-2-12", "0-1-13", id="it was the primary, and has rejoined"),
    ],
)
@pytest.mark.parametrize("probe_count", [0, 2])
def test_own_writes_are_no_gap(logged: str, state: str, applied: str, probe_count: int) -> None:
    assert not has_gap([f"[] {logged}", f"[{state}]"], applied, probe_count, read_only=False)


@pytest.mark.parametrize(
    ("channel", "logged", "expected"),
    [(OTHER_CHANNEL, "7-9-51", False), (OTHER_CHANNEL, "", True), (FILTERED, "", False)],
    ids=["complete", "skipped", "filtered"],
)
def test_each_channel_is_followed_in_its_domain(channel: ReplicationChannel, logged: str, expected: bool) -> None:
    files = [f"[] 0-1-11 {logged}", f"[0-1-11,{logged or '7-9-50'}] 0-1-12"]
    state = MariadbGtidState("0-1-10,7-9-50", "0-1-10,7-9-50")
    assert has_gap(files, "0-1-12,7-9-51", channels=(CHANNEL, channel), mariadb_gtid_state=state) is expected


def test_co_primaries_that_write_at_once_are_no_gap_beside_another_channel() -> None:
    files = ["[] 0-2-11 0-2-12 0-2-13 0-1-12 7-9-50", "[0-1-12,0-2-13,7-9-50]"]
    assert not has_gap(files, "0-1-12,7-9-50", channels=(CHANNEL, OTHER_CHANNEL))


@pytest.mark.parametrize(("logged", "expected"), [("0-1-11 0-1-13", True), ("0-1-11 0-1-12 0-1-13", False)])
def test_whole_file_is_listed_after_only_one_probe(logged: str, expected: bool) -> None:
    assert has_gap([f"[] 0-1-7 0-1-10 {logged}", "[0-1-13]"], "0-1-13", probe_count=1) is expected


@pytest.mark.parametrize(
    ("logged", "applied", "channel", "expected"),
    [
        pytest.param("0-1-11 0-1-13", "0-1-13", OTHER_CHANNEL, True, id="a skip in the lower sequence"),
        pytest.param("0-1-11 0-9-52", "0-9-52", OTHER_CHANNEL, True, id="a skip in the higher sequence"),
        pytest.param("0-9-51 0-1-11", "0-1-12", OTHER_CHANNEL, True, id="a skip at the end"),
        pytest.param("0-1-11 0-9-51 0-1-12", "0-1-12", OTHER_CHANNEL, False, id="complete"),
        pytest.param("0-3-11 0-9-51 0-3-12 0-1-13", "0-1-13", OTHER_CHANNEL, False, id="a switchover and back"),
        pytest.param("0-1-11 0-9-55", "0-9-57", FILTERED, False, id="filtered"),
        pytest.param("0-9-55 0-1-12", "0-1-12", FILTERED, True, id="a skip beside a filter"),
    ],
)
@pytest.mark.parametrize("probe_count", [0, 2])
def test_gap_is_found_if_two_channels_share_a_domain(
    logged: str, applied: str, channel: ReplicationChannel, expected: bool, probe_count: int
) -> None:
    files = [f"[] {logged}", f"[0-1-10,0-9-50,{logged.replace(' ', ',')}]"]
    state = MariadbGtidState("0-9-50", "0-1-10,0-9-50")
    assert has_gap(files, applied, probe_count, channels=(CHANNEL, channel), mariadb_gtid_state=state) is expected


def test_log_is_listed_from_the_probe_before_the_last() -> None:
    log = Log("[] 0-1-11 0-1-12", "[0-1-12]")
    last, new = replace(OLD, binlog_position=BinlogPosition("binlog.000002", 6)), restarted(OLD, log, "0-1-12")
    gaps = probed(OLD, last)
    gaps.begin_after_restart(last, new)
    assert search(gaps, log, new) == ""


@pytest.mark.parametrize("is_finished", [False, True])
def test_second_restart_after_one_probe_is_searched_too(is_finished: bool) -> None:
    log = Log("[] 0-1-11", "[0-1-11] 0-1-13", "[0-1-13]")
    gaps, first = probed(OLD, OLD), restarted(OLD, Log("", ""), "0-1-11")
    gaps.begin_after_restart(OLD, first)
    first = gaps.with_skip_trace(first)
    assert first.skip_trace == "2-searching"
    assert not (is_finished and search(gaps, log, first))
    first = replace(first, skip_trace="")
    gaps.begin_after_restart(first, second := restarted(first, log, "0-1-13"))
    assert search(gaps, log, second) == "3/gap"


@pytest.mark.parametrize(("stored", "expected"), [(None, "2/gap"), (OLD, "2-unchecked")])
def test_search_that_finds_no_end_counts_as_a_gap_after_a_probe(stored: Instance | None, expected: str) -> None:
    gaps, new = LogGaps(stored) if stored else probed(OLD, OLD), restarted(OLD, Log("", ""), "0-1-11")
    gaps.begin_after_restart(OLD, new)
    for _ in range(MAX_PIECES):
        piece = gaps.choose_piece(new)
        assert piece is not None
        gaps.record_piece([{"Event_type": "Write_rows_v1", "Pos": 9}] * piece.event_count)
    assert (gaps.is_searching, gaps.with_skip_trace(new).skip_trace) == (False, expected)


def test_reset_of_the_log_ends_the_search() -> None:
    gaps, new = probed(OLD, OLD), restarted(OLD, Log("", ""), "0-1-11")
    gaps.begin_after_restart(OLD, new)
    assert search(gaps, Log(), replace(new, binlog_position=BinlogPosition("binlog.000001", 4))) == "2-unchecked"


def test_trace_stays_until_the_next_restart() -> None:
    log = Log("[] 0-1-12", "[0-1-12]")
    gaps, new = probed(OLD, OLD), restarted(OLD, log, "0-1-12")
    gaps.begin_after_restart(OLD, new)
    search(gaps, log, new)
    readings = new, replace(new, skip_trace="2/1"), replace(new, process=3)
    assert [gaps.with_skip_trace(reading).skip_trace for reading in readings] == ["2/gap", "2/1", ""]
