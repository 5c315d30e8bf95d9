"""What the Compose files promise to staging environments."""

import json
import os
import re
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest
import yaml

from services.analysis.settings import AnalysisSettings
from services.consensus.settings import ConsensusSettings
from services.ctl.views.haproxy import Gateways, RoutedCluster, configuration
from services.discovery.settings import DiscoverySettings
from services.gateway.settings import GatewaySettings
from services.recovery.settings import RecoverySettings
from services.shared.registry.policy import Mode
from services.shared.runtime.config.configuration import read_settings, service_of
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.config.values import CONFIG_FILE, CONFIG_VARIABLE
from tests.contract.tools import ROOT

SETTINGS: dict[str, type[ServiceSettings]] = {
    "discovery": DiscoverySettings,
    "analysis": AnalysisSettings,
    "recovery": RecoverySettings,
    "consensus": ConsensusSettings,
    "gateway": GatewaySettings,
}
NODES = ("node1", "node2", "node3")
STATEFUL = ("discovery", "analysis", "consensus")
PORTS = {"discovery": 14051, "analysis": 14052, "recovery": 14053, "consensus": 14054, "gateway": 14056}
EVERY_SERVICE = [pytest.param(node, name, id=f"{node}-{name}") for node in NODES for name in SETTINGS]


def load(name: str) -> dict[str, Any]:
    """Return a Compose file of the repository."""
    parsed = yaml.safe_load((ROOT / name).read_text(encoding="utf-8"))
    assert isinstance(parsed, dict)
    return parsed


SUITE = load("compose.yaml")
TOPOLOGY = load("compose.topology.yaml")
LIGHT = load("compose/ci.yaml")
SERVER = load("compose/server.yaml")
TOOLS = load("compose/tools.yaml")


SERVERS = {name: service for name, service in TOPOLOGY["services"].items() if name.startswith("mysql")}


def environment(service: dict[str, Any]) -> dict[str, str]:
    """Return the environment of a service, whichever way it is written."""
    given = service.get("environment", {})
    return dict(entry.split("=", 1) for entry in given) if isinstance(given, list) else dict(given)


def test_there_are_three_nodes_of_five_services() -> None:
    assert set(SUITE["services"]) == {
        "certificates",
        "cli",
        "haproxy",
        *NODES,
        *(f"{node}-{name}" for node in NODES for name in SETTINGS),
    }


@pytest.mark.parametrize(("node", "name"), EVERY_SERVICE)
def test_a_service_runs_its_module_and_says_how_healthy_it_is(node: str, name: str) -> None:
    service = SUITE["services"][f"{node}-{name}"]
    assert service["command"] == ["python", "-m", f"services.{name}"]
    assert str(PORTS[name]) in json.dumps(service["healthcheck"]["test"])
    assert not re.search("python|primacy", json.dumps(service["healthcheck"]["test"])), "too expensive for a check"


def settings_of[SettingsT](kind: type[SettingsT], node: str, tls_volumes: Path | None = None) -> SettingsT:
    """Return what a service reads in its container, with the defaults of the variables of Compose.

    With the volumes of the certificates, that is for servers of one's own; otherwise, for the staging servers.
    """
    name = f"{node}-{service_of(kind)}"
    service = SUITE["services"][name]
    (config,) = service["configs"]
    assert config["target"] == str(CONFIG_FILE)
    given = environment(service) | ({} if tls_volumes else environment(TOPOLOGY["services"][name]))
    variables = {
        variable: re.sub(r"\$\{\w+:-(.*)\}", r"\1", value).replace("/etc/primacy-tls", f"{tls_volumes}/{node}")
        for variable, value in given.items()
        if value is not None
    }
    return read_settings(kind, {**variables, CONFIG_VARIABLE: str(ROOT / SUITE["configs"][config["source"]]["file"])})


def run_script(name: str, directory: Path, **variables: str) -> None:
    path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
    subprocess.run(
        ["sh", ROOT / "compose" / name, directory], env={**os.environ, "PATH": path, **variables}, check=True
    )


@pytest.fixture(scope="module")
def tls_volumes(tmp_path_factory: pytest.TempPathFactory) -> Path:
    volumes = tmp_path_factory.mktemp("volumes")
    for mount in SUITE["services"]["certificates"]["volumes"][1:]:
        (volumes / mount.rpartition("/")[2]).mkdir()
    run_script("certificates.sh", volumes)
    return volumes


@pytest.mark.parametrize(("node", "name"), EVERY_SERVICE)
def test_with_own_servers_a_service_demands_certificates(node: str, name: str, tls_volumes: Path) -> None:
    settings = settings_of(SETTINGS[name], node, tls_volumes)
    assert (settings.tls_enabled, settings.allow_plaintext) == (True, False)
    mounts = SUITE["services"][f"{node}-{name}"]["volumes"]
    assert [mount for mount in mounts if "-tls:" in mount] == [f"{node}-tls:/etc/primacy-tls:ro"]


@pytest.mark.parametrize("node", NODES)
def test_nodes_act_by_default_only_on_the_staging_servers(node: str, tls_volumes: Path) -> None:
    assert settings_of(RecoverySettings, node, tls_volumes).policy is Mode.OBSERVE
    assert settings_of(RecoverySettings, node).policy is Mode.ACT


def test_next_start_keeps_the_certificates(tls_volumes: Path) -> None:
    before = {file: file.read_bytes() for file in tls_volumes.glob("*/*")}
    run_script("certificates.sh", tls_volumes)
    assert {file: file.read_bytes() for file in tls_volumes.glob("*/*")} == before


def test_staging_keeps_the_default_durability() -> None:
    (options,) = re.findall(r"policy set fleet (.*) --reason", (ROOT / "compose/setup.sh").read_text(encoding="utf-8"))
    assert options == "--block-period 10s"


@pytest.mark.parametrize(("node", "name"), EVERY_SERVICE)
def test_a_service_has_valid_settings_and_the_network_of_its_node(node: str, name: str) -> None:
    settings = settings_of(SETTINGS[name], node)
    assert (settings.node, settings.address.host) == (node, node)
    assert (settings.tls_enabled, settings.allow_plaintext) == (False, True)
    assert SUITE["services"][f"{node}-{name}"]["network_mode"] == f"service:{node}"


@pytest.mark.parametrize("node", NODES)
@pytest.mark.parametrize("name", STATEFUL)
def test_what_a_service_stores_outlives_its_container(node: str, name: str) -> None:
    volume = f"{node}-{name}"
    assert volume in SUITE["volumes"]
    assert f"{volume}:{settings_of(SETTINGS[name], node).data_dir}" in SUITE["services"][volume]["volumes"]


def test_no_two_services_share_a_volume_or_a_published_port() -> None:
    services = SUITE["services"].values()
    ports = [port.rpartition(":")[0] for service in services for port in service.get("ports", ())]
    assert len(ports) == len(set(ports)) == 17
    assert all(port.startswith("127.0.0.1:${PRIMACY_") for port in ports)
    mounts = (mount for service in services for mount in service.get("volumes", ()))
    volumes = [mount.split(":")[0] for mount in mounts if not mount.endswith(":ro")]
    assert len(volumes) == len(set(volumes))


@pytest.mark.parametrize("node", NODES)
def test_each_node_is_among_the_members(node: str) -> None:
    assert settings_of(ConsensusSettings, node).member.raft_endpoint == f"{node}:14055"


def test_the_base_image_is_a_variable() -> None:
    builds = [service["build"] for service in SUITE["services"].values() if "build" in service]
    assert builds
    assert all(re.match(r"\$\{PYTHON_IMAGE:-\S+\}$", build["args"]["PYTHON_IMAGE"]) for build in builds)
    dockerfile = (ROOT / "Dockerfile").read_text(encoding="utf-8")
    assert re.search(r"^ARG PYTHON_IMAGE=", dockerfile, re.MULTILINE)
    assert re.search(r"^FROM \$\{?PYTHON_IMAGE\}?", dockerfile, re.MULTILINE)


@pytest.mark.parametrize("variant", [TOPOLOGY, LIGHT], ids=["full", "light"])
@pytest.mark.parametrize("name", ["mysql1", "mysql2", "mysql3"])
def test_a_staging_server_has_the_name_of_its_service_and_keeps_its_data(variant: dict[str, Any], name: str) -> None:
    service = variant["services"][name]
    assert (service["extends"]["service"], service["hostname"]) == ("server", name)
    assert f"{name}:/var/lib/mysql" in service["volumes"]
    assert name in variant["volumes"]


@pytest.mark.parametrize("name", SETTINGS)
def test_the_node_of_the_light_variant_has_valid_settings(name: str) -> None:
    settings = read_settings(SETTINGS[name], {**environment(LIGHT["services"]["node1"]), CONFIG_VARIABLE: ""})
    assert (settings.node, settings.address.host) == ("node1", "node1")


def test_the_light_variant_has_no_fixed_port_so_that_jobs_can_share_a_host() -> None:
    ports = [port for service in LIGHT["services"].values() for port in service.get("ports", ())]
    assert [re.sub(r"\$\{\w+:-\}", "", port) for port in ports] == ["127.0.0.1::3306", "127.0.0.1::3307"]


def test_passwords_of_own_servers_never_reach_the_open_nodes() -> None:
    assert TOPOLOGY["secrets"] == {name: {"file": "./compose/mysql_password"} for name in SUITE["secrets"]}
    assert not re.search(r"\$\{\w*PASSWORD", json.dumps([TOPOLOGY, LIGHT, SERVER, TOOLS]))


def test_the_staging_topology_only_adds_to_services_there_are() -> None:
    assert set(TOPOLOGY["services"]) <= {*SERVERS, "routes", *SUITE["services"]}
    for node in NODES:
        seeds = environment(TOPOLOGY["services"][f"{node}-discovery"])["PRIMACY_DISCOVERY_SEEDS"]
        assert seeds.split(",") == [f"{name}:3306" for name in SERVERS]


@pytest.mark.parametrize(
    ("more_servers", "clusters"),
    [
        ("", ["staging"]),
        ("orders1,orders2", ["staging", "orders"]),
        ("orders2, eu-2-db1, orders1 eu-2-db2,", ["staging", "orders", "eu-2-db"]),
    ],
)
def test_haproxy_routes_each_cluster_in_the_order_of_its_first_server(
    tmp_path: Path, more_servers: str, clusters: list[str]
) -> None:
    run_script("routes.sh", tmp_path, MORE_SERVERS=more_servers, **TOPOLOGY["services"]["routes"]["environment"])
    gateways = Gateways(tuple(f"{node}:14056" for node in NODES), 14059, follows_dns=True)
    routed = [RoutedCluster(name, ()) for name in clusters]
    printed = configuration(gateways, routed, "0.0.0.0:3306", "10s", Path("/tmp/primacy.routes"))
    assert (tmp_path / "haproxy.cfg").read_text(encoding="utf-8").strip() == printed.strip()


def test_haproxy_is_the_same_router_in_a_new_container() -> None:
    assert SUITE["services"]["haproxy"]["environment"]["PRIMACY_ROUTER_ID"]


def test_every_variable_is_listed_in_the_env_file() -> None:
    used = set(re.findall(r"\$\{(\w+)", json.dumps([SUITE, TOPOLOGY, SERVER, TOOLS])))
    assert used == set(re.findall(r"^#(\w+)=", (ROOT / ".env").read_text(encoding="utf-8"), re.MULTILINE))


def test_files_that_containers_mount_are_there() -> None:
    for directory, files in ((ROOT, (SUITE, TOPOLOGY)), (ROOT / "compose", (LIGHT, SERVER, TOOLS))):
        for service in (service for file in files for service in file["services"].values()):
            for mount in service.get("volumes", ()):
                source = mount.split(":")[0]
                assert not source.startswith("./") or (directory / source).exists()
    for secret in SUITE["secrets"].values():
        assert (ROOT / secret["file"].partition(":-")[2].removesuffix("}")).is_file()


def test_no_service_gets_a_password_in_its_environment() -> None:
    for service in SUITE["services"].values():
        assert not [name for name in environment(service) if name.endswith("PASSWORD")]


def test_recovery_has_every_secret_of_the_settings() -> None:
    """Otherwise `primacy status` warns of a missing file, and `up --wait` never sees a healthy cluster."""
    named = re.findall(r"/run/secrets/(\w+)", (ROOT / "compose/primacy.toml").read_text(encoding="utf-8"))
    for node in NODES:
        assert set(SUITE["services"][f"{node}-recovery"]["secrets"]) == set(named)
