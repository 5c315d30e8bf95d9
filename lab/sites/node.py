"""A node of primacy with the settings of `docs/how-to/install.md`: its own host, TLS, and a user that is not root."""

import asyncio
import contextlib
import http.client
import itertools
import json
import os
import re
import signal
import ssl
import threading
from collections.abc import Iterable
from pathlib import Path
from typing import Final

from google.protobuf import json_format
from google.protobuf.message import Message
from primacy.analysis.v1 import analysis_pb2
from primacy.consensus.v1 import consensus_pb2, primary_pb2, registry_pb2
from primacy.discovery.v1 import discovery_pb2
from primacy.recovery.v1 import health_pb2, recovery_pb2
from primacy.topology.v1 import topology_pb2

from lab import Credentials
from lab.nodes.forked import ForkedProcess
from lab.nodes.outcome import counts_as_healthy
from lab.sites.network import Host, address

CLUSTER: Final = "shop"
SERVICE_USER: Final = 65534
SERVICES: Final = {"discovery": 14051, "analysis": 14052, "recovery": 14053, "consensus": 14054, "gateway": 14056}

_FEED_LINES: Final = 8


class NodeUnavailable(Exception):
    """A call to a node failed."""


def node_address(site: str) -> str:
    return address(site, 1)


def verdict_word(verdict: int) -> str:
    return health_pb2.Verdict.Name(verdict).removeprefix("VERDICT_").lower()  # type: ignore[arg-type]


class Node:
    """The five services of a site.

    Attributes:
        address: The name or address by which the group and the command line know it.
    """

    def __init__(self, site: str, host: Host, directory: Path, environment: dict[str, str], api: Api) -> None:
        self.site = site
        self.api = api
        self.host = host
        self.address = host.address
        self._directory = directory
        self._environment = environment
        self._processes: dict[str, ForkedProcess] = {}
        for service in SERVICES:
            (directory / service).mkdir(parents=True)
            os.chown(directory / service, SERVICE_USER, SERVICE_USER)

    def __repr__(self) -> str:
        return f"the node in {self.site}"

    @property
    def pids(self) -> dict[str, int]:
        """The process id of each service that runs."""
        return {service: process.pid for service, process in self._processes.items() if process.running}

    def start(self) -> None:
        """Start the services that do not run."""
        for service in SERVICES:
            if service not in self._processes or not self._processes[service].running:
                self._processes[service] = ForkedProcess(
                    f"services.{service}",
                    self._environment,
                    self._directory / service,
                    namespace=self.host.namespace,
                    host_files=self.host.etc,
                    user=SERVICE_USER,
                )

    def signal(self, number: signal.Signals, services: Iterable[str] = SERVICES) -> None:
        """Send a signal to services; after SIGKILL they have ended."""
        processes = [self._processes[service] for service in services if service in self._processes]
        for process in processes:
            process.signal(number)
        if number is signal.SIGKILL:
            for process in processes:
                process.wait(30)


class Api:
    """The public API of one node over HTTPS. Every call may raise `NodeUnavailable`."""

    def __init__(self, client: Host, node: Host, tls: ssl.SSLContext) -> None:
        self._client = client
        self._node = node
        self._connection = http.client.HTTPSConnection(self._address, SERVICES["gateway"], timeout=5, context=tls)
        self._lock = threading.Lock()

    @property
    def _address(self) -> str:
        return self._node.address

    def close(self) -> None:
        with self._lock:
            self._connection.close()

    async def primary(self) -> str:
        """Return the published primary; empty = none. A detached server may appear as a further, unnamed cluster."""
        response = await self._call("PrimaryService/ListPrimaries", primary_pb2.ListPrimariesResponse())
        entries = [entry for entry in response.primaries if entry.alias == CLUSTER] or list(response.primaries)
        return entries[0].endpoint if entries else ""

    async def recoveries(self) -> list[recovery_pb2.Recovery]:
        """Return the latest recoveries, newest first."""
        response = recovery_pb2.ListRecoveriesResponse()
        listed = await self._call("RecoveryService/ListRecoveries", response, pageSize=12, view="RECOVERY_VIEW_FULL")
        return list(listed.recoveries)

    async def findings(self) -> list[analysis_pb2.Finding]:
        """Return the warnings and critical findings, including pending ones."""
        response = await self._call(
            "AnalysisService/ListFindings", analysis_pb2.ListFindingsResponse(), view="FINDING_VIEW_FULL"
        )
        return [finding for finding in response.findings if finding.severity >= analysis_pb2.SEVERITY_WARNING]

    async def advised_findings(self) -> list[analysis_pb2.Finding]:
        """Return `findings` with the advice of recovery."""
        findings = await self.findings()
        asked = [json_format.MessageToDict(finding) for finding in findings]
        response = await self._call("HealthService/Advise", health_pb2.AdviseResponse(), findings=asked)
        for finding, advice in zip(findings, response.advice, strict=True):
            finding.advice.CopyFrom(advice)
        return findings

    async def health(self) -> health_pb2.FleetHealth:
        return (await self._call("HealthService/GetHealth", health_pb2.GetHealthResponse())).fleet

    async def require_health(self) -> None:
        """Raise `AssertionError` unless the group is healthy, and each cluster counts as healthy."""
        response = await self._call("HealthService/GetHealth", health_pb2.GetHealthResponse())
        fleet, clusters = response.fleet, response.clusters
        is_group_healthy = all(
            condition.status == condition.STATUS_TRUE or condition.accepted for condition in fleet.conditions
        )
        is_excused = is_group_healthy and bool(clusters) and all(map(counts_as_healthy, clusters))
        assert fleet.verdict == health_pb2.VERDICT_HEALTHY or is_excused, fleet.summary

    async def cluster_health(self) -> health_pb2.ClusterHealth:
        response = await self._call("HealthService/GetHealth", health_pb2.GetHealthResponse(), cluster=CLUSTER)
        return response.clusters[0] if response.clusters else health_pb2.ClusterHealth()

    async def agents(self) -> dict[str, health_pb2.AgentReport]:
        """Return the reports of agents, by server."""
        response = await self._call("HealthService/GetHealth", health_pb2.GetHealthResponse())
        return {server: report for cluster in response.clusters for server, report in cluster.agents.items()}

    async def known_routers_and_agents(self) -> tuple[int, int]:
        """Return how many routers and how many agents the group has stored."""
        routers = await self._call("RegistryService/ListKnownRouters", registry_pb2.ListKnownRoutersResponse())
        agents = await self._call("RegistryService/ListKnownAgents", registry_pb2.ListKnownAgentsResponse())
        return len(routers.known_routers), len(agents.known_agents)

    async def displayed_verdicts(self) -> dict[str, str]:
        """Return the verdict of `/api/status`, of the metrics, and of the console's feed, in lower case."""
        return await asyncio.to_thread(self._displayed_verdicts)

    def _displayed_verdicts(self) -> dict[str, str]:
        def get(path: str) -> http.client.HTTPResponse:
            self._connection.request("GET", path)
            response = self._connection.getresponse()
            if (
                response.status == http.HTTPStatus.SERVICE_UNAVAILABLE
                and b"no contact with a leader" in response.peek()
            ):
                raise NodeUnavailable(f"{self._address}{path}: it has not caught up since its start")
            return response

        with self._lock, self._client.entered(), contextlib.closing(self._connection):
            try:
                verdicts = {"HTTP": json.load(get("/api/status"))["Details"]["Verdict"], "feed": "none"}
                gauge = re.search(rb"(?m)^primacy_recovery_verdict\b.* (\d)\S*$", get("/metrics").read())
                verdicts["metrics"] = verdict_word(int(gauge[1]) + 1) if gauge else "none"
                with get("/console/feed") as feed:
                    for changes in map(json.loads, itertools.islice(feed, _FEED_LINES)):
                        verdicts["feed"] = changes.get("verdict", {}).get("state", verdicts["feed"])
                        if verdicts["feed"] == verdicts["HTTP"]:
                            break
            except (OSError, http.client.HTTPException) as error:
                raise NodeUnavailable(f"{self._address}: {error}") from error
        return verdicts

    async def monitored(self) -> set[str]:
        """Return the servers whose last probe succeeded."""
        return {instance.endpoint for instance in await self.instances() if instance.reading.last_check_valid}

    async def instances(self) -> list[topology_pb2.Instance]:
        response = await self._call("DiscoveryService/GetTopology", discovery_pb2.GetTopologyResponse())
        return list(response.snapshot.instances)

    async def refresh(self, endpoint: str) -> topology_pb2.Instance:
        """Probe a server now, and return its reading."""
        response = await self._call("DiscoveryService/Refresh", discovery_pb2.RefreshResponse(), instance=endpoint)
        return response.instance

    async def leads(self) -> bool:
        response = await self._call("GroupService/GetStatus", consensus_pb2.GetStatusResponse())
        return response.role == consensus_pb2.ROLE_LEADER

    async def _call[ResponseT: Message](self, method: str, response: ResponseT, **request: object) -> ResponseT:
        path = f"/{response.DESCRIPTOR.file.package}.{method}"
        body = await asyncio.to_thread(self._post, path, json.dumps(request))
        return json_format.Parse(body, response)

    def _post(self, path: str, request: str) -> bytes:
        with self._lock, self._client.entered():
            if self._connection.host != self._address:  # The node has a new address.
                self._connection.close()
                self._connection.host = self._address
            if self._connection.sock is not None:
                with contextlib.suppress(NodeUnavailable):  # The gateway may have closed an idle connection.
                    return self._exchange(path, request)
            return self._exchange(path, request)

    def _exchange(self, path: str, request: str) -> bytes:
        try:
            self._connection.request("POST", path, request, {"Content-Type": "application/json"})
            with self._connection.getresponse() as response:
                body = response.read()
        except (OSError, http.client.HTTPException) as error:
            self._connection.close()
            raise NodeUnavailable(f"{self._address}{path}: {error}") from error
        if response.status != http.HTTPStatus.OK:
            raise NodeUnavailable(f"{self._address}{path}: {body.decode()}")
        return body


def node_environment(site: str, etc: Path, credentials: Credentials, seed: str, sites: Iterable[str]) -> dict[str, str]:
    """Write the file of a site's node, and return the variables that its services need.

    Args:
        etc: Has the certificates, and each password in a file named after its user.
        sites: Those of all nodes.
    """
    members = "".join(
        f'''
        [[consensus.members]]
        member_id = {number}
        name = "{member}"
        site = "{member}"
        address = "{node_address(member)}"
        '''
        for number, member in enumerate(sites, start=1)
    )
    file = etc / f"{site}.toml"
    file.write_text(
        f'''
        node = "{site}"
        address = "{node_address(site)}"
        metrics = true
        tls = {{ cert_file = "{site}.pem", key_file = "{site}.key", ca_file = "ca.pem" }}
        [mysql]
        user = "{credentials.management.user}"
        password_file = "{credentials.management.user}"
        reader_user = "{credentials.reader.user}"
        reader_password_file = "{credentials.reader.user}"
        replication_user = "{credentials.replication.user}"
        replication_password_file = "{credentials.replication.user}"
        tls = "required"
        tls_ca_file = "mysql/ca.pem"
        [discovery]
        seeds = {json.dumps(seed.split(","))}
        labels_query = "SELECT CONCAT('dc', SUBSTRING(@@report_host, 4, 1)) AS data_center"
        [consensus]
        profile = "wan"
        allow_volatile_store = true  # The directory may be on tmpfs.
        {members}
        '''
    )
    file.chmod(0o644)
    return {
        "PRIMACY_CONFIG": str(file),
        "PRIMACY_ALL_DATA_DIR": ".",  # Each service runs in a directory of its own.
    }
