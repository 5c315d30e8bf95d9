"""How users' hosts, topologies and settings differ. An environment combines a network and a deployment."""

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from pathlib import Path
from typing import Final

from lab import Flavor
from lab.encryption import encryption_options
from lab.sites import Environment, Naming, World
from lab.topology import InstanceSpec

_USUAL_SETTINGS: Final = (
    "--autocommit=0",
    "--sql-mode=TRADITIONAL,ONLY_FULL_GROUP_BY,ANSI_QUOTES,NO_BACKSLASH_ESCAPES",
    "--wait-timeout=10",
    "--transaction-isolation=READ-COMMITTED",
    "--default-time-zone=+05:30",
)


@dataclass(frozen=True, slots=True)
class Network:
    """How hosts find each other. By default, seeds and channels use names, and DNS works.

    Attributes:
        renumbers: A server or a node gets another address at each restart.
        dns_delay_s: How long the name server takes for each answer.
        dns_hangs: The name server drops all queries from the fault until writes have resumed.
        excluded_deployments: Deployments that cannot be built in this network.
    """

    hosts: Environment = field(default_factory=Environment)
    renumbers: bool = False
    has_semi_sync_cells: bool = False
    dns_delay_s: float = 0
    dns_hangs: bool = False
    excluded_deployments: tuple[str, ...] = ()

    @property
    def server_options(self) -> tuple[str, ...]:
        """With reverse lookups, a server makes each new client wait for DNS, also without primacy."""
        return ("--skip-name-resolve",) if self.dns_delay_s or self.dns_hangs else ()


@dataclass(frozen=True, slots=True)
class Deployment:
    """What runs on the hosts. By default, a primary has only direct replicas, and nodes have hosts of their own.

    Attributes:
        topology: Replaces the primary with two direct replicas; such a deployment has no pairs. After a cell that has
            moved a replica, the next one gets a new cluster.
        bystander: A further replica that is never promoted, and has no activity.
        replica: The server of the activities, unless any replica will do.
        leaves: Replicas of replicas that get neither an activity nor a promotion rule.
        has_co_primaries: The primary also replicates from `replica`.
        has_semi_sync_cells: It also runs with the durability `semi-sync`; the others have only the default.
        has_shared_hosts: Each node runs on the host of a server.
        has_witness: The third node reaches no server.
        fleet_advises: The fleet has the mode `advise`, and only the cluster has `act`.
        excluded_activities: Activities whose commands primacy refuses there by design.
        is_hardened: The servers also have `hardened_options`.
        prepare: Runs after the installation.
    """

    server_options: tuple[str, ...] = ()
    topology: str = ""
    bystander: str = ""
    replica: str = ""
    leaves: tuple[str, ...] = ()
    has_semi_sync_cells: bool = False
    has_co_primaries: bool = False
    has_shared_hosts: bool = False
    has_witness: bool = False
    fleet_advises: bool = False
    excluded_activities: tuple[str, ...] = ()
    is_hardened: bool = False
    prepare: Callable[[World], Awaitable[None]] | None = None


def hardened_options(flavor: Flavor, directory: Path) -> tuple[str, ...]:
    """Return the server options that security guides ask for; a key file is created in `directory`."""
    common = (
        "--require-secure-transport=ON",
        "--performance-schema=OFF",
        "--local-infile=OFF",
        "--default-password-lifetime=3650",  # The lab's accounts are as old as its cache.
    )
    if flavor is Flavor.MARIADB:
        return (*common, *encryption_options(directory))
    return (*common, "--plugin-load-add=connection_control.so")


async def _declare_partner(world: World) -> None:
    await world.require(f"cluster partner set {world.servers[1]} --reason benchmark")


async def _add_second_source(world: World) -> None:
    """Let the last server also replicate from the primary of another cluster, which primacy only observes."""
    reports, crm = world.servers[-1], await world.add_cluster(InstanceSpec("crm", "dc3"))
    domain = ("SET SESSION gtid_domain_id = 1",) if crm.mariadb else ()
    await crm.sql(*domain, "CREATE DATABASE crm", "CREATE TABLE crm.customers (id INT PRIMARY KEY)")
    await reports.replicate_from(crm, world.credentials.replication, channel="crm")
    await world.require(f"discover {crm}")
    await world.require(f"cluster name set {crm} crm")
    await world.require("policy set crm --mode observe --reason benchmark")


NETWORKS: Final = {
    "names": Network(has_semi_sync_cells=True),
    "addresses": Network(Environment(Naming.ADDRESS, Naming.ADDRESS)),
    "alias": Network(Environment(channels=Naming.ALIAS), excluded_deployments=("co-primaries",)),
    "virtual-ip": Network(Environment(channels=Naming.VIRTUAL_IP), excluded_deployments=("co-primaries",)),
    "ipv6": Network(Environment(channels=Naming.ADDRESS, ipv6=True)),
    # The lab can change a host's address only while nothing runs there, and blocks a witness by its address.
    "new-addresses": Network(
        Environment(named_nodes=True), renumbers=True, excluded_deployments=("shared-hosts", "witness")
    ),
    "slow-dns": Network(dns_delay_s=1),
    "dns-down": Network(dns_hangs=True),
}
DEPLOYMENTS: Final = {
    "shared-hosts": Deployment(has_shared_hosts=True),
    "witness": Deployment(has_witness=True),
    "chain": Deployment(topology="p@dc1 -> m@dc2(l@dc3)", replica="l"),
    "tree": Deployment(topology="p@dc1 -> m1@dc2(l1@dc2) m2@dc3(l2@dc3)", leaves=("l1", "l2")),
    "co-primaries": Deployment(
        replica="r1",
        has_co_primaries=True,
        excluded_activities=("after-policy", "after-rebuild"),
        prepare=_declare_partner,
    ),
    "two-sources": Deployment(bystander="reports", prepare=_add_second_source),
    "settings": Deployment(server_options=_USUAL_SETTINGS),
    "hardened": Deployment(is_hardened=True),
    "advise": Deployment(fleet_advises=True, has_semi_sync_cells=True),
}
