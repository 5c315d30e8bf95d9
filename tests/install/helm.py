"""`python -m tests.install.helm`: follow docs/how-to/deploy.md on three hosts with kubelets. Needs root and Docker.

The MySQL servers are outside the cluster. An application writes through the Service of the primary all the time.
"""

import asyncio
import contextlib
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import yaml

from lab import Account
from lab.directory import RunDirectory
from lab.errors import LabError, MissingPrerequisite
from lab.eventually import eventually
from lab.sites import SITES, SQL_ERRORS, Server, require_privileges
from lab.sites.application import Application, Ledger
from lab.sites.network import Host, Network
from lab.sites.server import connect
from tests.install.helm_servers import start_servers
from tests.install.kubernetes import PAUSE_IMAGE, WITHIN_S, ZONE, Cluster
from tests.install.page import REPOSITORY, commands_of

_PAGE: Final = "how-to/deploy.md"
_IMAGE: Final = "registry.example.org/primacy:VERSION"
_ROUTER_IMAGE: Final = "registry.example.org/haproxy:debian"
_UNEVEN_HOSTS: Final = {"a1": ("a", 64), "a2": ("a", 64), "a3": ("a", 64), "b1": ("b", 1), "c1": ("c", 1)}
"""Name -> zone and GiB of memory. The scheduler prefers large hosts, and those are all in one zone."""
_PRIMACY: Final = "kubectl exec primacy-0 -- primacy"
_DIAGNOSIS: Final = """
kubectl get pods,pvc --output wide; kubectl get events --field-selector type=Warning
for pod in $(kubectl get pods --output name); do kubectl logs $pod --all-containers --prefix --tail 15 || true; done
"""


class Release:
    """The installed chart, the servers that it manages, and the writes of the application."""

    def __init__(self, cluster: Cluster, servers: Sequence[Server]) -> None:
        self.cluster = cluster
        self.servers = servers
        self.ledger = Ledger()
        self._start_s = time.monotonic()

    def report(self, text: str) -> None:
        print(f"[{time.monotonic() - self._start_s:4.0f} s] {text}", flush=True)

    async def follow(self, section: str) -> None:
        """Run the commands of a section of the page. Only a check may be repeated."""
        for command in commands_of(_PAGE, section):
            self.report(f"$ {command.text}")
            output = await (self.cluster.wait if command.only_checks else self.cluster.run)(command.text)
            if " -- primacy " in command.text:
                print(output, end="", flush=True)

    async def healthy(self) -> None:
        """Wait until all services of all nodes are serving, and a failover would succeed."""
        await self.cluster.wait(f"{_PRIMACY} node wait")
        self.report((await self.cluster.wait(f"{_PRIMACY} status")).strip().splitlines()[0])

    async def primary(self) -> Server:
        """Return the server that acknowledges the next write, after checking that it has all earlier ones."""
        now = time.time()
        writes = await eventually(lambda: self.ledger.since(now), within=WITHIN_S, message="a write is acknowledged")
        primary = next(server for server in self.servers if server.endpoint == writes[0].server)
        acknowledged = {write.row for write in self.ledger.since(0)}
        assert not (lost := acknowledged - await primary.rows()), f"{primary} lacks the rows {sorted(lost)}"
        return primary

    async def pod_addresses(self, name: str) -> set[str]:
        pods = await self.cluster.get(f"pods --selector app.kubernetes.io/name={name}")
        return {pod["status"]["podIP"] for pod in pods["items"]}

    async def service_address(self, name: str) -> str:
        """Return the address that the name of a Service has in a pod."""
        return (await self.cluster.wait(f"kubectl exec primacy-0 -- getent ahostsv4 {name}")).split()[0]


def _build_images(archive: Path) -> None:
    """Build the images of primacy, HAProxy and the sandbox of a pod, and save them in one file."""
    if subprocess.run(["docker", "info"], capture_output=True, check=False).returncode != 0:
        raise MissingPrerequisite("building the image needs a running Docker engine")
    print("building the images", flush=True)
    build = ("docker", "build", "--quiet", "--network=host", "--build-arg=PYTHON_IMAGE", "--tag")
    subprocess.run([*build, _IMAGE, REPOSITORY], check=True)
    subprocess.run(
        [*build, _ROUTER_IMAGE, "-"], input=(REPOSITORY / "compose/haproxy.Dockerfile").read_bytes(), check=True
    )
    pause = f'FROM {_ROUTER_IMAGE}\nUSER 65535\nENTRYPOINT ["sleep", "infinity"]\n'
    subprocess.run(["docker", "build", "--quiet", "--tag", PAUSE_IMAGE, "-"], input=pause.encode(), check=True)
    subprocess.run(["docker", "save", "--output", archive, _IMAGE, _ROUTER_IMAGE, PAUSE_IMAGE], check=True)


def _copy_chart(directory: Path) -> None:
    """Copy the chart with other defaults: an image that the hosts have, and timers for hosts that share their cores."""
    file = Path(shutil.copytree(REPOSITORY / "deploy/helm", directory / "deploy/helm"), "values.yaml")
    values = yaml.safe_load(file.read_text())
    values["router"]["image"] = _ROUTER_IMAGE
    values["config"] += '[consensus]\nprofile = "wan"\n'
    file.write_text(yaml.safe_dump(values))


async def _check_placement(release: Release) -> None:
    """Let the scheduler place the pods on hosts that exist only as objects."""
    cluster = release.cluster
    await cluster.create("Namespace", {"name": "placement"})
    for name, (zone, memory) in _UNEVEN_HOSTS.items():
        resources = {"cpu": str(memory), "memory": f"{memory}Gi", "pods": "10"}
        metadata = {"name": name, "labels": {"kubernetes.io/hostname": name, ZONE: zone}}
        await cluster.create("Node", metadata, status={"allocatable": resources})
        await cluster.add_volume(name, name, "/unused")
    await cluster.run("helm install primacy deploy/helm --namespace placement --set image=none,secretName=none")
    await cluster.wait("kubectl --namespace placement wait --for condition=PodScheduled pod/primacy-{0,1,2}")
    pods = (await cluster.get("pods --namespace placement"))["items"]
    zones = sorted(_UNEVEN_HOSTS[pod["spec"]["nodeName"]][0] for pod in pods)
    assert zones == ["a", "b", "c"], zones
    await cluster.run("helm uninstall primacy --namespace placement; kubectl delete nodes --all")
    release.report("the pods are spread over three zones, although the large hosts are in one")


async def _check_mounts(release: Release) -> None:
    passwords = {"analysis": [], "discovery": ["reader_password"], "recovery": ["password", "reader_password"]}
    for container, expected in passwords.items():
        listing = await release.cluster.run(f"kubectl exec primacy-0 --container {container} -- ls /etc/primacy")
        assert [name for name in listing.split() if not name.endswith(".toml")] == ["ca.pem", *expected], listing
    release.report("each container has only its own passwords")


async def _check_reads(release: Release, client: Host, account: Account) -> None:
    address = await release.service_address("primacy-shop-replicas")
    primary = await release.primary()
    replicas = {server.host.address for server in release.servers if server is not primary}
    reached: set[str] = set()

    def read() -> bool:
        with connect(client, address, account, 10) as connection, connection.cursor() as cursor:
            cursor.execute("SELECT @@report_host AS host")
            reached.add(cursor.fetchall()[0]["host"])
        return reached >= replicas

    await eventually(lambda: asyncio.to_thread(read), within=WITHIN_S, retry_on=SQL_ERRORS, message=lambda: reached)
    release.report("the Service of the replicas leads to both")


async def _update_nodes(release: Release) -> None:
    """Replace every node by a pod with another address. The application must not notice."""
    cluster = release.cluster
    nodes, routers = await release.pod_addresses("primacy"), await release.pod_addresses("primacy-router")
    start_time, primary = time.time(), await release.primary()
    config = (await cluster.get("configmap/primacy"))["data"]["primacy-0.toml"].partition("[[consensus.members]]")[0]
    (cluster.directory / "values.yaml").write_text(json.dumps({"config": f'log_level = "INFO"\n{config}'}))
    await release.follow("Change settings and upgrade")
    assert not nodes & await release.pod_addresses("primacy")
    assert routers == await release.pod_addresses("primacy-router")
    await release.healthy()
    assert await release.primary() is primary
    rows = [write.row for write in release.ledger.since(start_time)]
    assert rows == list(range(rows[0], rows[-1] + 1)), "a write has failed"
    release.report(f"all nodes have other addresses; none of the {len(rows)} writes meanwhile has failed")

    refusal = await cluster.run("helm upgrade primacy deploy/helm --reuse-values --set nodes=5 2>&1 || true")
    assert "cannot be changed" in refusal, refusal


async def _kill_primary(release: Release) -> None:
    old_primary = await release.primary()
    release.report(f"kill -9 of {old_primary.spec.name}")
    kill_time = time.time()
    await old_primary.kill()
    new_primary = await release.primary()
    first = next(write for write in release.ledger.since(0) if write.server == new_primary.endpoint)
    outage_s = first.acknowledge_time - kill_time
    release.report(f"the Service leads to {new_primary.spec.name} after {outage_s:.1f} s; no write is lost")
    await old_primary.start()
    await release.healthy()


async def _replace_routers(release: Release) -> None:
    await release.cluster.run(
        "kubectl rollout restart statefulset/primacy-router; kubectl rollout status statefulset/primacy-router"
    )
    await release.primary()
    await release.healthy()  # Not so if the former pods counted as silent routers.
    release.report("the routers were replaced; no write is lost")


async def _lose_volume(release: Release) -> None:
    cluster = release.cluster
    volume = await cluster.volume_of("data-primacy-1")
    volume.rename(volume.with_name("lost"))  # The running pod keeps it.
    volume.mkdir()
    await cluster.run("kubectl delete pod primacy-1")
    await cluster.wait("kubectl exec primacy-1 -- primacy node inspect | grep 'lost its promises'")
    release.report("primacy-1 has lost its volume, and does not vote")
    template = (await cluster.get("statefulset/primacy"))["spec"]["template"]
    upgrade = "helm upgrade primacy deploy/helm --reuse-values --set resources.requests.cpu=99m --timeout 45s"
    assert "pre-upgrade" in (answer := await cluster.run(f"{upgrade} 2>&1 || true")), answer
    await cluster.wait("kubectl logs job/primacy-upgrade-wait | grep '^primacy-1.* is not ready'")
    release.report("an upgrade waits for it, and replaces no other pod")
    await release.follow("A lost volume")
    assert (await cluster.get("statefulset/primacy"))["spec"]["template"] == template, "the other pods are restarted"
    await cluster.wait(f"{_PRIMACY} node list | grep -E 'primacy-1 +6 +voter'")
    await release.healthy()


async def _evict(release: Release) -> None:
    async def evict(name: str) -> str:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        path = f"/api/v1/namespaces/db/pods/{name}/eviction"
        return await release.cluster.run(f"kubectl create --raw {path} --filename - 2>&1 || true", eviction)

    await release.cluster.wait("kubectl wait --for jsonpath={.status.disruptionsAllowed}=1 pdb/primacy")
    assert "Success" in (answer := await evict("primacy-0")), answer
    assert "disruption budget" in (answer := await evict("primacy-1")), answer
    release.report("the disruption budget allows one eviction, and refuses a second")


async def _check(cluster: Cluster, network: Network, cleanup: contextlib.AsyncExitStack) -> None:
    applications = cleanup.enter_context(contextlib.ExitStack())  # Closed after the servers have ended.
    servers, credentials = await start_servers(network, cluster.directory, cleanup)
    release = Release(cluster, servers)
    await cluster.start({server.spec.name: server.host.address for server in servers})

    _copy_chart(cluster.directory)
    (cluster.directory / "password").write_text(credentials.management.password)
    (cluster.directory / "reader_password").write_text(credentials.reader.password)
    await cluster.create("Namespace", {"name": "db", "labels": {"pod-security.kubernetes.io/enforce": "restricted"}})

    await _check_placement(release)
    hosts = [await cluster.add_host(site) for site in SITES]
    await cluster.wait(f"kubectl wait --for condition=Ready node {' '.join(SITES)}")
    release.report("three kubelets are ready")

    await release.follow("Install the chart")
    await _check_mounts(release)
    await release.follow("A Service that follows the primary")
    address = await release.service_address("primacy-shop-primary")
    applications.callback(Application(hosts[0], address, credentials.app, release.ledger).close)
    assert await release.primary() is servers[0]
    await _check_reads(release, hosts[1], credentials.app)
    await _update_nodes(release)
    await _kill_primary(release)  # The routers now depend on gateways that were not there when they started.
    await _replace_routers(release)
    await _lose_volume(release)
    await _evict(release)
    await release.primary()
    release.report(f"the primary has all {len(release.ledger.writes)} acknowledged writes")


async def _main() -> None:
    require_privileges()
    os.environ["PATH"] += ":/usr/sbin:/sbin"
    async with contextlib.AsyncExitStack() as cleanup:
        directory = RunDirectory(Path(tempfile.gettempdir()))
        cleanup.callback(directory.remove)
        network = cleanup.enter_context(contextlib.closing(Network()))
        cluster = await asyncio.to_thread(Cluster, directory.path, network, cleanup)
        _build_images(directory.path / "images.tar")
        try:
            await _check(cluster, network, cleanup)
        except AssertionError:
            for log in (directory.path / "output.log", *directory.path.glob("dc*/output.log")):
                print(f"--- {log}\n{log.read_text()[-3000:]}")
            with contextlib.suppress(AssertionError):
                print(await cluster.run(_DIAGNOSIS))
            raise


if __name__ == "__main__":
    try:
        asyncio.run(_main())
    except LabError as error:
        sys.exit(str(error))
