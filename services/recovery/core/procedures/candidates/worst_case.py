"""Predicts what would go wrong if one server failed now, whichever replica has the last write. Pure.

Between two probes, any replica can get ahead of the others, so the present positions guarantee nothing. This module
first levels the positions, and then tries each replica as the only one with the last write.
"""

import enum
import sys
from collections.abc import Iterator, Sequence
from copy import replace
from datetime import timedelta
from functools import reduce
from typing import Final, NamedTuple

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.servers.positions import with_relay_log_applied
from services.recovery.core.procedures.candidates.choice import choose_candidate
from services.recovery.core.procedures.candidates.outcome import (
    Outcome,
    ReplicaSet,
    can_pass_on_last_write,
    why_no_acknowledger,
)
from services.recovery.core.safety.loss_rule import check_loss
from services.shared.registry.durability import may_acknowledge, never_falls_back
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.gtid import MariadbGtidSet, difference
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.value import altered

_LAST_WRITE: Final = {Flavor.MYSQL: "ffffffff-ffff-ffff-ffff-ffffffffffff:1", Flavor.MARIADB: "4294967295-1-1"}
"""A transaction that no server has."""
_LOSS_OF_MANY: Final = Loss(LossState.BOUNDED, transaction_count=sys.maxsize)
"""Nothing limits how far one replica can be ahead of the others, so its last writes can exceed any bound."""


class WeaknessKind(enum.Enum):
    """The ways in which a single failure can end badly."""

    REFUSED = enum.auto()
    WRITE_LOST = enum.auto()
    COMMITS_WAIT = enum.auto()
    REPLICA_LOST = enum.auto()


class Weakness(NamedTuple):
    """One way in which a single failure would end badly; `server` is the one to change."""

    kind: WeaknessKind
    server: InstanceKey
    text: str


def find_weaknesses(replica_set: ReplicaSet) -> list[Weakness]:
    """Return the first weakness of each kind and server. The caller must have applied `level_positions`."""
    return [weakness for weakness in search_weaknesses(replica_set) if weakness]


def search_weaknesses(replica_set: ReplicaSet) -> Iterator[Weakness | None]:
    """Yield the result of `find_weaknesses`, and None before each further choice among all replicas."""
    seen = set()
    for weakness in _generate_weaknesses(replica_set):
        if weakness is None:
            yield None
        elif (weakness.kind, weakness.server) not in seen:
            seen.add((weakness.kind, weakness.server))
            yield weakness


def _generate_weaknesses(replica_set: ReplicaSet) -> Iterator[Weakness | None]:
    """Yield the weaknesses of a cluster, possibly with repetitions.

    Three failures are tried: the primary dies while all replicas are level, the primary dies while one replica alone
    has the last write, and a semi-sync replica dies. The second needs GTIDs.
    """
    primary, policy, usual_outcome = replica_set.failed, replica_set.policy, choose_candidate(replica_set).best
    if usual_outcome is None:
        yield Weakness(
            WeaknessKind.REFUSED, primary.key, "a failover would be refused, because no replica may be promoted"
        )
        return
    yield from _find_outcome_weaknesses(replica_set, usual_outcome, None)

    receiving = [replica for replica in replica_set.reachable if replica.receives_from(primary.key)]
    for replica in receiving if replica_set.by_gtid else ():
        if can_pass_on_last_write(replica_set, replica, usual_outcome):
            continue
        yield None
        outcome = choose_candidate(_with_last_write(replica_set, replica)).best
        if outcome is not None and _stays_delayed(outcome.candidate, replica_set.cluster.means.apply_timeout):
            outcome = None
        if outcome is not None:
            yield from _find_outcome_weaknesses(replica_set, outcome, replica)
        # True if the last write would not reach the new primary.
        if outcome is None or outcome.behind > usual_outcome.behind:
            if replica_set.is_worth_waiting_for(replica) and check_loss(_LOSS_OF_MANY, policy):
                text = (
                    f"if {primary.key} fails, a failover may be refused: {replica.key} could then be the only replica "
                    "with the latest commit, and it can neither be promoted nor pass that commit on"
                )
                yield Weakness(WeaknessKind.REFUSED, replica.key, text)
            elif may_acknowledge(replica):
                text = f"if only {replica.key} had the last write, a failover would lose that acknowledged write"
                yield Weakness(WeaknessKind.WRITE_LOST, replica.key, text)

    if _has_no_spare_acknowledger(replica_set, receiving) and not policy.may_degrade:
        text = f"writes on {primary.key} would hang if one semi-sync replica failed, because there is no spare"
        yield Weakness(WeaknessKind.COMMITS_WAIT, primary.key, text)


def _stays_delayed(candidate: Instance, apply_timeout: timedelta) -> bool:
    """Return whether a failover would give up on a candidate: MariaDB deletes its relay log if the delay is removed."""
    return candidate.traits.discards_relay_log and candidate.configured_delay > apply_timeout


def _has_no_spare_acknowledger(replica_set: ReplicaSet, receiving: Sequence[Instance]) -> bool:
    """Return whether a primary waits for semi-sync without a timeout, and needs every one of its semi-sync replicas."""
    primary, cluster, semi_sync = replica_set.failed, replica_set.cluster, replica_set.failed.semi_sync
    if cluster.policy.is_strict and cluster.remembered.strict:
        count = sum(not why_no_acknowledger(replica, primary, replica_set.replicas, cluster) for replica in receiving)
    else:
        count = (semi_sync.clients or 0) if never_falls_back(semi_sync) else 0
    return 0 < count <= semi_sync.wait_count


def _find_outcome_weaknesses(replica_set: ReplicaSet, outcome: Outcome, ahead: Instance | None) -> Iterator[Weakness]:
    """Yield the weaknesses of an outcome. Losing `ahead`, the replica with the last write, does not count."""
    case = f"if {ahead.key} is ahead of the other replicas when the primary fails, " if ahead is not None else ""
    failover = f"{case}a failover to {outcome.candidate.key}"
    if outcome.why_commits_wait:
        text = f"{case}writes would hang after a failover to {outcome.candidate.key}"
        text += f", because {outcome.why_commits_wait}"
        yield Weakness(WeaknessKind.COMMITS_WAIT, replica_set.failed.key, text)
    for replica in replica_set.reachable:
        is_excused = replica is ahead or replica.downtime or not replica.replicating
        if replica.key in outcome.lost and not is_excused:
            text = f"{failover} would leave {replica.key} without a source ({outcome.lost[replica.key]})"
            yield Weakness(WeaknessKind.REPLICA_LOST, replica.key, text)


def _with_last_write(replica_set: ReplicaSet, ahead: Instance) -> ReplicaSet:
    """Return the cluster after one replica has received a further transaction, and has not applied it yet."""
    channel = ahead.channel_from(replica_set.failed.key)
    assert channel is not None
    received = ",".join(filter(None, (channel.received_gtid_set, _LAST_WRITE[replica_set.flavor])))
    channels = tuple(
        altered(channel, received_gtid_set=received) if other is channel else other for other in ahead.channels
    )
    replicas = [altered(ahead, channels=channels) if replica is ahead else replica for replica in replica_set.replicas]
    return replace(replica_set, replicas=replicas)


def level_positions(situation: Situation) -> Situation:
    """Return a situation without the differences that a busy cluster shows at any moment."""
    return _without_short_backlogs(_as_read_at_once(situation))


def _without_short_backlogs(situation: Situation) -> Situation:
    """Treat short relay log backlogs as applied, if the policy refuses a backlog: they only delay a failover."""
    if not situation.policy.fail_promotion_if_applier_behind:
        return situation
    replica_set = ReplicaSet.of(situation)
    running = (replica for replica in situation.direct_replicas if replica.replicating)
    fast_replicas = (replica for replica in running if not (replica.configured_delay or replica_set.is_slow(replica)))
    return situation.with_readings(map(with_relay_log_applied, fast_replicas))


def _as_read_at_once(situation: Situation) -> Situation:
    """Return a situation in which the connected replicas were read at the same moment.

    Under load, the replica that was read last seems to be seconds ahead. If a replica really is behind, the health
    condition `Replicating` reports it.
    """
    connected = [
        (replica, channel)
        for replica in situation.direct_replicas
        if replica.responds and replica.has_flavor_of(situation.primary)
        if (channel := replica.channel_from(situation.failed)) and channel.is_receiving
    ]
    positions = dict.fromkeys(channel.read_position for _, channel in connected if channel.read_position)
    # With fewer than two distinct positions, the replicas are already level.
    if len(positions) < 2:
        return situation
    newest = reduce(lambda first, second: first if first.follows(second) else second, positions)
    received = _unite_received(situation.primary, connected)
    replicas = []
    for replica, channel in connected:
        levelled_channel = altered(channel, read_position=newest, received_gtid_set=received)
        channels = tuple(levelled_channel if other is channel else other for other in replica.channels)
        replicas.append(altered(replica, channels=channels))
    return situation.with_readings(replicas)


def _unite_received(primary: Instance, connected: Sequence[tuple[Instance, ReplicationChannel]]) -> str:
    """Return the transactions that any of the replicas has received from the primary.

    On MariaDB, each channel of a replica also shows the domains of its other channels. For example, a replica of two
    clusters reports `0-1-90,7-5-40` for both, but only 0-1-90 has come from this primary.
    """
    received = ",".join(filter(None, (channel.received_gtid_set for _, channel in connected)))
    if not primary.traits.has_gtid_positions:
        return difference(primary.flavor, received)
    single_source = (channel.received_gtid_set for replica, channel in connected if len(replica.channels) == 1)
    own = MariadbGtidSet.parse(",".join(filter(None, (primary.served_gtid_set, *single_source))))
    gtids = MariadbGtidSet.parse(received)
    return str(gtids.only_domains(own.domains()))
