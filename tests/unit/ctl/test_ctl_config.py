"""The file of a node: what the services read from it, and what `primacy node config` reports."""

import json
import re
import tomllib
from copy import replace
from pathlib import Path

import pytest

from services.consensus.settings import ConsensusSettings
from services.ctl.__main__ import run
from services.ctl.configuration import KINDS, SETTINGS
from services.ctl.failure import CtlError
from services.ctl.node_files import NodeFiles, NodeIdentity
from services.discovery.settings import DiscoverySettings
from services.recovery.settings import RecoverySettings
from services.shared.mysql.access import MysqlAccess
from services.shared.runtime.config.configuration import internal_names, read_settings, service_of, setting_keys
from services.shared.runtime.config.nodes import NodeAddress, Service
from services.shared.runtime.config.reloading import Reloading
from services.shared.runtime.config.sources import drop_in_files
from tests.unit.ctl.config_files import checked, written

ROOT = Path(__file__).parents[3]
NOT_SETTINGS = {"RECOVERY_UID", "RECOVERY_KIND", "ANALYSIS_LISTNE"}
"""Variables that hooks get, and misspelt ones in tests."""


def test_address_gives_listeners_and_endpoints(tmp_path: Path) -> None:
    environ = written(tmp_path, 'address = "10.1.0.1:15000"')
    recovery, consensus = read_settings(RecoverySettings, environ), read_settings(ConsensusSettings, environ)
    assert (recovery.listen, recovery.consensus_endpoint) == ("0.0.0.0:15002", "127.0.0.1:15003")
    assert (consensus.raft_listen, consensus.member.raft_endpoint) == ("0.0.0.0:15004", "10.1.0.1:15004")
    assert consensus.store_of(Service.CONSENSUS) == "sqlite:////var/lib/primacy/consensus.db"
    bound = read_settings(RecoverySettings, {**environ, "PRIMACY_ALL_BIND": "10.1.0.1"})
    assert (bound.listen, bound.consensus_endpoint) == ("10.1.0.1:15002", "10.1.0.1:15003")


def test_variables_override_the_file_and_one_service_overrides_all(tmp_path: Path) -> None:
    environ = written(tmp_path, 'discovery.log_level = "WARNING"\nlog_level = "ERROR"')
    assert read_settings(RecoverySettings, environ).log_level == "ERROR"
    assert read_settings(DiscoverySettings, environ).log_level == "WARNING"
    environ["PRIMACY_ALL_LOG_LEVEL"] = "INFO"
    assert read_settings(DiscoverySettings, environ).log_level == "INFO"
    environ["PRIMACY_DISCOVERY_LOG_LEVEL"] = "DEBUG"
    assert read_settings(DiscoverySettings, environ).log_level == "DEBUG"


def test_mysql_is_configured_once_with_paths_relative_to_the_file(tmp_path: Path) -> None:
    environ = written(tmp_path, '[mysql]\ntls = "required"\ntls_ca_file = "ca.pem"') | {"PRIMACY_ALL_MYSQL_USER": "ha"}
    for settings in (read_settings(DiscoverySettings, environ), read_settings(RecoverySettings, environ)):
        assert (settings.mysql_user, settings.mysql_tls) == ("ha", "required")
        assert settings.mysql_tls_ca_file == tmp_path / "ca.pem"
    assert read_settings(ConsensusSettings, environ)


def test_mistake_in_the_table_of_one_service_does_not_stop_another(tmp_path: Path) -> None:
    assert read_settings(ConsensusSettings, written(tmp_path, "[recovery]\npolcy = 1"))


def write_drop_in(directory: Path, name: str, text: str) -> None:
    (directory / "primacy.d").mkdir(exist_ok=True)
    (directory / "primacy.d" / name).write_text(text)


def fence_hook(name: str) -> str:
    return f'[[hooks.fence]]\nname = "{name}"\nexec = {{ argv = ["/bin/true"] }}\n'


def test_drop_ins_replace_values_in_the_order_of_their_names(tmp_path: Path) -> None:
    environ = written(tmp_path, 'log_level = "ERROR"\n[discovery]\nseeds = ["a:1", "b:1"]\n[mysql]\nuser = "ha"')
    write_drop_in(tmp_path, "20-site.toml", 'log_level = "DEBUG"\n[mysql]\ntls = "required"\ntls_ca_file = "ca.pem"')
    write_drop_in(tmp_path, "10-all.toml", 'log_level = "WARNING"\ndiscovery.seeds = ["c:1"]')
    for ignored in ("30-old.toml.dpkg-old", ".#30-editor.toml"):
        write_drop_in(tmp_path, ignored, "not TOML")
    settings = read_settings(DiscoverySettings, environ)
    assert (settings.log_level, list(map(str, settings.seeds)), settings.mysql_user) == ("DEBUG", ["c:1"], "ha")
    assert settings.mysql_tls_ca_file == tmp_path / "ca.pem"


def test_drop_in_adds_hooks_and_its_mistakes_have_their_place(
    tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    write_drop_in(tmp_path, "hooks.toml", fence_hook("second"))
    environ = written(tmp_path, fence_hook("first"))
    assert re.findall("first|second", repr(read_settings(RecoverySettings, environ).hooks))[:2] == ["first", "second"]
    write_drop_in(tmp_path, "hooks.toml", f'log_level = "LOUD"\n{fence_hook("second")}timeuot = "1s"')
    places = [
        mistake.partition(": ")[0]
        for mistake in checked(tmp_path, f'log_level = "INFO"\n{fence_hook("first")}', capsys)
    ]
    assert sorted(places) == ["primacy.d/hooks.toml:1", "primacy.d/hooks.toml:2"]


def test_drop_ins_are_reloaded_when_they_appear_or_disappear(tmp_path: Path) -> None:
    environ, file = written(tmp_path, 'log_level = "ERROR"'), tmp_path / "primacy.toml"
    settings = Reloading(lambda: read_settings(RecoverySettings, environ), file, drop_ins=lambda: drop_in_files(file))
    write_drop_in(tmp_path, "empty.toml", "")
    write_drop_in(tmp_path, "level.toml", 'log_level = "DEBUG"')
    assert settings().log_level == "DEBUG"
    (tmp_path / "primacy.d/level.toml").unlink()
    assert settings().log_level == "ERROR"


def test_init_uses_drop_ins_without_copying_them(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PRIMACY_CONFIG", str(tmp_path / "primacy.toml"))
    write_drop_in(tmp_path, "all.toml", 'data_dir = "data"\nsite = "dc1"\n[mysql]\nuser = "failover"')
    files = NodeFiles.of(None)
    files.create_directories()
    accounts = [replace(account, hosts=["10.%"]) for account in files.accounts()]
    with pytest.raises(CtlError, match="sets site = dc1, not dc2"):
        files.prepare_first(NodeIdentity("a", "dc2", NodeAddress("127.0.0.1")), ["db1:3306"], accounts)
    files.prepare_first(NodeIdentity("a", "dc1", NodeAddress("127.0.0.1")), ["db1:3306"], accounts)
    assert files.data_dir == tmp_path / "data"
    assert "failover" in files.accounts_file.read_text()
    assert "user" not in tomllib.loads(files.pending_file.read_text())["mysql"]


def test_check_names_each_mistake_once_with_its_line(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    text = """
        adress = "10.1.0.1"
        seeds = ["db1:3306"]
        [mysql]
        password = "hunter2"
        password_file = "missing"
        [discovery]
        poll = 5
        allow_instances = 10
        [[consensus.members]]
        member_id = 1
        name = "node1"
        address = "10.1.0.1"
        [[consensus.members]]
        member_id = 0
        name = "node2"
        address = "10.2.0.1"
        """
    assert checked(tmp_path, text, capsys) == [
        "primacy.toml:1: adress: unknown setting; did you mean address?",
        "primacy.toml:2: seeds: unknown setting; did you mean discovery.seeds?",
        "primacy.toml:4: mysql.password: unknown setting; did you mean mysql.password_file?",
        "primacy.toml:5: mysql.password_file: cannot read missing",
        "primacy.toml:7: discovery.poll: 5 is not a duration with a unit, such as 500ms or 3s",
        'primacy.toml:8: discovery.allow_instances: is not a list, such as ["a", "b"]',
        "primacy.toml:14: consensus.members.1.member_id: Input should be greater than or equal to 1",
    ]


@pytest.mark.parametrize(
    ("text", "start"),
    [
        pytest.param('node = "a"\nsite = dc1', "primacy.toml:2: not valid TOML", id="syntax"),
        pytest.param('node = "a"\naddress = "10.1.0.1"', "primacy.toml:2: address: 0.0.0.0:14051 is", id="no TLS"),
        pytest.param('node = "a"\naddress = "a b"', "primacy.toml:2: address: 'a b' is not", id="address"),
        pytest.param('[tls]\nca_file = "."', "primacy.toml:2: set all of", id="rule about several"),
        pytest.param('[consensus]\nheartbeat = "1s"', "primacy.toml:2: consensus.heartbeat: unknown", id="constant"),
        pytest.param(
            '[[hooks.fence]]\nname = "a"\ntimeout = 5', "primacy.toml:3: hooks.fence.0.timeout: 5 is not", id="hook"
        ),
        pytest.param(
            "\n#\n[[hooks.fenc]]", "primacy.toml:2: hooks.fenc: unknown point; did you mean fence?", id="point"
        ),
        pytest.param('recovery.notify = ["json://a", "b"]', "primacy.toml:1: recovery.notify.1: the last", id="target"),
    ],
)
def test_check_finds(text: str, start: str, tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> None:
    (mistake,) = checked(tmp_path, text, capsys)
    assert mistake.startswith(start)


def test_show_has_the_origin_of_each_value_and_no_secret(
    tmp_path: Path, capsys: pytest.CaptureFixture[str], monkeypatch: pytest.MonkeyPatch
) -> None:
    text = 'node = "db-a"\n[consensus]\nstore_url = "mysql://primacy:hunter2@db/own"'
    file = written(tmp_path, text)["PRIMACY_CONFIG"]
    monkeypatch.setenv("PRIMACY_DISCOVERY_POLL", "2s")
    monkeypatch.setenv("PRIMACY_CTL_TOKEN", "hunter2")
    assert run(["node", "config", "show", file, "--defaults", "--output", "json"]) == 0
    printed = capsys.readouterr().out
    shown = {setting["key"]: (setting["value"], setting["origin"]) for setting in json.loads(printed)["settings"]}
    assert shown["node"] == ("db-a", f"{file}:1")
    assert shown["discovery.poll"] == ("2s", "PRIMACY_DISCOVERY_POLL")
    assert shown["consensus.store_url"] == ("(hidden)", f"{file}:3")
    assert shown["mysql.user"] == ("primacy", "default")
    assert "hunter2" not in printed


def test_there_are_at_most_78_settings() -> None:
    """Each key that the file or a variable can set counts; a list, such as that of hooks, counts once."""
    assert len(SETTINGS) <= 78


def test_repository_names_only_settings_that_exist() -> None:
    """Tests and benchmarks may also name `Internal` fields, see `ForkedProcess`."""
    settings = {f"ALL_{name}" for name in setting_keys(MysqlAccess)}
    settings |= {f"{service_of(kind)}_{name}" for kind in KINDS for name in setting_keys(kind)}
    internal = {f"{service_of(kind)}_{name}" for kind in KINDS for name in internal_names(kind)}
    known, known_to_tests = ({name.upper() for name in names} for names in (settings, settings | internal))
    pattern = re.compile(rf"PRIMACY_((?:ALL|{'|'.join(service_of(kind).upper() for kind in KINDS)})_[A-Z_]*[A-Z])\b")
    unknown = {
        (str(file.relative_to(ROOT)), name)
        for directory in ("services", "docs", "demo", "compose", "deploy", "examples", "tests", "lab", "benchmarks")
        for file in (*ROOT.glob("*.yaml"), *(ROOT / directory).rglob("*"))
        if file.suffix in (".py", ".md", ".yaml", ".sh", ".service", ".tpl") and "node_modules" not in file.parts
        for name in pattern.findall(file.read_text(encoding="utf-8"))
        if name not in (known_to_tests if directory in ("tests", "lab", "benchmarks") else known) | NOT_SETTINGS
    }
    assert unknown == set()
