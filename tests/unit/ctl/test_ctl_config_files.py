"""Settings that name files, and files that would be skipped or are missing."""

import json
from pathlib import Path

import pytest

from services.ctl.__main__ import run
from services.ctl.configuration import mistakes
from services.ctl.node_files import NodeFiles
from services.recovery.clients.node_files import hook_problems
from services.recovery.settings import RecoverySettings
from services.shared.runtime.config.configuration import read_settings


@pytest.fixture
def file(tmp_path, monkeypatch):
    (file := tmp_path / "etc/primacy.toml").with_name("primacy.d").mkdir(parents=True)
    monkeypatch.setenv("HOME", str(tmp_path / "home"))
    monkeypatch.setenv("PRIMACY_CONFIG", str(file))
    return file


def test_tilde_is_the_home_directory(file, tmp_path):
    file.write_text('data_dir = "~/primacy"\nmysql.tls_ca_file = "~/ca.pem"')
    settings = read_settings(RecoverySettings, {"PRIMACY_CONFIG": str(file)})
    assert settings.data_dir == NodeFiles.of(None).data_dir == tmp_path / "home/primacy"
    assert settings.mysql_tls_ca_file == tmp_path / "home/ca.pem"
    assert read_settings(RecoverySettings, {"PRIMACY_ALL_DATA_DIR": "~"}).data_dir == tmp_path / "home"


@pytest.mark.parametrize(
    ("path", "problem"), [("~/primacy", "write ./~/primacy"), ("~no-such-user/x", "without a home")]
)
def test_tilde_never_leaves_stored_data_behind_or_makes_a_folder(file, path, problem):
    (file.parent / "~/primacy").mkdir(parents=True)
    file.write_text(f'data_dir = "{path}"')
    (mistake,) = mistakes({"PRIMACY_CONFIG": str(file)})
    assert problem in mistake.problem


def test_drop_in_with_another_suffix_is_a_mistake(file):
    file.touch()
    misnamed = {"10-safe.conf", "20.TOML", "30.toml.txt", "40.yaml"}
    for name in (*misnamed, "50.toml", "50.toml.dpkg-old", "50.toml~", ".60.conf", "README.md", "ca.pem"):
        (file.with_name("primacy.d") / name).touch()
    assert {Path(mistake.place).name for mistake in mistakes({"PRIMACY_CONFIG": str(file)})} == misnamed


@pytest.mark.parametrize(
    ("command", "missing"),
    [
        ("/opt/gone.sh {failedHost}", "/opt/gone.sh"),
        ("echo 'failed; /x {failedHost}' >> /tmp/log 2>&1; LEVEL=1 '/opt/gone.sh'", "/opt/gone.sh"),
        ("sh /opt/gone.sh", "/opt/gone.sh"),
        ("echo {failedHost} | no-such-mailer ops &", "no-such-mailer"),
        ("echo {failedHost} | cat >> /opt/gone.log", ""),
        ("[ -x /opt/gone.sh ] && /opt/gone.sh", ""),
        ("/opt/gone.sh || true", ""),
        ("cd /opt && ./gone.sh", ""),
        ("$HOME/gone.sh", ""),
    ],
)
def test_missing_script_of_an_imported_hook_is_reported(file, capsys, command, missing):
    (source := file.with_name("orchestrator.json")).write_text(json.dumps({"PreFailoverProcesses": [command]}))
    for words in (["import", str(source)], ["check"]):
        run(["node", "config", *words])
        assert (f"{missing} is missing or not executable" in capsys.readouterr().out) == bool(missing)
    problems = hook_problems("node1", read_settings(RecoverySettings, {"PRIMACY_CONFIG": str(file)}).hooks)
    assert [problem.evidence.partition(",")[0] for problem in problems] == ([missing] if missing else [])
