"""A Kubernetes cluster on one machine: a control plane, CoreDNS, and hosts with kubelet, containerd and kube-proxy.

Each host has its own namespaces for network, mounts and processes, and a cgroup for its pods. It changes no setting of
the machine, and its processes end with this one. Needs root, and containerd, runc and iptables, which Docker brings.
"""

import asyncio
import contextlib
import json
import os
import secrets
import shutil
import signal
import subprocess
import sys
from collections.abc import Mapping
from pathlib import Path
from typing import Any, Final

import psutil
from cryptography.hazmat.primitives import serialization
from cryptography.hazmat.primitives.asymmetric import ec

from lab import conda
from lab.cache import cache_directory, made_once
from lab.errors import MissingPrerequisite
from lab.eventually import eventually
from lab.packages import PackageSource
from lab.process import ServerProcess
from lab.sites.network import Host, Network, address
from lab.stores import KINDS, find_program

ZONE: Final = "topology.kubernetes.io/zone"
WITHIN_S: Final = 600.0
PAUSE_IMAGE: Final = "registry.example.org/pause:1"
"""Holds the namespaces of a pod; any program that does not end will do."""

_PROGRAMS: Final = ("kubernetes-server=1.34", "kubernetes-client=1.34", "kubernetes-helm=4", "coredns=1.8")
_CNI: Final = PackageSource("CNI plugins", "bookworm", ("containernetworking-plugins",), "1.")
_CONTROL_PLANE: Final = "10.0.0.2"
_CONTROLLERS: Final = "statefulset,job,disruption,serviceaccount,persistentvolume-binder,pvc-protection,endpointslice"
_VOLUMES_PER_HOST: Final = 2
_CPU_WEIGHTS: Final = {"cpu.shares": 5 * 1024, "cpu.weight": 5 * 100}
"""That of five processes, in cgroups v1 and v2. By default, all pods of a host would compete as one process."""
_PAUSE_S: Final = 2.0

# With the times to live of kubeadm: a pod that was replaced keeps its former address in DNS for up to 30 s.
_COREFILE: Final = """
. {
    errors
    hosts hosts {
        fallthrough
    }
    kubernetes cluster.local in-addr.arpa {
        kubeconfig config test
        ttl 30
    }
}
"""
# restrict_oom_score_adj: a negative score needs CAP_SYS_RESOURCE, which root lacks in some sandboxes.
_CONTAINERD: Final = """
version = 2
disabled_plugins = ["io.containerd.internal.v1.opt"]
[plugins."io.containerd.grpc.v1.cri"]
sandbox_image = "{pause}"
restrict_oom_score_adj = true
disable_apparmor = true
cni = {{ bin_dir = "{plugins}", conf_dir = "/var/lib/cni" }}
"""
# The kubelet writes these settings of the kernel, which have no namespace, unless it reads the values that it wants.
_BOOT: Final = """
hostname "$0"
mount -t tmpfs tmpfs /run
mount --bind lib /var/lib
mount --bind log /var/log
for setting in vm/overcommit_memory=1 vm/panic_on_oom=0 kernel/panic=10 kernel/panic_on_oops=1 \
    kernel/keys/root_maxkeys=1000000 kernel/keys/root_maxbytes=25000000; do
  file=$(mktemp -p /run); echo "${setting#*=}" >"$file"; mount --bind "$file" "/proc/sys/${setting%=*}"
done
containerd --config containerd.toml --log-level warn &
until ctr version >/dev/null 2>&1; do sleep 0.2; done
ctr --namespace k8s.io images import ../images.tar
kube-proxy --kubeconfig ../config --cluster-cidr "$1" --conntrack-max-per-core 0 --oom-score-adj 0 \
  --conntrack-tcp-timeout-established 0 --conntrack-tcp-timeout-close-wait 0 &
kubelet --kubeconfig ../config --config kubelet.json --node-ip "$2" --node-labels "$3" &
wait -n
"""


class Cluster:
    """The cluster, and a workstation with kubectl, helm and primacy, whose namespace is `db`."""

    def __init__(self, directory: Path, network: Network, cleanup: contextlib.AsyncExitStack) -> None:
        """Install the programs; blocks, and needs a thread without an event loop."""
        self.directory = directory
        self._network = network
        self._cleanup = cleanup
        self._control_plane = network.add_host(_CONTROL_PLANE)
        path = ":".join((*map(str, _install_programs()), str(Path(sys.executable).parent), os.environ["PATH"]))
        self._environment = {"PATH": path, "HOME": str(directory), "KUBECONFIG": str(directory / "config")}
        if missing := [name for name in ("docker", "containerd", "ctr", "runc", "iptables") if not shutil.which(name)]:
            raise MissingPrerequisite(f"running pods needs {', '.join(missing)}: apt install docker.io")
        self._plugins = find_program(_CNI) / "usr/lib/cni"

    async def start(self, addresses: Mapping[str, str]) -> None:
        """Start the control plane, and DNS, which also knows the `addresses` of hosts outside the cluster."""
        token = secrets.token_hex()
        (self.directory / "tokens").write_text(f"{token},admin,admin,system:masters\n")
        (self.directory / "accounts.key").write_bytes(
            ec.generate_private_key(ec.SECP256R1()).private_bytes(
                serialization.Encoding.PEM, serialization.PrivateFormat.TraditionalOpenSSL, serialization.NoEncryption()
            )
        )
        etcd = KINDS[0]
        self._spawn(*etcd.command(find_program(etcd.source), self.directory / "etcd", (2379, 2380)))
        self._spawn(
            *("kube-apiserver", "--etcd-servers=http://127.0.0.1:2379", "--cert-dir=."),
            *(f"--advertise-address={_CONTROL_PLANE}", "--kubelet-preferred-address-types=InternalIP"),
            *("--token-auth-file=tokens", "--authorization-mode=RBAC", "--service-cluster-ip-range=10.96.0.0/16"),
            *("--service-account-issuer=test", "--service-account-key-file=accounts.key"),
            *("--service-account-signing-key-file=accounts.key", "--disable-admission-plugins=TaintNodesByCondition"),
        )
        await self.run(
            f"kubectl config set-cluster test --server https://{_CONTROL_PLANE}:6443 --insecure-skip-tls-verify;"
            f"kubectl config set-credentials admin --token {token};"
            "kubectl config set-context test --cluster test --user admin --namespace db;"
            "kubectl config use-context test"
        )
        await self.wait("kubectl get --raw /readyz")
        options = ("--kubeconfig=config", "--leader-elect=false", "--secure-port=0")
        self._spawn("kube-controller-manager", *options, f"--controllers={_CONTROLLERS}")
        self._spawn("kube-scheduler", *options)
        (self.directory / "hosts").write_text("".join(f"{ip} {name}\n" for name, ip in addresses.items()))
        (self.directory / "Corefile").write_text(_COREFILE)
        self._spawn("coredns")
        default = {"name": "local", "annotations": {"storageclass.kubernetes.io/is-default-class": "true"}}
        await self.create(
            "StorageClass",
            default,
            apiVersion="storage.k8s.io/v1",
            provisioner="kubernetes.io/no-provisioner",
            volumeBindingMode="WaitForFirstConsumer",
        )

    async def add_host(self, site: str) -> Host:
        """Boot a host that is named after its site, which is also its zone. It has the images of `images.tar`."""
        host = self._network.add_host(address(site, 1))
        pods = f"{host.address.removesuffix('.0.1')}.1.0/24"
        self._network.add_route(pods, host)
        root = self.directory / site
        for directory in ("log", "lib/cni"):
            (root / directory).mkdir(parents=True)
        for number in range(_VOLUMES_PER_HOST):
            (root / f"lib/volumes/{number}").mkdir(parents=True)
            await self.add_volume(f"{site}-{number}", site, f"/var/lib/volumes/{number}")
        plugin = {"type": "ptp", "ipam": {"type": "host-local", "subnet": pods, "routes": [{"dst": "0.0.0.0/0"}]}}
        (root / "lib/cni/pods.conf").write_text(json.dumps({"cniVersion": "1.0.0", "name": "pods", **plugin}))
        (root / "containerd.toml").write_text(_CONTAINERD.format(pause=PAUSE_IMAGE, plugins=self._plugins))
        (root / "kubelet.json").write_text(json.dumps(_kubelet_settings(self._create_cgroup(site))))
        self._spawn(
            *("unshare", "--mount", "--uts", "--ipc", "--pid", "--fork", "--kill-child", "--mount-proc"),
            *("bash", "-ec", _BOOT, site, pods, host.address, f"{ZONE}={site}"),
            host=host,
            directory=root,
        )
        return host

    async def add_volume(self, name: str, host_name: str, path: str) -> None:
        on_host = {"matchExpressions": [{"key": "kubernetes.io/hostname", "operator": "In", "values": [host_name]}]}
        volume = {
            "storageClassName": "local",
            "capacity": {"storage": "10Gi"},
            "accessModes": ["ReadWriteOnce"],
            "local": {"path": path},
            "nodeAffinity": {"required": {"nodeSelectorTerms": [on_host]}},
        }
        await self.create("PersistentVolume", {"name": name}, spec=volume)

    async def volume_of(self, claim: str) -> Path:
        """Return the directory that has the files of a persistent volume claim."""
        site, _, number = (await self.get(f"pvc/{claim}"))["spec"]["volumeName"].partition("-")
        return self.directory / str(site) / "lib/volumes" / str(number)

    async def run(self, script: str, manifest: object = None) -> str:
        """Return the output of shell commands that get `manifest` as JSON; raise `AssertionError` if one fails."""

        def run() -> subprocess.CompletedProcess[str]:
            with self._control_plane.entered():
                return subprocess.run(
                    ["bash", "-eo", "pipefail", "-c", script],
                    cwd=self.directory,
                    env=self._environment,
                    input=json.dumps(manifest),
                    capture_output=True,
                    text=True,
                    timeout=2 * WITHIN_S,
                    check=False,
                )

        result = await asyncio.to_thread(run)
        assert result.returncode == 0, f"{script}\n{result.stdout}{result.stderr}"
        return result.stdout

    async def wait(self, script: str) -> str:
        """Repeat shell commands until they succeed, and return their output."""

        async def attempt() -> list[str]:
            try:
                return [await self.run(script)]
            except AssertionError:
                await asyncio.sleep(_PAUSE_S)  # Each attempt starts several programs.
                raise

        return (await eventually(attempt, within=WITHIN_S))[0]

    async def get(self, name: str) -> Any:
        return json.loads(await self.run(f"kubectl get {name} --output json"))

    async def create(self, kind: str, metadata: Mapping[str, object], **fields: object) -> None:
        await self.run(
            "kubectl create --filename -", {"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields}
        )

    def _spawn(self, *command: str, host: Host | None = None, directory: Path | None = None) -> None:
        environment = (f"{name}={value}" for name, value in self._environment.items())
        with (host or self._control_plane).entered():
            process = ServerProcess(("env", "-i", *environment, *command), directory=directory or self.directory)
        self._cleanup.callback(process.wait, 60)
        self._cleanup.callback(process.signal, signal.SIGKILL)

    def _create_cgroup(self, site: str) -> str:
        """Create a cgroup in each hierarchy, and return its name."""
        name = f"primacy-test-{os.getpid()}-{site}"
        for mount in psutil.disk_partitions(all=True):
            if mount.fstype in ("cgroup", "cgroup2"):
                cgroup = Path(mount.mountpoint, name)
                cgroup.mkdir()
                self._cleanup.push_async_callback(_remove_cgroup, cgroup)
                for file, weight in _CPU_WEIGHTS.items():
                    if (cgroup / file).exists():
                        (cgroup / file).write_text(str(weight))
        return name


def _kubelet_settings(cgroup: str) -> dict[str, object]:
    return {
        "apiVersion": "kubelet.config.k8s.io/v1beta1",
        "kind": "KubeletConfiguration",
        "containerRuntimeEndpoint": "unix:///run/containerd/containerd.sock",
        "cgroupRoot": f"/{cgroup}",
        "clusterDNS": [_CONTROL_PLANE],
        "clusterDomain": "cluster.local",
        "resolvConf": "",
        "volumePluginDir": "/var/lib/kubelet/volume-plugins",
        # Only the hosts of this test reach the port.
        "authentication": {"anonymous": {"enabled": True}, "webhook": {"enabled": False}},
        "authorization": {"mode": "AlwaysAllow"},
        # The memory and the disk are the machine's, and no image could be pulled again.
        "failSwapOn": False,
        "evictionHard": {"memory.available": "0%"},
        "imageGCHighThresholdPercent": 100,
        "localStorageCapacityIsolation": False,
        "oomScoreAdj": 0,
    }


async def _remove_cgroup(cgroup: Path) -> None:
    def remove() -> bool:
        for directory, _, _ in os.walk(cgroup, topdown=False):
            Path(directory).rmdir()
        return True

    await eventually(remove, within=60, retry_on=OSError, message=f"the processes in {cgroup} end")


def _install_programs() -> list[Path]:
    roots = [cache_directory() / package.replace("=", "-") for package in _PROGRAMS]
    for package, root in zip(_PROGRAMS, roots, strict=True):
        with made_once(root) as scratch:
            if scratch:
                conda.install(package, scratch / "prefix")
    return [root / "prefix/bin" for root in roots]
