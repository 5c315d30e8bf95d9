"""Files that no server of the tests produces: damaged, truncated or encrypted ones, as MariaDB 11.8 writes them."""

import math
import struct
from collections.abc import Sequence
from pathlib import Path

import pytest

from services.agent.binary_log import History, Tail, find_tail, with_checksum
from services.agent.errors import Refused
from services.shared.mysql.binlog import HEADER, MAGIC, Gtid, Kind
from services.shared.topology.gtid import MysqlGtidSet

ROWS = b"rows" * 10


def log_file(path: Path, numbers: Sequence[int], second: Kind = Kind.GTID_LIST) -> Path:
    events = [(Kind.FORMAT_DESCRIPTION, bytes(60) + b"\x01"), (second, struct.pack("<IIIQ", 1, 0, 1, numbers[0] - 1))]
    for number in numbers:
        events += [
            (Kind.MARIADB_GTID, struct.pack("<QIB", number, 0, 0)),
            (Kind.WRITE_ROWS_V1, ROWS),
            (Kind.XID, bytes(8)),
        ]
    content = MAGIC
    for kind, body in events:
        size = HEADER.size + len(body) + 4
        end = 0 if kind is Kind.WRITE_ROWS_V1 else len(content) + size
        content += with_checksum(HEADER.pack(0, kind, 1, size, end, 0) + body)
    path.write_bytes(content)
    return path


def tail_of(*files: Path, has: str = "0-1-101") -> Tail:
    return find_tail(files, has, "", 0, math.inf)


def test_every_cut_of_the_last_transaction_is_a_torn_end(tmp_path: Path) -> None:
    shorter = log_file(tmp_path / "log.1", range(101, 103)).stat().st_size
    content = log_file(tmp_path / "log.1", range(101, 104)).read_bytes()
    for length in range(shorter, len(content)):
        (tmp_path / "log.1").write_bytes(content[:length])
        tail = tail_of(tmp_path / "log.1")
        assert (tail.gtid_set, tail.doubt) == ("0-1-102-102", "")


def test_a_wrong_size_is_not_taken_for_a_torn_end(tmp_path: Path) -> None:
    file = log_file(tmp_path / "log.1", range(101, 104))
    content = bytearray(file.read_bytes())
    content[content.rindex(ROWS) - 8] = 1
    file.write_bytes(content)
    tail = tail_of(file)
    assert tail.gtid_set == "0-1-102-102"
    assert "is damaged" in tail.doubt


def test_nothing_after_a_truncated_file_is_served(tmp_path: Path) -> None:
    tail = tail_of(log_file(tmp_path / "log.1", range(101, 103)), log_file(tmp_path / "log.2", range(106, 108)))
    assert tail.gtid_set == "0-1-102-102"
    assert "lacks transactions" in tail.doubt


def test_a_replay_right_after_the_position_of_the_replica_is_a_doubt(tmp_path: Path) -> None:
    position = log_file(tmp_path / "log.1", [101, 102]).stat().st_size
    tail = find_tail([log_file(tmp_path / "log.1", [101, 102, 7])], "0-1-102", "log.1", position, math.inf)
    assert "ends with 0-1-7, below the position of the replica" in tail.why_behind("0-1-102")
    assert not tail.why_behind("0-1-7,1-1-500")


def test_a_file_that_ends_in_a_replay_is_read_although_the_replica_seems_to_have_it(tmp_path: Path) -> None:
    position = log_file(tmp_path / "log.1", [101]).stat().st_size
    files = [log_file(tmp_path / "log.1", [101, 102, 7]), log_file(tmp_path / "log.2", [8])]
    tail = find_tail(files, "0-1-101", "log.1", position, math.inf)
    assert tail.gtid_set == "0-1-102-102"
    assert "0-1-7 in" in tail.doubt


def test_purged_transactions_and_encryption_are_refused(tmp_path: Path) -> None:
    with pytest.raises(Refused, match="older than"):
        tail_of(log_file(tmp_path / "log.1", range(103, 105)))
    with pytest.raises(Refused, match="is encrypted"):
        tail_of(log_file(tmp_path / "log.1", range(101, 105), Kind.START_ENCRYPTION))


@pytest.mark.parametrize(
    ("seen", "doubt"),
    [pytest.param("0-1-102", "", id="older"), pytest.param("0-1-104", "ends before the last", id="newer")],
)
def test_a_log_must_reach_the_last_reading_of_its_server(tmp_path: Path, seen: str, doubt: str) -> None:
    tail = find_tail([log_file(tmp_path / "log.1", range(101, 104))], "0-1-101", "", 0, math.inf, History(1, "", seen))
    assert tail.gtid_set == "0-1-102-103"
    assert doubt in tail.doubt
    assert bool(doubt) is bool(tail.doubt)


def test_transactions_of_other_servers_must_follow_known_ones() -> None:
    own, upstream, stranger = (f"{digit * 8}-0000-0000-0000-000000000000" for digit in "123")
    history, known = History(1, own, ""), [MysqlGtidSet.parse(f"{upstream}:1-5")]
    assert history.is_continued_by(Gtid(f"{own}:tag:", 1), known)
    assert history.is_continued_by(Gtid(f"{upstream}:", 6), known)
    assert not history.is_continued_by(Gtid(f"{upstream}:", 7), known)
    assert not history.is_continued_by(Gtid(f"{stranger}:", 1), known)
