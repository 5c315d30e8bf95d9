"""Parses results in MySQL's text protocol, with almost no work for unchanged data. No I/O.

A probe sends the same few statements to every server again and again. Column descriptions are most of the response, and
are identical each time. So they are parsed once and then only compared as bytes (`Columns`, shared by all connections).
Rows are parsed only when they are accessed, and are compared as bytes. See "MySQL Source Code Documentation", "Text
Resultset"; PyMySQL negotiates the older form with EOF packets.
"""

from collections.abc import Callable, Container, Iterator, Mapping, Sequence
from dataclasses import dataclass
from typing import Any, Final, overload

Row = Mapping[str, Any]

_INTEGERS: Final = frozenset({1, 2, 3, 8, 9, 13})
"""Integer column types: TINYINT, SMALLINT, INT, BIGINT, MEDIUMINT, YEAR."""
_MORE_RESULTS: Final = 0x0008
_MAX_PACKET: Final = 0xFFFFFF
_OK, _END, _ERROR, _FILE_WANTED, _NULL = 0x00, 0xFE, 0xFF, 0xFB, 0xFB
MAX_ANSWER: Final = 32 << 20
"""Maximum size of one response in bytes. A server reports a GTID set five times, and such a set may have 4 MB.
Without a limit, one server that sends endlessly could use all memory."""
MAX_ROWS: Final = 20_000
"""Maximum number of rows of one result: parsing takes time per row, and a hostile server can send millions."""
MAX_COLUMNS: Final = 4096
"""Maximum number of columns of one result, as in MySQL: more than a million fit into the longest answer, and parsing
them takes ten seconds of CPU time."""
RECEIVE_SIZE: Final = 65536
"""Number of bytes received at a time."""
_PORTIONS: Final = 16
_DESCRIPTIONS_KEPT: Final = 64
"""Maximum number of cached column descriptions per statement: one for each server version and position among the
results."""
_MAX_DESCRIPTION: Final = 32 << 10
"""Maximum size of a cached description in bytes. The longest one, of the replication status, has 8 KB."""
_MAX_DESCRIBED: Final = 16 << 20
"""Maximum size of the cache in bytes: all servers share it, and a hostile one can send any description."""


class ResultsBroken(Exception):
    """The response is not a valid result of the MySQL protocol."""


class TooManyRows(ResultsBroken):
    """A result has more than `MAX_ROWS` rows.

    Attributes:
        completed: Results of the statements before it.
    """

    completed: Sequence[LazyRows] = ()


@dataclass
class StatementRefused(Exception):
    """The server refused a statement; `completed` has the results of those before it."""

    number: int
    text: str
    completed: list[LazyRows]


@dataclass(frozen=True, slots=True)
class Column:
    """A column of a result; `whole` = its values are integers."""

    name: str
    whole: bool


class Columns:
    """Cache of parsed column descriptions, for all connections and threads."""

    def __init__(self) -> None:
        self._known: dict[tuple[str, int], list[tuple[bytes, tuple[Column, ...]]]] = {}
        self._size = 0  # Bytes that were kept since it was empty.

    def known(self, statement: str, number: int) -> Sequence[tuple[bytes, tuple[Column, ...]]]:
        """Return the known descriptions for a statement's result, as bytes and as columns.

        Args:
            number: Sequence number of the first packet of the description; the packets contain their numbers.
        """
        return self._known.get((statement, number), ())

    def note(self, statement: str, number: int, described: bytes, columns: tuple[Column, ...]) -> None:
        """Cache a description; if the statement has many, it replaces the oldest one."""
        descriptions = self._known.get((statement, number), [])
        if len(described) > _MAX_DESCRIPTION or any(described == one for one, _ in descriptions):
            return
        self._size += len(described)
        if self._size > _MAX_DESCRIBED:
            self._known, self._size = {}, len(described)
        self._known[statement, number] = [*descriptions[1 - _DESCRIPTIONS_KEPT :], (described, columns)]


class LazyRows(Sequence[Row]):
    """Rows of one result, parsed when they are accessed.

    Attributes:
        raw: The packets of the rows and the one after them, unparsed: with the same columns, equal bytes are equal
            rows.
        more: Another result follows.
    """

    __slots__ = ("_count", "_rows", "columns", "more", "raw")

    def __init__(
        self, columns: tuple[Column, ...] = (), raw: bytes = b"", count: int = 0, *, more: bool = False
    ) -> None:  # fmt: skip
        self.columns = columns
        self.raw = raw
        self.more = more
        self._count = count
        self._rows: list[Row] | None = None

    def _parsed_rows(self) -> list[Row]:
        if self._rows is None:
            packets = _Packets(bytes, self.raw)
            self._rows = [_row(self.columns, packets.next()) for _ in range(self._count)]
        return self._rows

    def split(self, names: Container[str]) -> tuple[bytes, dict[str, bytes]]:
        """Return the rows as bytes without some columns, and the cells of these in the last row; NULL is empty.

        Raises:
            ResultsBroken, IndexError: A row is truncated.
        """
        raw, at = self.raw, 0
        rest, cells = [], {}
        for _ in range(self._count):
            start = at = at + 4  # The head of a packet has its length and its number.
            for column in self.columns:
                if column.name in names:
                    rest.append(raw[start:at])
                    if raw[at] < _NULL:
                        start = at + 1 + raw[at]
                        cells[column.name] = raw[at + 1 : start]
                    else:
                        cell, start = _text(raw, at)
                        cells[column.name] = cell or b""
                    at = start
                elif raw[at] < _NULL:
                    at += 1 + raw[at]
                else:
                    _, at = _text(raw, at)
            rest.append(raw[start:at])
        return b"".join(rest), cells

    @overload
    def __getitem__(self, index: int) -> Row: ...
    @overload
    def __getitem__(self, index: slice) -> Sequence[Row]: ...
    def __getitem__(self, index: int | slice) -> Row | Sequence[Row]:
        return self._parsed_rows()[index]

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Row]:
        return iter(self._parsed_rows())


def sparing(receive: Callable[[int], bytes]) -> Callable[[], bytes]:
    """Return a function that receives a limited amount of data: a non-blocking caller is not kept busy."""
    portions = iter(range(_PORTIONS))

    def some() -> bytes:
        if next(portions, None) is None:
            raise BlockingIOError
        return receive(RECEIVE_SIZE)

    return some


class _Packets:
    """The packets of a response: all data received so far, and the position of the next packet."""

    def __init__(self, receive: Callable[[], bytes], received: bytes) -> None:
        self._receive = receive
        self.buffer = received
        self.at = 0

    def next(self) -> bytes:
        """Return the content of the next packet; a long one is joined from its parts."""
        buffer, start = self.buffer, self.at + 4
        length = int.from_bytes(buffer[self.at : start], "little") & _MAX_PACKET
        if 0 < length < _MAX_PACKET and start + length <= len(buffer):  # Nearly always: a probe reads a dozen.
            self.at = start + length
            return buffer[start : self.at]
        return self._next_in_parts()

    def _next_in_parts(self) -> bytes:
        whole = b""
        while True:
            self.need(4)
            length = int.from_bytes(self.buffer[self.at : self.at + 3], "little")
            self.need(4 + length)
            part = self.buffer[self.at + 4 : self.at + 4 + length]
            self.at += 4 + length
            whole = whole + part if whole else part
            if length < _MAX_PACKET:
                break
        if not whole:
            raise ResultsBroken("an empty packet")
        return whole

    def need(self, count: int) -> None:
        """Wait until this many bytes after the current position have arrived."""
        missing = self.at + count - len(self.buffer)
        if missing <= 0:
            return
        if self.at + count > MAX_ANSWER:
            raise ResultsBroken(f"the response exceeds {MAX_ANSWER >> 20} MiB")
        parts = [self.buffer]
        try:
            while missing > 0:
                part = self._receive()
                if not part:
                    raise ConnectionResetError("the connection ended in the middle of a result")
                parts.append(part)
                missing -= len(part)
        finally:
            self.buffer = b"".join(parts)


class ResultReader:
    """Parses the results of one round trip."""

    def __init__(self, receive: Callable[[], bytes], columns: Columns, received: bytes = b"") -> None:
        """Create a reader; `receive` returns the next data of the server, empty = the connection ended."""
        self._columns = columns
        self._packets = _Packets(receive, received)

    @property
    def received(self) -> bytes:
        """All data received so far, for a reader that starts again."""
        return self._packets.buffer

    def read(self, statements: Sequence[str], before: Sequence[LazyRows | None] = ()) -> list[LazyRows]:
        """Return the rows of each statement; empty for a statement without a result.

        Args:
            before: Their previous results, if any: an unchanged result is returned as the same object.

        Raises:
            StatementRefused: The server refused a statement; later statements did not run.
            TooManyRows: A result is too long.
            ResultsBroken: The response is invalid, or the number of results differs from that of the statements.
            ConnectionError: The connection ended.
        """
        results: list[LazyRows] = []
        more = True
        while more:
            if len(results) == len(statements):
                raise ResultsBroken(f"{len(statements)} statements returned more results: pass one statement at a time")
            place = len(results)
            try:
                rows = self._result(statements[place], results, before[place] if place < len(before) else None)
            except TooManyRows as error:
                error.completed = results
                raise
            results.append(rows)
            more = rows.more
        if len(results) != len(statements):
            raise ResultsBroken(f"{len(statements)} statements returned {len(results)} results")
        return results

    def _result(self, statement: str, completed: list[LazyRows], before: LazyRows | None) -> LazyRows:
        packets = self._packets
        packets.need(4)
        number, start = packets.buffer[packets.at + 3], packets.at
        for described, known in self._columns.known(statement, number):
            if packets.buffer.startswith(described, start):
                packets.at += len(described)
                return self._rows(known, completed, before)
        head = packets.next()
        if head[:1] == b"\xff":
            raise _refusal(head, completed)
        if head[0] == _OK:
            return LazyRows(more=_more_after_ok(head))
        if head[0] == _FILE_WANTED:
            raise ResultsBroken("the server requests a local file")
        count, _ = _length(head, 0)
        if count > MAX_COLUMNS:
            raise ResultsBroken(f"a result of {count} columns")
        columns = tuple(_column(packets.next()) for _ in range(count))
        if packets.next()[:1] != b"\xfe":
            raise ResultsBroken("the column descriptions do not end")
        self._columns.note(statement, number, packets.buffer[start : packets.at], columns)
        return self._rows(columns, completed, before)

    def _rows(self, columns: tuple[Column, ...], completed: list[LazyRows], before: LazyRows | None) -> LazyRows:
        packets = self._packets
        start, count = packets.at, 0
        if before is not None and before.columns == columns and packets.buffer.startswith(before.raw, start):
            packets.at += len(before.raw)
            return before
        while True:
            packet = packets.next()
            if packet[0] == _END and len(packet) < 9:
                more = bool(int.from_bytes(packet[3:5], "little") & _MORE_RESULTS)
                return LazyRows(columns, packets.buffer[start : packets.at], count, more=more)
            if packet[0] == _ERROR:
                raise _refusal(packet, completed)
            count += 1
            if count > MAX_ROWS:
                raise TooManyRows(f"a result of more than {MAX_ROWS} rows")


def _refusal(packet: bytes, completed: list[LazyRows]) -> StatementRefused:
    text = packet[9:] if packet[3:4] == b"#" else packet[3:]
    return StatementRefused(int.from_bytes(packet[1:3], "little"), text.decode(errors="replace"), completed)


def _more_after_ok(packet: bytes) -> bool:
    _, at = _length(packet, 1)
    _, at = _length(packet, at)
    return bool(int.from_bytes(packet[at : at + 2], "little") & _MORE_RESULTS)


def _column(packet: bytes) -> Column:
    at = 0
    texts = []
    for _ in range(6):  # Catalog, schema, table, original table, name, original name.
        text, at = _text(packet, at)
        texts.append(text)
    # Length of the fixed part (1), character set (2), column length (4), type.
    if len(packet) < at + 8:
        raise ResultsBroken("a column description is truncated")
    return Column((texts[4] or b"").decode(errors="replace"), packet[at + 7] in _INTEGERS)


def _row(columns: tuple[Column, ...], packet: bytes) -> Row:
    values: dict[str, Any] = {}
    at, end = 0, len(packet)
    for column in columns:
        # Most values are short or empty: reading them here saves two calls.
        length = packet[at] if at < end else _END
        if length == 0 and not column.whole:
            values[column.name] = ""
            at += 1
            continue
        if length < _NULL:
            value: bytes | None = packet[at + 1 : at + 1 + length]
            at += 1 + length
        elif at == end and column.name == "Slave_UUID":
            value = b""  # MySQL 5.7 omits this last cell of `SHOW SLAVE HOSTS` for a client that has sent no UUID.
        else:
            value, at = _text(packet, at)
        if value is None:
            values[column.name] = None
        else:
            values[column.name] = int(value) if column.whole else str(value, "utf-8", "replace")
    return values


def _text(packet: bytes, at: int) -> tuple[bytes | None, int]:
    if packet[at : at + 1] == b"\xfb":
        return None, at + 1
    length, at = _length(packet, at)
    if at + length > len(packet):
        raise ResultsBroken("a value is truncated")
    return packet[at : at + length], at + length


def _length(packet: bytes, at: int) -> tuple[int, int]:
    """Return a length-encoded integer, and the position after it."""
    first = packet[at] if at < len(packet) else _ERROR
    if first < _NULL:
        return first, at + 1
    size = {0xFC: 2, 0xFD: 3, 0xFE: 8}.get(first)
    if size is None or at + 1 + size > len(packet):
        raise ResultsBroken("a length is truncated")
    return int.from_bytes(packet[at + 1 : at + 1 + size], "little"), at + 1 + size
