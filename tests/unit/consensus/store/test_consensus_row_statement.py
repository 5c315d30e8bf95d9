"""Many rows are written with few statements, each of them once."""

import sqlite3

import pytest

from services.consensus.store.statements import RowStatement


@pytest.mark.parametrize("count", [0, 1, 7, 8, 9, 63, 64, 65, 73, 200])
def test_every_row_is_written_once_and_in_order(count: int) -> None:
    connection = sqlite3.connect(":memory:", isolation_level=None)
    connection.execute("CREATE TABLE log (place INTEGER PRIMARY KEY AUTOINCREMENT, number INTEGER, data BLOB)")
    rows = [(number, bytes([number])) for number in range(count)]
    put = RowStatement("INSERT INTO log (number, data) VALUES (?, ?)", merged_by_driver=False)
    put.execute(connection.cursor(), rows)
    assert connection.execute("SELECT number, data FROM log ORDER BY place").fetchall() == rows
    connection.close()
