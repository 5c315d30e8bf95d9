"""Galera clusters: makes members of MariaDB servers that were deployed as primaries."""

import asyncio
import os
import shutil
from collections.abc import Sequence
from pathlib import Path
from typing import Final

import pymysql

from lab.cache import cache_directory, made_once
from lab.errors import LabError
from lab.eventually import eventually
from lab.instance import LabInstance
from lab.options import HOST
from lab.packages import PackageSource, unpack
from lab.ports import PortLease, lease_port

_SOURCE: Final = PackageSource(
    server="Galera 4",
    suite="bookworm",
    packages=("galera-4",),
    series="26.4.",
)
_SCRIPTS: Final = Path(__file__).parent / "bin"
_READY_WITHIN_S: Final = 60.0
_held: Final[list[PortLease]] = []
"""For the life of this process, as all ports of the lab are."""


class GaleraCluster:
    """The members of one cluster.

    A member that vanishes is put out after 5 s, Galera's default. On a busy machine, members lose each other with less.
    """

    def __init__(self, members: Sequence[LabInstance], provider: Path) -> None:
        """Lease the ports that the members need for each other."""
        self._members = tuple(members)
        self._provider = provider
        self._leases: dict[str, tuple[PortLease, PortLease]] = {
            each.name: (lease_port(), lease_port()) for each in members
        }
        _held.extend(lease for pair in self._leases.values() for lease in pair)

    async def start(self, member: LabInstance, *options: str) -> None:
        """Start a member and wait until it takes part.

        Raises:
            AssertionError: It does not.
        """
        await member.start(*self._options(member), *options)
        await eventually(
            lambda: _takes_part(member), within=_READY_WITHIN_S, retry_on=pymysql.err.MySQLError, message=member.name
        )

    async def found(self) -> None:
        """Start all members, each with the data of the first; they replicate to one another from then on."""
        first, *others = self._members
        await asyncio.gather(*(each.shutdown() for each in self._members))
        await self.start(first, "--wsrep-new-cluster")
        await first.shutdown()
        for each in others:
            shutil.rmtree(each.data)
            await asyncio.to_thread(shutil.copytree, first.data, each.data)
        await self.start(first, "--wsrep-new-cluster")
        for each in others:
            await self.start(each)

    def _options(self, member: LabInstance) -> tuple[str, ...]:
        group, transfer = (lease.port for lease in self._leases[member.name])
        seeds = ",".join(f"{HOST}:{lease.port}" for lease, _ in self._leases.values())
        provider = {
            "base_host": HOST,
            "base_port": group,
            "gmcast.listen_addr": f"tcp://{HOST}:{group}",
            "ist.recv_addr": f"{HOST}:{transfer}",
            "gcache.size": "16M",
        }
        return (
            "--wsrep-on=ON",
            f"--wsrep-provider={self._provider}",
            f"--wsrep-provider-options={';'.join(f'{name}={value}' for name, value in provider.items())}",
            f"--wsrep-cluster-address=gcomm://{seeds}",
            "--wsrep-cluster-name=lab",
            f"--wsrep-node-name={member.name}",
            f"--wsrep-node-address={HOST}",
            "--wsrep-sst-method=lab",
            "--wsrep-gtid-mode=ON",  # The same GTIDs everywhere, so that a replica may read from any member.
            "--innodb-autoinc-lock-mode=2",
        )


async def form_galera(*members: LabInstance) -> GaleraCluster:
    """Make servers a Galera cluster; return when all take part. What they had written is replaced by the first's data.

    Raises:
        AssertionError: One does not take part.
        ServerUnavailable: Galera cannot be installed here.
    """
    path = os.environ.get("PATH", "")
    if str(_SCRIPTS) not in path.split(os.pathsep):
        os.environ["PATH"] = os.pathsep.join((str(_SCRIPTS), path))  # Where mariadbd looks for its scripts.
    cluster = GaleraCluster(members, await asyncio.to_thread(_provider))
    await cluster.found()
    return cluster


def _provider() -> Path:
    """Return Galera's library, installed into the cache if need be."""
    root = cache_directory() / "galera-4"
    with made_once(root) as scratch:
        if scratch:
            unpack(_SOURCE, scratch, lambda line: None)
    found = next(root.glob("usr/lib/**/libgalera_smm.so"), None)
    if found is None:
        raise LabError(f"{root} has no libgalera_smm.so; remove that directory to install again")
    return found


async def _takes_part(member: LabInstance) -> bool:
    return await member.status("wsrep_ready") == "ON"
