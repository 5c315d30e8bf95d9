"""Manages standbys, the groups of disaster-recovery replicas: their topology, lag and promotion. Pure.

A standby is stored as a named part (subcluster) of the cluster that it replicates from, so the rules of one writer and
one recovery at a time cover both. Only its list of members is stored. The standby's own top server, called its primary,
is the member whose source is outside the standby.
"""

from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from datetime import timedelta

from services.recovery.core.model.cluster.drift import drift_of
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.cluster.situation import Situation, describe_unreachable, instance_of
from services.recovery.core.model.errors import PlanRefused
from services.recovery.core.model.plan import PlanRefusal
from services.recovery.core.model.servers.positions import get_received
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.servers.replicate_from import why_not_replicate_from
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.candidates.eligibility import why_no_source
from services.recovery.core.procedures.durability.semi_sync import applier_waits_forever
from services.recovery.core.rules.decision.decision import Action, DecisionInput, Row
from services.shared.registry.policy import Mode
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import REPLACED, Role
from services.shared.topology.snapshot import TopologySnapshot


@dataclass(frozen=True, slots=True)
class Standby:
    """The state of a standby, a named group of disaster-recovery replicas; fields as in `cluster.proto`."""

    name: str
    primary: InstanceKey | None
    members: tuple[InstanceKey, ...]
    lag: timedelta | None = None
    missing_transactions: int | None = None
    problem: str = ""


def list_subcluster_servers(record: ClusterRecord, snapshot: TopologySnapshot, subcluster: str) -> list[Instance]:
    """Return the last probe results of a subcluster's servers, ordered by endpoint."""
    by_key = {snapshot.known_as(member.endpoint): member.subcluster for member in record.members if member.subcluster}
    return [instance_of(snapshot, key) for key in sorted(by_key) if by_key[key] == subcluster]


def find_roots(record: ClusterRecord | None, servers: Sequence[Instance]) -> list[Instance]:
    """Return the roots of the replication trees among `servers`, the one best suited as the source of all first.

    A root replicates from none of the other `servers`. primacy re-points the other roots to the first one. Gaining
    replicas only raises a root's rank, so the choice is stable while they are moved.
    """
    keys = {server.key for server in servers}

    def rank(top: Instance) -> tuple[object, ...]:
        is_following = top.responds and bool(top.sources)
        replica_count = sum(top.key in server.sources for server in servers)
        return not is_following, not _can_lead(record, top), -replica_count, top.promotion_rule.value, top.key

    return sorted((server for server in servers if keys.isdisjoint(server.sources)), key=rank)


def _can_lead(record: ClusterRecord | None, server: Instance) -> bool:
    """Return whether a replica can be the source for the rest of its standby.

    It must be read-only, log all that it replicates, and have no delay, errant transactions or data drift.
    """
    is_clean = server.read_only is True and not server.errant_gtid_set
    member = None if record is None else record.member(server.server_uuid)
    return is_clean and not (why_no_source(server) or server.configured_delay or drift_of(member, server))


# The topology.


def request_standby_moves(inputs: DecisionInput) -> Iterator[Action]:
    """Yield an action that re-points each replica with the wrong source, in a cluster with standbys.

    The top server of each standby replicates from the cluster's primary. Every other replica has a source
    in its own group, so each transaction crosses to another region once.
    """
    record, servers, primary = inputs.cluster.record, inputs.cluster.members, inputs.primary
    if record is None or not record.subclusters or inputs.cluster.awaits_reading:
        return

    def move(replica: Instance, source: InstanceKey, reason: str) -> Action:
        return inputs.build_action(Row.RECONCILIATION, RecoveryKind.STANDBY, replica.key, reason, source)

    movable = {server.key for server in servers if _is_movable(inputs, server)}
    in_standby = {server.key for server in servers if server.record.subcluster in record.standbys}
    for server in servers:
        if server.reading and server.key in movable - in_standby and in_standby.intersection(server.reading.sources):
            yield move(server.reading, primary.key, "it replicates from a standby")

    for name in record.standbys:
        # A relocation cannot help the replicas of a dead server that a promotion has left without a source.
        sources = (server for server in servers if server.role is Role.REPLICA or not server.is_absent)
        standby_servers = [
            server.instance for server in sources if server.instance and server.record.subcluster == name
        ]
        tops = [top for top in find_roots(record, standby_servers) if top.key in movable]
        # The best root follows the primary. Each other root moves below the best one once that replicates from the
        # primary. A root that cannot follow the best one follows the primary instead.
        for top in tops:
            leader = tops[0]
            if top is not leader and _can_lead(record, leader) and not why_not_replicate_from(top, leader):
                if leader.replicating and primary.key in leader.sources:
                    yield move(top, leader.key, f"{leader.key} is the primary of the standby {name}")
            elif primary.key not in top.sources:
                yield move(top, primary.key, f"the standby {name} does not follow the primary")


def _is_movable(inputs: DecisionInput, server: Member) -> bool:
    """Return whether a member is an ordinary replica that no operator has stopped or taken out of service.

    A replica whose applier waits forever needs a reconciliation first. It cannot be stopped, and it would keep waiting
    as a new source, because MySQL replicas do not acknowledge a transaction that they already have.
    """
    reading = server.reading
    if reading is None or server.role is not Role.REPLICA or len(reading.channels) != 1 or reading.downtime:
        return False
    if applier_waits_forever(inputs.cluster.snapshot, reading):
        return False
    (channel,) = reading.channels
    is_running = not channel.is_receiver_stopped and channel.is_applying
    is_movable = is_running and channel.gtid_positioning and not reading.errant_gtid_set
    return is_movable and inputs.cluster.policy_of(server.key).mode is Mode.ACT


# The state.


def describe_standbys(record: ClusterRecord, snapshot: TopologySnapshot, *, counts: bool = False) -> list[Standby]:
    """Return the state of each standby of a cluster.

    With `counts`, also count the transactions that each standby lacks. Its members must then have been probed after the
    other servers.
    """
    primary, standbys = instance_of(snapshot, snapshot.known_as(record.endpoint)), []
    for name in record.standbys:
        servers = list_subcluster_servers(record, snapshot, name)
        top = next(iter(find_roots(record, servers)), None)
        standbys.append(
            Standby(
                name,
                top.key if top is not None else None,
                tuple(server.key for server in servers),
                _get_data_age(top, primary) if top is not None else None,
                _count_missing_transactions(record, snapshot, servers) if counts else None,
                _why_not_following(top, primary) if top is not None else "its members replicate from each other",
            )
        )
    return standbys


def _why_not_following(top: Instance, primary: Instance) -> str:
    channel = top.channel_from(primary.key)
    if unreachable := describe_unreachable(top):
        return f"{top.key} {unreachable}"
    if channel is None:
        return f"{top.key} does not replicate from {primary.key}"
    if not channel.is_receiving:
        return f"{top.key} receives nothing from {primary.key}"
    return "" if channel.replicating else f"{top.key} does not apply what it receives"


def _get_data_age(top: Instance, primary: Instance) -> timedelta | None:
    """Return the lag of a replica; without a connection, the time since its last heartbeat."""
    channel = top.channel_from(primary.key)
    if channel is None or not top.responds:
        return None
    return top.lag_behind(primary.key) if channel.is_receiving else channel.heartbeat_age


def _count_missing_transactions(
    record: ClusterRecord, snapshot: TopologySnapshot, servers: Sequence[Instance]
) -> int | None:
    """Return how many transactions of the primary's group all responding `servers` lack; None = unknown.

    `servers` are the members of one standby.
    """
    primary = snapshot.known_as(record.endpoint)
    replaced = {snapshot.known_as(member.endpoint) for member in record.members if member.role in REPLACED}
    holders = (server for server in servers if server.responds and server.key not in replaced)
    copies = [
        gtids for server in holders if (gtids := get_received(server, next(iter(server.sources), primary))).is_known
    ]
    counts = []
    for server in list_subcluster_servers(record, snapshot, record.active_subcluster):
        if primary in (server.key, *server.sources) and server.key not in replaced and server.executed_gtids.is_known:
            counts.append(server.executed_gtids.without(*copies).count())
    return max(counts) if counts and copies else None


# A promotion.


def choose_standby_successor(situation: Situation, standby: str) -> InstanceKey:
    """Return the member to promote when an operator names a standby.

    That is the standby's top server, if it responds. Raise `PlanRefused` if there is no such standby, or none of its
    members can replace the primary.
    """
    cluster, primary = situation.cluster, str(situation.failed)
    standbys = sorted(set(cluster.subclusters.values()) - {cluster.active_subcluster})
    if standby == cluster.active_subcluster:
        raise PlanRefused(primary, PlanRefusal.NOTHING_TO_DO, f"{standby} already has the primary, {primary}")
    if standby not in standbys:
        remedy = f"name {' or '.join(standbys)}" if standbys else "name a replica as HOST:PORT"
        raise PlanRefused(primary, PlanRefusal.SUCCESSOR_NOT_INDICATED, f"{standby} is no standby of it: {remedy}")

    candidates = {replica.key for replica in situation.replicas if replica.responds}
    standby_servers = (server for server in situation.servers if cluster.standby_of(server.key) == standby)
    responding = [server for server in standby_servers if server.responds]
    tops = [top for top in find_roots(cluster.record, responding) if top.key in candidates]
    if not tops:
        reason = f"no responding member of {standby} replicates from {primary}"
        raise PlanRefused(primary, PlanRefusal.SUCCESSOR_NOT_DIRECT_REPLICA, reason)
    return tops[0].key
