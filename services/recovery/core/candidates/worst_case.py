"""What would go wrong if one server failed now, whichever replica has the last write. Pure.

Between two readings any replica can be ahead of the others, so their present positions promise nothing.
"""

from __future__ import annotations

import enum
import sys
from collections.abc import Iterator, Sequence
from dataclasses import replace
from functools import reduce
from typing import Final, NamedTuple

from services.recovery.core.candidates.choice import choose
from services.recovery.core.candidates.eligibility import loss_refusal
from services.recovery.core.candidates.outcome import Outcome, ReplicaSet, hands_over, why_no_acknowledger
from services.recovery.core.cluster.situation import Situation
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.recovery import DEFAULT_APPLY_TIMEOUT
from services.recovery.core.servers.positions import as_applied, channel_from
from services.recovery.core.servers.replicate_from import configured_delay
from services.shared.mysql.gtid import difference
from services.shared.registry.durability import may_acknowledge, never_falls_back
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor
from services.shared.topology.value import altered

_LAST_WRITE: Final = {Flavor.MYSQL: "ffffffff-ffff-ffff-ffff-ffffffffffff:1", Flavor.MARIADB: "4294967295-1-1"}
"""A transaction that no server has."""
_LOSS_OF_MANY: Final = Loss(LossState.BOUNDED, transaction_count=sys.maxsize)
"""Nothing limits how far one replica can be ahead of the others, so its last writes can exceed any bound."""


class WeaknessKind(enum.Enum):
    """The kinds of weaknesses."""

    REFUSED = enum.auto()
    WRITE_LOST = enum.auto()
    COMMITS_WAIT = enum.auto()
    REPLICA_LOST = enum.auto()


class Weakness(NamedTuple):
    """One way in which a single failure would end badly; `server` is the one to change."""

    kind: WeaknessKind
    server: InstanceKey
    text: str


def weaknesses(replica_set: ReplicaSet) -> list[Weakness]:
    """Return the first weakness of each kind and server, for replicas whose positions are `levelled`."""
    first: dict[tuple[WeaknessKind, InstanceKey], Weakness] = {}
    for weakness in _weaknesses(replica_set):
        first.setdefault((weakness.kind, weakness.server), weakness)
    return list(first.values())


def _weaknesses(replica_set: ReplicaSet) -> Iterator[Weakness]:
    primary, policy, usual = replica_set.failed, replica_set.policy, choose(replica_set).best
    if usual is None:
        yield Weakness(
            WeaknessKind.REFUSED, primary.key, "a failover would be refused, because no replica may be promoted"
        )
        return
    yield from _of_outcome(replica_set, usual, None)

    receiving = [replica for replica in replica_set.reachable if _receives(replica, primary.key)]
    for replica in receiving if replica_set.by_gtid else ():
        if hands_over(replica_set, replica, usual):
            continue
        result = choose(_with_last_write(replica_set, replica)).best
        if result is not None and _stays_delayed(result.candidate):
            result = None
        if result is not None:
            yield from _of_outcome(replica_set, result, replica)
        if result is None or result.behind > usual.behind:
            case = f"if only {replica.key} had the last write"
            if replica_set.is_worth_waiting_for(replica) and loss_refusal(_LOSS_OF_MANY, policy):
                text = f"a failover would be refused {case}: that replica can neither be promoted nor pass the write on"
                yield Weakness(WeaknessKind.REFUSED, replica.key, text)
            elif may_acknowledge(replica):
                yield Weakness(
                    WeaknessKind.WRITE_LOST, replica.key, f"{case}, a failover would lose that acknowledged write"
                )

    if _has_no_spare_acknowledger(replica_set, receiving) and not policy.may_degrade:
        text = f"writes on {primary.key} would hang if one semi-sync replica failed"
        yield Weakness(WeaknessKind.COMMITS_WAIT, primary.key, text)


def _stays_delayed(candidate: Instance) -> bool:
    """Return whether a failover would give up on a candidate: MariaDB deletes its relay log if the delay is removed."""
    return candidate.flavor is Flavor.MARIADB and configured_delay(candidate) > DEFAULT_APPLY_TIMEOUT


def _has_no_spare_acknowledger(replica_set: ReplicaSet, receiving: Sequence[Instance]) -> bool:
    """Return whether a primary never stops waiting, by its durability or its own settings, and needs every replica."""
    primary, cluster, waits = replica_set.failed, replica_set.cluster, replica_set.failed.semi_sync
    if cluster.policy.is_strict and cluster.remembered.strict:
        count = sum(not why_no_acknowledger(replica, primary, replica_set.replicas, cluster) for replica in receiving)
    else:
        count = (waits.clients or 0) if never_falls_back(waits) else 0
    return 0 < count <= (waits.wait_for_replica_count or 1)


def _of_outcome(replica_set: ReplicaSet, result: Outcome, ahead: Instance | None) -> Iterator[Weakness]:
    """Yield what is wrong with an outcome. A replica that is lost only for being ahead does not count."""
    case = f"if only {ahead.key} has the last write, " if ahead is not None else ""
    failover = f"{case}a failover to {result.candidate.key}"
    if result.why_commits_wait:
        text = f"after a failover to {result.candidate.key}, writes would hang, because {result.why_commits_wait}"
        text += f"; this happens if only {ahead.key} has the last write" if ahead is not None else ""
        yield Weakness(WeaknessKind.COMMITS_WAIT, replica_set.failed.key, text)
    for replica in replica_set.reachable:
        is_excused = replica is ahead or replica.downtime or not replica.replicating
        if replica.key in result.lost and not is_excused:
            text = f"{failover} would leave {replica.key} without a source ({result.lost[replica.key]})"
            yield Weakness(WeaknessKind.REPLICA_LOST, replica.key, text)


def _receives(replica: Instance, primary: InstanceKey) -> bool:
    channel = channel_from(replica, primary)
    return channel is not None and channel.io_state is ThreadState.ON


def _with_last_write(replica_set: ReplicaSet, ahead: Instance) -> ReplicaSet:
    """Return the cluster after one replica has received a further transaction, and has not applied it yet."""
    channel = channel_from(ahead, replica_set.failed.key)
    assert channel is not None
    received = ",".join(filter(None, (channel.received_gtid_set, _LAST_WRITE[replica_set.flavor])))
    channels = tuple(
        altered(channel, received_gtid_set=received) if other is channel else other for other in ahead.channels
    )
    replicas = [altered(ahead, channels=channels) if replica is ahead else replica for replica in replica_set.replicas]
    return replace(replica_set, replicas=replicas)


def levelled(situation: Situation) -> Situation:
    """Return a situation without the differences that a busy cluster shows at any moment."""
    return _without_short_backlogs(_read_at_once(situation))


def _without_short_backlogs(situation: Situation) -> Situation:
    """Let running appliers catch up if policy refuses a backlog: a short one only delays the start of a failover."""
    if not situation.policy.fail_promotion_if_applier_behind:
        return situation
    replica_set = ReplicaSet.of(situation)
    running = (replica for replica in situation.direct_replicas if replica.replicating)
    prompt = (replica for replica in running if not (configured_delay(replica) or replica_set.is_slow(replica)))
    return situation.with_readings(map(as_applied, prompt))


def _read_at_once(situation: Situation) -> Situation:
    """Return a situation in which the connected replicas were read at the same moment.

    Under load, the one that was read last seems to be seconds ahead. `Replicating` reports one that really is behind.
    """
    connected = [
        (replica, channel)
        for replica in situation.direct_replicas
        if replica.reading.last_check_valid and replica.flavor is situation.primary.flavor
        if (channel := channel_from(replica, situation.failed)) and channel.io_state is ThreadState.ON
    ]
    positions = dict.fromkeys(channel.read_position for _, channel in connected if channel.read_position)
    if len(positions) < 2:
        return situation
    newest = reduce(lambda first, second: first if first.follows(second) else second, positions)
    sets = ",".join(filter(None, (channel.received_gtid_set for _, channel in connected)))
    received = difference(situation.primary.flavor, sets)
    replicas = []
    for replica, channel in connected:
        level = altered(channel, read_position=newest, received_gtid_set=received)
        channels = tuple(level if other is channel else other for other in replica.channels)
        replicas.append(altered(replica, channels=channels))
    return situation.with_readings(replicas)
