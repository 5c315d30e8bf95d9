"""`primacy node config import`: what it writes is valid, means the same, and is harmless beside orchestrator."""

import json
import re
import subprocess
import tomllib
from pathlib import Path
from typing import Any

import pytest

from services.ctl.__main__ import run
from services.ctl.orchestrator_file import translate
from services.discovery.settings import DiscoverySettings
from services.recovery.settings import RecoverySettings
from services.shared.registry.policy import Mode
from services.shared.runtime.config.configuration import read_settings
from tests.unit.ctl.command_texts import problem_of

ORCHESTRATOR = {
    "MySQLTopologyUser": "orchestrator",
    "MySQLTopologyPassword": "hunter2",
    "RaftNodes": ["10.1.0.1"],
    "Unheard": 1,
    "DiscoverySeeds": ["db1", "db2:3307"],
    "instancepollseconds": 3,
    "DetectClusterAliasQuery": "SELECT name FROM meta.cluster;",
    "DetectRegionQuery": "SHOW VARIABLES",
    "DataCenterPattern": "[.]([^.]+)[.][^.]+[.]example[.]com",
    "PhysicalEnvironmentPattern": "^([a-z]+)-",
    "GraphiteAddr": "graphite",
    "ConsulAddress": "127.0.0.1",
    "ConsulAclToken": "hunter3",
    "RecoveryPeriodBlockSeconds": 600,
    "PreventCrossRegionMasterFailover": True,
    "PromotionIgnoreHostnameFilters": ["^backup"],
    "RecoverMasterClusterFilters": ["alias=shop", "^billing"],
    "ReasonableReplicationLagSeconds": 20,
    "OnFailureDetectionProcesses": ["page {failureType}"],
    "PostFailoverProcesses": ["announce {successorHost} &", "echo $(date) {failedHost}"],
}


@pytest.fixture
def report(tmp_path: Path, capsys: pytest.CaptureFixture[str]) -> Any:
    """What the import prints; the file is `primacy.toml` in `tmp_path`."""
    (tmp_path / "old.json").write_text(json.dumps(ORCHESTRATOR))
    assert (
        run(
            [
                "node",
                "config",
                "import",
                str(tmp_path / "old.json"),
                "--to",
                str(tmp_path / "primacy.toml"),
                "-o",
                "json",
            ]
        )
        == 0
    )
    return json.loads(capsys.readouterr().out)


@pytest.mark.usefixtures("report")
def test_node_touches_nothing_until_the_switch(tmp_path: Path) -> None:
    file = tmp_path / "primacy.toml"
    before = read_settings(RecoverySettings, {"PRIMACY_CONFIG": str(file)})
    assert (before.policy, before.key_value_stores) == (Mode.ADVISE, ())
    assert before.metrics_exporter == "graphite://graphite:2003"
    assert [(hook.subject, hook.background) for hook in before.hooks.hooks] == [("post_failover/imported-1", True)]
    file.write_text(re.sub(r"(?m)^# at the switch: |^policy.*", "", file.read_text()))
    after = read_settings(RecoverySettings, {"PRIMACY_CONFIG": str(file)})
    assert (after.policy, after.key_value_stores[0].hosts, len(after.hooks.hooks)) == (Mode.ACT, ("127.0.0.1:8500",), 2)
    assert after.consul_token_file is not None
    assert after.consul_token_file.read_text() == "hunter3"


@pytest.mark.usefixtures("report")
def test_servers_are_found_and_labelled_as_before(tmp_path: Path) -> None:
    settings = read_settings(DiscoverySettings, {"PRIMACY_CONFIG": str(tmp_path / "primacy.toml")})
    assert (settings.seeds, settings.poll.seconds) == (("db1:3306", "db2:3307"), 3)
    assert settings.labels_query == "SELECT (SELECT name FROM meta.cluster) AS cluster_alias"
    for host, environment in (("prod-db1.east.eu.example.com", "prod"), ("db1.east.eu.example.com", None)):
        labels = re.search(settings.host_pattern, host)
        assert labels is not None
        assert labels.groupdict() == {"data_center": "east", "environment": environment}


def test_report_has_commands_and_each_skipped_key_but_no_secret(report: Any) -> None:
    reason = " --reason 'from orchestrator'"
    assert [command.removesuffix(reason) for command in report["commands"]] == [
        "primacy policy set fleet --mode advise --prevent-cross-region --block-period 600s"
        " --promotion-ignore-hosts '^backup'",
        "primacy policy set shop --mode act",
        "primacy setting set analysis.reasonable_replication_lag 20s",
    ]
    assert not any(problem_of(command.removeprefix("primacy "), complete=True) for command in report["commands"])
    assert report["skipped"].keys() == {
        "MySQLTopologyUser",
        "MySQLTopologyPassword",
        "RaftNodes",
        "Unheard",
        "DetectRegionQuery",
        "RecoverMasterClusterFilters[2]",
        "PostFailoverProcesses[2]",
    }
    assert "hunter" not in json.dumps(report)


@pytest.mark.usefixtures("report")
def test_existing_file_is_kept(tmp_path: Path) -> None:
    (tmp_path / "primacy.toml").write_text("# mine")
    assert run(["node", "config", "import", str(tmp_path / "old.json"), "--to", str(tmp_path / "primacy.toml")]) == 1
    assert (tmp_path / "primacy.toml").read_text() == "# mine"


@pytest.mark.parametrize(
    ("command", "printed"),
    [
        ("echo {failedHost}:{failedPort}", "HOST:3306"),
        ("echo 'down: {failedHost}, again {failedHost}'", "down: HOST, again HOST"),
        ('echo "it\'s \\"{failedHost}\\""', 'it\'s "HOST"'),
        ("echo {failedPort} | awk '{print}'", "3306"),
    ],
)
def test_hook_gets_hostile_values_as_text(command: str, printed: str) -> None:
    values = {"{failedHost}": "a'b\"; $(exit 1)  *", "{failedPort}": "3306"}
    (hook,) = tomllib.loads(translate({"PreFailoverProcesses": [command]}).toml)["hooks"]["pre_failover"]
    argv = [values.get(argument, argument) for argument in hook["exec"]["argv"]]
    output = subprocess.run(argv, capture_output=True, text=True, check=True).stdout
    assert output == printed.replace("HOST", values["{failedHost}"]) + "\n"


@pytest.mark.parametrize(("filters", "scope"), [(["*"], "fleet"), (["alias=blog", "alias=shop"], "blog")])
def test_intermediates_are_repaired_where_the_primary_is_only_watched(filters: list[str], scope: str) -> None:
    old = {"RecoverMasterClusterFilters": ["alias=shop"], "RecoverIntermediateMasterClusterFilters": filters}
    commands = [command for command in translate(old).commands if "--repair-intermediates" in command]
    assert len(commands) == 1
    assert f"policy set {scope} " in commands[0]


@pytest.mark.parametrize(
    ("old", "mode"),
    [
        ({}, "preferred"),
        ({"MySQLTopologyUseMutualTLS": False, "MySQLTopologySSLCAFile": ""}, "preferred"),
        ({"MySQLTopologyUseMixedTLS": None}, "preferred"),
        ({"MySQLTopologyUseMixedTLS": "false"}, "preferred"),
        ({"MySQLTopologyUseMutualTLS": True, "MySQLTopologyUseMixedTLS": False}, "required"),
        ({"mysqltopologyusemixedtls": False}, "off"),
    ],
)
def test_tls_is_off_only_if_the_file_says_so(old: dict[str, object], mode: str) -> None:
    assert tomllib.loads(translate(old).toml)["mysql"].get("tls") == mode


def test_default_durability_is_kept_and_explained() -> None:
    translation = translate({"RecoverMasterClusterFilters": ["*"], "EnforceExactSemiSyncReplicas": False})
    assert translation.commands == ["primacy policy set fleet --mode act --reason 'from orchestrator'"]
    assert "by default" in translation.skipped["EnforceExactSemiSyncReplicas"]
    assert "each commit waits for a replica" in translation.toml
