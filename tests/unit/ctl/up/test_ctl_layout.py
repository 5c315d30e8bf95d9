"""Which processes make a suite, and what each is told."""

import json
from copy import replace
from pathlib import Path

from services.consensus.settings import ConsensusSettings
from services.ctl.up.layout import ServiceSpec, SuiteOptions, suite_services
from services.discovery.settings import DiscoverySettings
from services.gateway.settings import GatewaySettings
from services.recovery.settings import RecoverySettings
from services.shared.runtime.config.configuration import read_settings, service_of
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.values import CONFIG_VARIABLE

OPTIONS = SuiteOptions(
    data=Path("/data"),
    node_count=3,
    base_port=6000,
    mysql_user="primacy",
    mysql_password_file=Path("/secret"),
    seeds=("db1:3306", "db2:3306"),
    policy="observe",
)


def process(options: SuiteOptions, node: str, service: Service) -> ServiceSpec:
    """Return one process of a suite."""
    (found,) = (spec for spec in suite_services(options) if (spec.node, spec.service) == (node, service))
    return found


def test_suite_has_five_services_a_node_on_ports_of_their_own() -> None:
    specs = suite_services(OPTIONS)

    assert len(specs) == 15
    ports = [port for spec in specs for port in spec.ports]
    assert sorted(ports) == [*range(6000, 6006), *range(6010, 6016), *range(6020, 6026)]


def settings_of[SettingsT](kind: type[SettingsT], options: SuiteOptions = OPTIONS) -> SettingsT:
    spec = process(options, "node2", Service[service_of(kind).upper()])
    return read_settings(kind, {CONFIG_VARIABLE: "", **spec.environment})


def test_services_of_a_node_know_one_another() -> None:
    recovery = settings_of(RecoverySettings)
    assert (recovery.node, recovery.listen, recovery.policy.value) == ("node2", "127.0.0.1:6012", "observe")
    assert (recovery.discovery_endpoint, recovery.gateway_endpoint) == ("127.0.0.1:6010", "127.0.0.1:6015")
    assert recovery.export_dir == Path("/data/node2/exports")


def test_discovery_has_an_account_that_only_reads_where_one_is_given(tmp_path: Path) -> None:
    (tmp_path / "reader").write_text("reads")
    options = replace(OPTIONS, reader_user="reader", reader_password_file=tmp_path / "reader")
    probing = settings_of(DiscoverySettings, options).probe_connection()
    assert (probing.user, probing.password) == ("reader", "reads")
    assert settings_of(RecoverySettings, options).mysql_user == "primacy"


def test_every_member_is_told_of_all_members() -> None:
    members = {
        spec.environment["PRIMACY_CONSENSUS_MEMBERS"]
        for spec in suite_services(OPTIONS)
        if spec.service is Service.CONSENSUS
    }

    (same,) = members
    assert [member["member_id"] for member in json.loads(same)] == [1, 2, 3]
    member = settings_of(ConsensusSettings).group[2]
    endpoints = (member.raft_endpoint, member.api_endpoint, member.recovery_endpoint)
    assert endpoints == ("127.0.0.1:6024", "127.0.0.1:6023", "127.0.0.1:6022")


def test_each_store_is_a_file_in_the_directory_of_its_node() -> None:
    assert settings_of(DiscoverySettings).store_of(Service.DISCOVERY) == "sqlite:////data/node2/discovery.db"


def test_what_was_not_asked_for_is_left_to_the_services() -> None:
    environment = process(SuiteOptions(Path("/data")), "node1", Service.DISCOVERY).environment

    assert not [name for name in environment if "MYSQL" in name or "SEEDS" in name]
    assert "PRIMACY_RECOVERY_POLICY" not in process(SuiteOptions(Path("/data")), "node1", Service.RECOVERY).environment


def test_seeds_go_to_discovery_alone() -> None:
    for spec in suite_services(OPTIONS):
        seeds = [value for name, value in spec.environment.items() if name.endswith("SEEDS")]
        assert seeds == (["db1:3306,db2:3306"] if spec.service is Service.DISCOVERY else [])


def test_nodes_share_neither_a_file_nor_a_port_for_metrics() -> None:
    suite = replace(OPTIONS, environment={"PRIMACY_CONSENSUS_ACKNOWLEDGED_FILE": "/safe/acknowledged"})
    assert settings_of(ConsensusSettings, suite).acknowledged_file == Path("/safe/acknowledged-node2")
    environ = {CONFIG_VARIABLE: "", "PRIMACY_ALL_METRICS": "true", "PRIMACY_ALL_ADDRESS": "127.0.0.1:6010"}
    assert read_settings(RecoverySettings, environ).metrics_listen == "127.0.0.1:6112"
    assert read_settings(GatewaySettings, environ).metrics_sources == tuple(f"127.0.0.1:611{last}" for last in "0123")
