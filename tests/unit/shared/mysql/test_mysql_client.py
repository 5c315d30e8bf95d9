"""What a hostile server gets to see of the password, and how much it may send."""

import socket
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import contextmanager, suppress
from copy import replace
from datetime import timedelta
from unittest.mock import patch

import pytest

from services.shared.mysql.connect import ConnectionSettings, MysqlConnection
from services.shared.mysql.errors import AccessDenied, InvalidResponse, ServerTimeout
from services.shared.mysql.results import MAX_ROWS, Columns
from services.shared.topology.key import InstanceKey
from tests.support.mysql_stand_in import mysql_stand_in, packet

PASSWORD = "se-cret-1234567890"
SETTINGS = ConnectionSettings("user", PASSWORD, connect_timeout=timedelta(seconds=2))
CAPABILITIES = 0x0001 | 0x0200 | 0x8000 | 0x0008_0000
NONCE = b"n" * 20
FULL_LOGIN = b"\x01\x04"
"""`caching_sha2_password`: the server does not know the password and wants all of it."""


def greeting(method: str) -> bytes:
    low, high = CAPABILITIES & 0xFFFF, CAPABILITIES >> 16
    head = b"\x0a8.4.2\0" + bytes(4) + NONCE[:8] + b"\0" + low.to_bytes(2, "little") + b"\x2d\x02\0"
    return head + high.to_bytes(2, "little") + b"\x15" + bytes(10) + NONCE[8:] + b"\0" + method.encode() + b"\0"


@contextmanager
def hostile_server(method: str, *answers: bytes) -> Iterator[tuple[InstanceKey, bytearray]]:
    """A server that names a method, then sends its answers one by one; yields all that it receives."""
    received = bytearray()
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve() -> None:
            client, _ = listener.accept()
            with client:
                number = 0
                for answer in (greeting(method), *answers):
                    client.sendall(len(answer).to_bytes(3, "little") + bytes([number]) + answer)
                    part = client.recv(65536)
                    if not part:
                        return
                    received.extend(part)
                    number = (part[3] + 1) % 256

        thread = threading.Thread(target=serve)
        thread.start()
        yield InstanceKey("127.0.0.1", listener.getsockname()[1]), received
        thread.join(10)


def switch_to(method: str) -> bytes:
    return b"\xfe" + method.encode() + b"\0" + NONCE + b"\0"


@pytest.mark.parametrize(
    ("method", "answers", "says"),
    [
        pytest.param("mysql_native_password", (switch_to("mysql_clear_password"),), "clear", id="clear-text"),
        pytest.param("mysql_native_password", (switch_to("dialog"),), "dialog", id="dialog"),
        pytest.param("sha256_password", (switch_to("sha256_password"),), "sha256", id="sha256"),
        pytest.param("caching_sha2_password", (FULL_LOGIN,), "is not verified", id="key-of-the-server"),
    ],
)
def test_server_that_asks_for_the_password_does_not_get_it(method: str, answers: tuple[bytes, ...], says: str) -> None:
    settings = ConnectionSettings("user", PASSWORD, verified_only=True)
    with hostile_server(method, *answers) as (key, received), pytest.raises(AccessDenied, match=says) as refused:
        MysqlConnection.connect(key, settings)
    assert PASSWORD.encode() not in received
    assert b"\x01\0\0\x03\x02" not in received, "it was asked for its key"
    assert PASSWORD not in str(refused.value)


def test_descriptions_of_a_hostile_server_fill_no_memory_and_displace_no_others_for_good() -> None:
    columns, asked = Columns(), ("SELECT 1", 1)
    columns.note(*asked, b"x" * (1 << 20), ())
    assert not columns.known(*asked)
    for number in range(200):
        columns.note(*asked, b"hostile" + bytes([number]), ())
    columns.note(*asked, b"honest", ())
    described = [each for each, _ in columns.known(*asked)]
    assert (len(described), described[-1]) == (64, b"honest")


def _rows(statement: str) -> list[dict[str, str | None]] | None:
    return [{"value": "x" * (9 << 20)}] * 4 if statement == "SELECT 1" else None


@pytest.mark.parametrize(
    "ask",
    [
        pytest.param(lambda connection: connection.query("SELECT 1"), id="query"),
        pytest.param(lambda connection: connection.read_each(Columns(), "SELECT 1"), id="probe"),
    ],
)
def test_answer_without_end_is_not_read_to_its_end(ask: Callable[[MysqlConnection], object]) -> None:
    with mysql_stand_in(_rows) as server:
        connection = MysqlConnection.connect(server.key, replace(SETTINGS, read_timeout=timedelta(seconds=30)))
        with pytest.raises(InvalidResponse, match="exceeds 32 MiB"):
            ask(connection)
        assert not connection.is_open


def test_rows_without_end_are_not_read_to_their_end() -> None:
    with mysql_stand_in(lambda asked: [{"value": "1"}] * 30_000 if asked == "SELECT 1" else None) as server:
        connection = MysqlConnection.connect(server.key, SETTINGS)
        with pytest.raises(InvalidResponse, match=f"more than {MAX_ROWS} rows"):
            connection.read_each(Columns(), "SELECT 1")


@pytest.mark.parametrize("probe", [False, True])
def test_columns_without_end_are_not_read_to_their_end(*, probe: bool) -> None:
    """A million of them fit into the longest answer, and would keep a processor busy for ten seconds."""
    count = packet(b"\xfd" + (100_000).to_bytes(3, "little"), 1)
    columns = count + b"".join(packet(b"\0" * 6 + b"\x0c" + bytes(12), number) for number in range(2, 5_000))
    with mysql_stand_in(lambda _: None) as server:
        connection = MysqlConnection.connect(server.key, SETTINGS)
        answered = patch("tests.support.mysql_stand_in.answered", lambda *_: columns)
        with answered, pytest.raises(InvalidResponse, match="columns"):
            connection.read_each(Columns(), "SELECT 1") if probe else connection.query("SELECT 1")


def test_answer_that_drips_ends_after_its_time() -> None:
    """Each byte comes within the time-out for a silence, and the last one never."""
    with socket.create_server(("127.0.0.1", 0)) as listener:

        def serve() -> None:
            client, _ = listener.accept()
            with client, suppress(OSError):
                client.sendall(b"\xff\xff\0\0\x0a")
                while True:
                    client.sendall(b"8")
                    time.sleep(0.05)

        thread = threading.Thread(target=serve)
        thread.start()
        settings = replace(SETTINGS, connect_timeout=timedelta(seconds=0.2), read_timeout=timedelta(seconds=0.2))
        with pytest.raises(ServerTimeout):
            MysqlConnection.connect(InstanceKey("127.0.0.1", listener.getsockname()[1]), settings)
        thread.join(10)
