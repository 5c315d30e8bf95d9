"""A node, or the agent itself, may be hostile: only the fixed list of options reaches the server's file."""

import json
import os
from pathlib import Path

import pytest

from services.agent.errors import Refused
from services.agent.install_options import install, remove
from services.agent.option_file import OptionFile
from services.agent.settings import AgentSettings, ServerSettings, TlsFiles

_HOSTILE = [
    ("plugin_load", "evil.so"),
    ("plugin-load-add", "evil.so"),
    ("init_file", "/var/lib/primacy-agent/evil.sql"),
    ("malloc_lib", "/var/lib/primacy-agent/evil.so"),
    ("user", "root"),
    ("skip_grant_tables", "ON"),
    ("bind_address", "*"),
    ("!include /etc/passwd", ""),
    ("", ""),
    ("loose-read_only", "ON"),
    ("READ_ONLY", "ON"),
    ("read_only\nplugin_load", "ON"),
    ("read_only", "OFF"),
    ("read_only", "ON\n"),
    ("read_only", "ON\nplugin_load = evil.so"),
    ("read_only", "ON\0"),
    ("log_bin", "/etc/cron.d/evil"),
    ("log_bin", "../binlog"),
    ("rpl_semi_sync_master_enabled", "ON"),
    ("sync_binlog", "0"),
    ("max_connections", "1"),
    ("max_connections", "100\n"),
    ("max_connections", "100\r[client]"),
    ("max_connections", " 100"),
    ("max_connections", "1_000"),
    ("max_connections", "-100"),
    ("max_connections", "\u0661\u0660\u0660"),
    ("max_connections", "9" * 5000),
]


def option_file(directory: Path, program: str = "/bin/true") -> OptionFile:
    user = Path(directory).owner()
    server = ServerSettings(3306, user, program, allow_option_file=True, option_file=str(directory / "zz.cnf"))
    return OptionFile(server, AgentSettings(("node",), (server,), TlsFiles("", "", ""), str(directory)))


@pytest.mark.parametrize(("name", "value"), _HOSTILE, ids=lambda text: ascii(text[:24]))
def test_hostile_option_is_refused_by_the_agent_and_again_by_root(tmp_path: Path, name: str, value: str) -> None:
    file, options = option_file(tmp_path), {"sync_binlog": "1", name: value}

    with pytest.raises(Refused, match="may not have"):
        file.request(options, "")
    assert not list(tmp_path.iterdir())

    (tmp_path / "options-3306.json").write_text(json.dumps({"options": options}))
    with pytest.raises(Refused, match="may not have"):
        install(file)
    assert not file.path.exists()


@pytest.mark.parametrize("kind", ["link", "pipe", "garbage", "nested"])
def test_root_reads_only_a_regular_request_and_never_quotes_it(tmp_path: Path, kind: str) -> None:
    file, request = option_file(tmp_path), tmp_path / "options-3306.json"
    match kind:
        case "link":
            (tmp_path / "other").write_text('{"options": {"secret": ""}}')
            request.symlink_to("other")
        case "pipe":
            os.mkfifo(request)
        case _:
            request.write_bytes(b"secret\xff" if kind == "garbage" else b'{"secret":' + b"[" * 8000)

    with pytest.raises((Refused, OSError)) as refusal:
        install(file)
    assert "secret" not in str(refusal.value)


def test_file_of_an_administrator_is_neither_replaced_nor_deleted(tmp_path: Path) -> None:
    file = option_file(tmp_path)
    file.path.write_text("[mysqld]\nport = 3307\n")
    file.request({"read_only": "ON"}, "")

    for change in (install, remove):
        with pytest.raises(Refused, match="primacy has not written"):
            change(file)
    assert file.path.read_text() == "[mysqld]\nport = 3307\n"


def test_installed_options_stay_if_the_agent_has_lost_its_state(tmp_path: Path) -> None:
    file = option_file(tmp_path)
    file.request({"log_bin": "binlog"}, "")
    install(file)
    (tmp_path / "options-3306.json").unlink()

    assert install(file) == ""
    assert file.installed() == file.requested().options == {"log_bin": "binlog"}


def test_removal_keeps_the_binary_log_and_drops_what_needs_primacy(tmp_path: Path) -> None:
    file = option_file(tmp_path)
    file.request({"log_bin": "binlog", "read_only": "ON", "rpl_semi_sync_master_timeout": "315360000000"}, "")
    install(file)

    remove(file)

    (kept,) = tmp_path.iterdir()
    assert kept.read_text().endswith("\n[mysqld]\nlog_bin = binlog\n")
