"""How users' hosts, topologies and settings differ. Each environment changes one aspect of the installed world."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from typing import Final

from lab.sites import Environment, Naming, World
from lab.topology import InstanceSpec

_NO_REVERSE_LOOKUPS: Final = ("--skip-name-resolve",)
"""Otherwise a server makes each new client wait for DNS, also without primacy."""
_USUAL_SETTINGS: Final = (
    "--autocommit=0",
    "--sql-mode=TRADITIONAL,ONLY_FULL_GROUP_BY,ANSI_QUOTES,NO_BACKSLASH_ESCAPES",
    "--wait-timeout=10",
    "--transaction-isolation=READ-COMMITTED",
    "--default-time-zone=+05:30",
)


@dataclass(frozen=True, slots=True)
class Variant:
    """An environment of the table. By default, seeds and channels use names, and nodes have hosts of their own.

    Attributes:
        topology: Replaces the primary with two direct replicas; such an environment has no pairs. After a cell that
            has moved a replica, the next one gets a new cluster.
        bystander: A further replica that is never promoted, and has no activity.
        replica: The server of the activities, unless any replica will do.
        leaves: Replicas of replicas that get neither an activity nor a promotion rule.
        has_co_primaries: The primary also replicates from `replica`. No durability policy supports that, so the option
            files enable semi-sync.
        fleet_advises: The fleet has the mode `advise`, and only the cluster has `act`.
        renumbers: A server or a node gets another address at each restart.
        dns_hangs: The name server drops all queries from the fault until writes have resumed.
        ends_with_promotion: A promotion changes the channels that it is about, so the next cell needs a new cluster.
        excluded_activities: Activities whose commands primacy refuses there by design.
        prepare: Runs after the installation.
    """

    hosts: Environment = field(default_factory=Environment)
    server_options: tuple[str, ...] = ()
    topology: str = ""
    bystander: str = ""
    replica: str = ""
    leaves: tuple[str, ...] = ()
    has_co_primaries: bool = False
    fleet_advises: bool = False
    renumbers: bool = False
    dns_hangs: bool = False
    ends_with_promotion: bool = False
    excluded_activities: tuple[str, ...] = ()
    prepare: Callable[[World], Awaitable[None]] | None = None


async def _slow_down_dns(world: World) -> None:
    world.name_server.delay_s = 1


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


ENVIRONMENTS: Final = {
    "names": Variant(),
    "addresses": Variant(Environment(Naming.ADDRESS, Naming.ADDRESS)),
    "alias": Variant(Environment(channels=Naming.ALIAS), ends_with_promotion=True),
    "virtual-ip": Variant(Environment(channels=Naming.VIRTUAL_IP), ends_with_promotion=True),
    "ipv6": Variant(Environment(channels=Naming.ADDRESS, ipv6=True)),
    "new-addresses": Variant(Environment(named_nodes=True), renumbers=True),
    "slow-dns": Variant(server_options=_NO_REVERSE_LOOKUPS, prepare=_slow_down_dns),
    "dns-down": Variant(server_options=_NO_REVERSE_LOOKUPS, dns_hangs=True),
    "shared-hosts": Variant(Environment(shared_hosts=True)),
    "witness": Variant(Environment(witness=True)),
    "chain": Variant(topology="p@dc1 -> m@dc2(l@dc3)", replica="l", ends_with_promotion=True),
    "tree": Variant(topology="p@dc1 -> m1@dc2(l1@dc2) m2@dc3(l2@dc3)", leaves=("l1", "l2"), ends_with_promotion=True),
    "co-primaries": Variant(
        replica="r1",
        has_co_primaries=True,
        ends_with_promotion=True,
        excluded_activities=("after-policy", "after-rebuild"),
        prepare=_declare_partner,
    ),
    "two-sources": Variant(bystander="reports", prepare=_add_second_source),
    "settings": Variant(server_options=_USUAL_SETTINGS),
    "advise": Variant(fleet_advises=True),
}
