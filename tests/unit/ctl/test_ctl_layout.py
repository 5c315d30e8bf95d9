"""Which processes make a suite, and what each is told."""

from __future__ import annotations

import json
from dataclasses import replace
from pathlib import Path

from services.ctl.nodes import Service
from services.ctl.up.layout import ProcessSpec, SuiteOptions, suite_processes

OPTIONS = SuiteOptions(
    data=Path("/data"),
    node_count=3,
    base_port=6000,
    mysql_user="primacy",
    mysql_password_file=Path("/secret"),
    seeds=("db1:3306", "db2:3306"),
    policy="observe",
)

NODES = ("node1", "node2", "node3")


def process(options: SuiteOptions, node: str, service: Service) -> ProcessSpec:
    """Return one process of a suite."""
    (found,) = (spec for spec in suite_processes(options) if (spec.node, spec.service) == (node, service))
    return found


def test_suite_has_five_services_a_node_on_ports_of_their_own() -> None:
    specs = suite_processes(OPTIONS)

    assert len(specs) == 15
    ports = [port for spec in specs for port in spec.ports]
    assert sorted(ports) == [*range(6000, 6006), *range(6010, 6016), *range(6020, 6026)]


def test_services_of_a_node_know_one_another() -> None:
    environment = process(OPTIONS, "node2", Service.RECOVERY).environment

    assert environment == {
        "PRIMACY_RECOVERY_NODE": "node2",
        "PRIMACY_RECOVERY_LISTEN": "127.0.0.1:6012",
        "PRIMACY_RECOVERY_DISCOVERY_ENDPOINT": "127.0.0.1:6010",
        "PRIMACY_RECOVERY_GATEWAY_ENDPOINT": "127.0.0.1:6015",
        "PRIMACY_RECOVERY_ANALYSIS_ENDPOINT": "127.0.0.1:6011",
        "PRIMACY_RECOVERY_CONSENSUS_ENDPOINT": "127.0.0.1:6013",
        "PRIMACY_RECOVERY_MYSQL_USER": "primacy",
        "PRIMACY_RECOVERY_MYSQL_PASSWORD_FILE": "/secret",
        "PRIMACY_RECOVERY_POLICY": "observe",
        "PRIMACY_RECOVERY_EXPORT_DIR": str(OPTIONS.data / "node2" / "exports"),
    }


def test_discovery_has_an_account_that_only_reads_where_one_is_given() -> None:
    options = replace(OPTIONS, reader_user="reader", reader_password_file=Path("/other"))
    reads = process(options, "node1", Service.DISCOVERY).environment
    recovers = process(options, "node1", Service.RECOVERY).environment
    assert reads["PRIMACY_DISCOVERY_MYSQL_USER"] == "reader"
    assert reads["PRIMACY_DISCOVERY_MYSQL_PASSWORD_FILE"] == "/other"
    assert reads["PRIMACY_DISCOVERY_RECOVERY_MYSQL_USER"] == recovers["PRIMACY_RECOVERY_MYSQL_USER"] == "primacy"
    assert recovers["PRIMACY_RECOVERY_MYSQL_PASSWORD_FILE"] == "/secret"


def test_analysis_is_told_where_that_of_every_other_node_answers() -> None:
    environment = process(OPTIONS, "node2", Service.ANALYSIS).environment
    assert json.loads(environment["PRIMACY_ANALYSIS_PEERS"]) == ["127.0.0.1:6001", "127.0.0.1:6021"]
    assert environment["PRIMACY_ANALYSIS_CONSENSUS_ENDPOINT"] == "127.0.0.1:6013"
    lonely = process(replace(OPTIONS, node_count=1), "node1", Service.ANALYSIS).environment
    assert "PRIMACY_ANALYSIS_PEERS" not in lonely


def test_every_member_is_told_of_all_members() -> None:
    members = {
        spec.environment["PRIMACY_CONSENSUS_MEMBERS"]
        for spec in suite_processes(OPTIONS)
        if spec.service is Service.CONSENSUS
    }

    (same,) = members
    assert [member["member_id"] for member in json.loads(same)] == [1, 2, 3]
    assert json.loads(same)[2] == {
        "member_id": 3,
        "name": "node3",
        "raft_endpoint": "127.0.0.1:6024",
        "api_endpoint": "127.0.0.1:6023",
        "recovery_endpoint": "127.0.0.1:6022",
        "site": "local",
    }


def test_each_store_is_a_file_of_its_own() -> None:
    stores = [
        value
        for spec in suite_processes(OPTIONS)
        for name, value in spec.environment.items()
        if name.endswith("STORE_URL")
    ]

    assert len(stores) == len(set(stores)) == 9
    assert all(store.startswith("sqlite:////data/node") for store in stores)


def test_what_was_not_asked_for_is_left_to_the_services() -> None:
    environment = process(SuiteOptions(Path("/data")), "node1", Service.DISCOVERY).environment

    assert not [name for name in environment if "MYSQL" in name or "SEEDS" in name]
    assert "PRIMACY_RECOVERY_POLICY" not in process(SuiteOptions(Path("/data")), "node1", Service.RECOVERY).environment


def test_seeds_go_to_discovery_alone() -> None:
    for spec in suite_processes(OPTIONS):
        seeds = [value for name, value in spec.environment.items() if name.endswith("SEEDS")]
        assert seeds == (['["db1:3306", "db2:3306"]'] if spec.service is Service.DISCOVERY else [])


def test_settings_of_the_environment_that_nodes_cannot_share_are_set_apart() -> None:
    told = {
        "PRIMACY_CONSENSUS_METRICS_LISTEN": "127.0.0.1:6006",
        "PRIMACY_RECOVERY_AUDIT_FILE": "/log/audit.jsonl",
        "PRIMACY_ANALYSIS_METRICS_LISTEN": "127.0.0.1:0",
    }
    suite = replace(OPTIONS, environment=told)
    second = process(suite, "node2", Service.CONSENSUS)
    assert second.environment["PRIMACY_CONSENSUS_METRICS_LISTEN"] == "127.0.0.1:6016"
    assert second.ports == (6013, 6014, 6016)
    audit = [process(suite, node, Service.RECOVERY).environment["PRIMACY_RECOVERY_AUDIT_FILE"] for node in NODES]
    assert audit == ["/log/audit-node1.jsonl", "/log/audit-node2.jsonl", "/log/audit-node3.jsonl"]
    assert not [name for name in process(suite, "node3", Service.ANALYSIS).environment if "METRICS" in name]
    alone = process(replace(suite, node_count=1), "node1", Service.RECOVERY)
    assert "PRIMACY_RECOVERY_AUDIT_FILE" not in alone.environment
