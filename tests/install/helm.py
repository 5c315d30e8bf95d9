"""`python -m tests.install.helm`: docs/how-to/kubernetes.md against a real control plane. Needs root.

There is no kubelet, so no pod runs. In its place, the test starts the commands of the containers as processes of this
environment, each pod in a network namespace, with the variables and files that the API server has for it.
"""

from __future__ import annotations

import asyncio
import base64
import contextlib
import http.client
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
from collections.abc import Iterable, Mapping
from pathlib import Path
from typing import Any, Final

from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from tests.install.page import REPOSITORY, commands_of
from tests.support.eventually import eventually
from tests.support.lab import conda
from tests.support.lab.cache import cache_directory, made_once
from tests.support.lab.directory import RunDirectory
from tests.support.lab.errors import LabError
from tests.support.lab.ports import lease_port
from tests.support.lab.process import ServerProcess
from tests.support.lab.stores import KINDS, StoreServer
from tests.support.lab.tls import unverified
from tests.support.sites import require_privileges
from tests.support.sites.network import Host, Network

_PROGRAMS: Final = ("kubernetes-server=1.34", "kubernetes-client=1.34", "kubernetes-helm=4")
_ZONE: Final = "topology.kubernetes.io/zone"
_HOSTS: Final = {"a1": ("a", 64), "a2": ("a", 64), "a3": ("a", 64), "b1": ("b", 1), "c1": ("c", 1)}
"""Name -> zone and GiB of memory. The scheduler prefers large hosts, and those are all in one zone."""
_WITHIN_S: Final = 180.0

# As a container runtime would: the pod's own /etc/hosts and volumes, and the image's working directory.
_CONTAINER: Final = """
mount -t overlay overlay -o "lowerdir=$0/etc:/etc" /etc
mount --bind "$0/lib" /var/lib
cd /var/lib/primacy
exec "$@"
"""


class Cluster:
    """A control plane on loopback, and a workstation with kubectl, helm and primacy."""

    def __init__(self, directory: Path, cleanup: contextlib.AsyncExitStack) -> None:
        self.directory = directory
        self._cleanup = cleanup
        path = (*map(str, _install_programs()), str(Path(sys.executable).parent), os.environ["PATH"])
        self._environment = {"PATH": ":".join(path), "HOME": str(directory), "KUBECONFIG": str(directory / "config")}

    async def start(self) -> None:
        etcd = await self._cleanup.enter_async_context(StoreServer(KINDS[0], self.directory))
        port, token = lease_port(), secrets.token_hex()
        self._cleanup.callback(port.release)
        (self.directory / "tokens").write_text(f"{token},admin,admin,system:masters\n")
        (self.directory / "accounts.key").write_bytes(
            ec.generate_private_key(ec.SECP256R1()).private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
            )
        )
        self.spawn(
            *("kube-apiserver", f"--etcd-servers={etcd.address.replace('etcd:', 'http:')}", "--cert-dir=."),
            *("--bind-address=127.0.0.1", f"--secure-port={port.port}", "--advertise-address=192.0.2.1"),
            *("--token-auth-file=tokens", "--authorization-mode=RBAC", "--service-cluster-ip-range=10.96.0.0/16"),
            *("--service-account-issuer=test", "--service-account-key-file=accounts.key"),
            *("--service-account-signing-key-file=accounts.key", "--disable-admission-plugins=TaintNodesByCondition"),
        )
        self.run(
            f"kubectl config set-cluster test --server https://127.0.0.1:{port.port} --insecure-skip-tls-verify;"
            f"kubectl config set-credentials admin --token {token};"
            "kubectl config set-context test --cluster test --user admin --namespace db;"
            "kubectl config use-context test"
        )
        await self.wait("kubectl get --raw /readyz")
        options = ("--kubeconfig=config", "--leader-elect=false", "--secure-port=0")
        controllers = "statefulset,disruption,serviceaccount,persistentvolume-binder"
        self.spawn("kube-controller-manager", *options, f"--controllers={controllers}")
        self.spawn("kube-scheduler", *options)

    def spawn(self, *command: str, variables: Mapping[str, str] | None = None) -> ServerProcess:
        environment = (f"{name}={value}" for name, value in {**self._environment, **(variables or {})}.items())
        process = ServerProcess(("env", "-i", *environment, *command), directory=self.directory)
        self._cleanup.callback(process.wait, 60)
        self._cleanup.callback(process.signal, signal.SIGKILL)
        return process

    def run(self, script: str, manifest: object = None) -> str:
        """Return the output of shell commands that get `manifest` as JSON; raise `AssertionError` if one fails."""
        result = subprocess.run(
            ["bash", "-ec", script],
            cwd=self.directory,
            env=self._environment,
            input=json.dumps(manifest),
            capture_output=True,
            text=True,
            timeout=_WITHIN_S,
            check=False,
        )
        assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"
        return result.stdout

    async def wait(self, script: str) -> None:
        await eventually(
            lambda: asyncio.to_thread(self.run, f"{script} || {{ sleep 1; exit 1; }}; echo"), within=_WITHIN_S
        )

    def get(self, name: str) -> Any:
        return json.loads(self.run(f"kubectl get {name} --output json"))

    def create(self, kind: str, name: str, labels: Mapping[str, str], **fields: object) -> None:
        manifest = {"apiVersion": "v1", "kind": kind, "metadata": {"name": name, "labels": labels}, **fields}
        self.run("kubectl create --filename -", manifest)


def _install_programs() -> list[Path]:
    roots = [cache_directory() / package.replace("=", "-") for package in _PROGRAMS]
    for package, root in zip(_PROGRAMS, roots, strict=True):
        with made_once(root) as scratch:
            if scratch:
                conda.install(package, scratch / "prefix")
    return [root / "prefix/bin" for root in roots]


def _prepare(cluster: Cluster) -> None:
    """Create what the page assumes: hosts, volumes, the namespace, the chart and two passwords."""
    cluster.create("Namespace", "db", {"pod-security.kubernetes.io/enforce": "restricted"})
    for name, (zone, memory) in _HOSTS.items():
        resources = {"cpu": str(memory), "memory": f"{memory}Gi", "pods": "10"}
        cluster.create("Node", name, {"kubernetes.io/hostname": name, _ZONE: zone}, status={"allocatable": resources})
        volume = {"capacity": {"storage": "10Gi"}, "accessModes": ["ReadWriteOnce"], "hostPath": {"path": "/unused"}}
        cluster.create("PersistentVolume", name, {}, spec=volume)
    cluster.run(f"ln -s '{REPOSITORY}/deploy' deploy; echo secret | tee password reader_password")


def _start_containers(cluster: Cluster, pod: Any, hosts: Mapping[str, Host]) -> list[ServerProcess]:
    """Start the processes of a pod on an empty volume."""
    name = pod["metadata"]["name"]
    root = cluster.directory / name
    shutil.rmtree(root, ignore_errors=True)
    for directory in ("etc/primacy", "lib/primacy"):
        (root / directory).mkdir(parents=True)
    domain = f"{pod['spec']['subdomain']}.{pod['metadata']['namespace']}.svc.cluster.local"
    entries = (f"{host.address} {other}.{domain}\n" for other, host in hosts.items())
    (root / "etc/hosts").write_text("127.0.0.1 localhost\n" + "".join(entries))
    for file, content in cluster.get("configmap/primacy")["data"].items():
        (root / "etc/primacy" / file).write_text(content)
    for file, content in cluster.get("secret/primacy")["data"].items():
        (root / "etc/primacy" / file).write_bytes(base64.b64decode(content))
    command = ("unshare", "--mount", "sh", "-ec", _CONTAINER, str(root))
    with hosts[name].entered():
        return [
            cluster.spawn(*command, *container["command"], variables=_variables(container, name))
            for container in pod["spec"]["containers"]
        ]


def _variables(container: Any, pod_name: str) -> dict[str, str]:
    return {entry["name"]: entry.get("value", pod_name).replace("$(POD)", pod_name) for entry in container["env"]}


def _exec_prefix(pod: Any, host: Host) -> str:
    """Return the shell words that take the place of `kubectl exec POD --`."""
    name = pod["metadata"]["name"]
    variables = " ".join(map("=".join, _variables(pod["spec"]["containers"][-1], name).items()))
    return f"nsenter --net={host.namespace} unshare --mount sh -ec '{_CONTAINER}' $PWD/{name} env {variables}"


def _kill(processes: Iterable[ServerProcess]) -> None:
    for process in processes:
        process.signal(signal.SIGKILL)
        process.wait(60)


def _is_ready(pod: Any, host: Host) -> bool:
    (probe,) = (item["readinessProbe"]["httpGet"] for item in pod["spec"]["containers"] if "readinessProbe" in item)
    with host.entered():
        connection = http.client.HTTPSConnection(host.address, probe["port"], timeout=10, context=unverified())
        with contextlib.closing(connection):
            connection.request("GET", probe["path"])
            response = connection.getresponse()
            assert response.status == 200, response.read()
    return True


async def _replace_member(
    cluster: Cluster, pods: Mapping[str, Any], hosts: Mapping[str, Host], processes: Iterable[ServerProcess]
) -> None:
    """Take the volume of primacy-1 away, and follow "A lost volume"."""
    pod, in_other_pod = pods["primacy-1"], _exec_prefix(pods["primacy-0"], hosts["primacy-0"])
    _kill(processes)
    processes = _start_containers(cluster, pod, hosts)
    await cluster.wait(f"{_exec_prefix(pod, hosts['primacy-1'])} primacy consensus inspect | grep 'lost its promises'")

    template = cluster.get("statefulset/primacy")["spec"]["template"]
    script = (REPOSITORY / "docs/how-to/kubernetes.md").read_text().partition("## A lost volume")[2].split("```")[1]
    script = script.removeprefix("sh").replace("kubectl --namespace db exec primacy-0 --", in_other_pod)
    cluster.run(script.replace("delete", "delete --dry-run=server"))  # Only a kubelet would complete the deletion.
    assert cluster.get("statefulset/primacy")["spec"]["template"] == template, "the other pods would be restarted"
    _kill(processes)
    _start_containers(cluster, pod, hosts)
    await cluster.wait(f"{in_other_pod} primacy consensus members | grep -E 'primacy-1 +6 +voter'")
    await eventually(lambda: _is_ready(pod, hosts["primacy-1"]), within=_WITHIN_S, retry_on=OSError)


async def _check(cluster: Cluster, network: Network) -> None:
    await cluster.start()
    _prepare(cluster)
    for command in commands_of("kubernetes.md"):
        print(f"$ {command.text}", flush=True)
        cluster.run(command.text)

    await cluster.wait("kubectl wait --timeout 5s --for condition=PodScheduled pod/primacy-{0,1,2}")
    pods = {pod["metadata"]["name"]: pod for pod in cluster.get("pods")["items"]}
    zones = sorted(_HOSTS[pod["spec"]["nodeName"]][0] for pod in pods.values())
    assert zones == ["a", "b", "c"], zones
    print("three pods are admitted as restricted, and scheduled in three zones")

    hosts = {name: network.add_host(f"10.1.0.{number}") for number, name in enumerate(pods, start=1)}
    processes = {name: _start_containers(cluster, pod, hosts) for name, pod in pods.items()}
    for name, pod in pods.items():
        await eventually(lambda: _is_ready(pod, hosts[name]), within=_WITHIN_S, retry_on=OSError, message=name)  # noqa: B023
        status = {"status": {"phase": "Running", "conditions": [{"type": "Ready", "status": "True"}]}}
        cluster.run(f"kubectl patch pod {name} --subresource status --patch-file /dev/stdin", status)
    print("their commands, run as plain processes, pass the readiness probe")
    in_pod = _exec_prefix(pods["primacy-0"], hosts["primacy-0"])
    await cluster.wait(f"{in_pod} primacy consensus status >status")
    print(cluster.run("cat status"), end="")
    await _replace_member(cluster, pods, hosts, processes["primacy-1"])
    print("a pod that lost its volume is quarantined, and votes again after the commands of the page")

    def evict(name: str) -> str:
        eviction = {"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": name}}
        return cluster.run(
            f"kubectl create --raw /api/v1/namespaces/db/pods/{name}/eviction -f - 2>&1 || true", eviction
        )

    await cluster.wait("kubectl wait --timeout 5s --for jsonpath={.status.disruptionsAllowed}=1 pdb/primacy")
    assert "Success" in (answer := evict("primacy-0")), answer
    assert "disruption budget" in (answer := evict("primacy-1")), answer
    print("the disruption budget allows one eviction, and refuses a second")

    cluster.run("helm upgrade primacy deploy/helm --reuse-values --set image=primacy:next")
    answer = cluster.run("helm upgrade primacy deploy/helm --reuse-values --set nodes=5 2>&1 || true")
    assert "cannot be changed" in answer, answer
    print("an upgrade to another image is accepted, one to another number of nodes is refused")
    print("NO POD WAS RUN: there is no kubelet, so the image, the volumes and the cluster's DNS are not tested")


async def _main() -> None:
    require_privileges()
    async with contextlib.AsyncExitStack() as cleanup:
        directory = RunDirectory(Path(tempfile.gettempdir()))
        cleanup.callback(directory.remove)
        network = cleanup.enter_context(contextlib.closing(Network()))
        try:
            await _check(await asyncio.to_thread(Cluster, directory.path, cleanup), network)
        except AssertionError:
            print((directory.path / "output.log").read_text()[-8000:])
            raise


if __name__ == "__main__":
    try:
        asyncio.run(_main())
    except LabError as error:
        sys.exit(str(error))
