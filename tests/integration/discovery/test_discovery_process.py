"""Starting and stopping, without any server."""

import socket
from pathlib import Path

import pytest

from tests.support.standalone import StandaloneService


@pytest.mark.parametrize(
    ("settings", "code", "says"),
    [
        pytest.param({"POLL": "5"}, 78, "PRIMACY_DISCOVERY_POLL", id="duration_without_unit"),
        pytest.param({"POLL": "0s"}, 78, "POLL: must be longer", id="no_pause"),
        pytest.param({"SEEDS": '["db1:port"]'}, 78, "PRIMACY_DISCOVERY_SEEDS", id="bad_seed"),
        pytest.param({"SEED": '["a:1"]'}, 78, "did you mean PRIMACY_DISCOVERY_SEEDS?", id="misspelt"),
        pytest.param({"LOG_LEVEL": "LOUD"}, 78, "LOUD", id="no_such_level"),
        pytest.param({"MYSQL_PASSWORD_FILE": "/no/such/file"}, 78, "/no/such/file", id="no_password_file"),
        pytest.param({"STORE_URL": "sqlite:////no/such/dir/x.db"}, 74, "/no/such/dir/x.db", id="no_store"),
        pytest.param({"LISTEN": "0.0.0.0:0"}, 78, "allow_plaintext", id="plain_text_off_loopback"),
    ],
)
async def test_mistake_is_told_in_one_line(tmp_path: Path, settings: dict[str, str], code: int, says: str) -> None:
    discovery = StandaloneService("discovery", tmp_path, **settings)
    assert await discovery.ended() == code
    (error,) = discovery.errors
    assert says in error


async def test_taken_port_of_metrics_is_not_blamed_on_the_api(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        address = f"127.0.0.1:{taken.getsockname()[1]}"
        discovery = StandaloneService("discovery", tmp_path, METRICS_LISTEN=address)
        assert await discovery.ended() == 78
    assert discovery.errors[-1].startswith(f"discovery: cannot serve metrics on {address}")


async def test_taken_port_is_told_in_one_line(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as taken:
        discovery = StandaloneService("discovery", tmp_path, LISTEN=f"127.0.0.1:{taken.getsockname()[1]}")
        assert await discovery.ended() == 78
    assert "cannot listen on" in discovery.errors[-1]
    assert "Traceback" not in discovery.output
