"""Rows as a server sends them."""

from collections.abc import Sequence

from services.shared.mysql.results import Column, LazyRows, Row


def wire_rows(rows: Sequence[Row]) -> LazyRows:
    """Return rows with the same columns as a result of the text protocol; a cell has less than 64 KiB."""
    columns = tuple(Column(name, isinstance(value, int)) for row in rows[:1] for name, value in row.items())
    payloads = [b"".join(map(_cell, row.values())) for row in rows]
    return LazyRows(columns, b"".join(len(payload).to_bytes(4, "little") + payload for payload in payloads), len(rows))


def _cell(value: object) -> bytes:
    if value is None:
        return b"\xfb"
    text = str(value).encode()
    return (bytes([len(text)]) if len(text) < 0xFB else b"\xfc" + len(text).to_bytes(2, "little")) + text
