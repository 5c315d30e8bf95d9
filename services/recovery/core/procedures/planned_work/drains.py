"""Takes servers out of service, and returns them. Each function returns the next move, or None when none is left.

    drain:   record -> move its replicas -> switchover -> acknowledgements end -> routers turn away -> sessions end
    undrain: start replication -> catch up -> logins work -> its replicas return -> no finding -> record -> acknowledge

A drain is recorded first, and only if the record is unchanged since the check. So two drains at the same time cannot
each count on the server of the other one. Functions raise `WorkRefused` with the reason and the remedy.
"""

from __future__ import annotations

from collections.abc import Collection, Iterator, Sequence
from dataclasses import dataclass, replace
from datetime import timedelta
from typing import Final

from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.candidates.outcome import why_no_acknowledger
from services.recovery.core.cluster.situation import Situation, instance_of, silence
from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.errors import WorkRefused
from services.recovery.core.model.operations import dialect_of
from services.recovery.core.model.planned_work import DrainedServer
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.planned_work.moves import (
    Change,
    CloseSessions,
    Copy,
    JobContext,
    Move,
    Store,
    Switchover,
    Waiting,
)
from services.recovery.core.procedures.planned_work.upgrades import login_warnings, require_logins
from services.recovery.core.procedures.switchover import plan_switchover
from services.recovery.core.safety.degradation import replicas_in_service
from services.recovery.core.safety.durability import (
    RECOMMENDED_DEGRADE_AFTER,
    STOCK_TIMEOUT,
    acknowledges,
    desired,
    enforced,
    is_only_replica_drained,
)
from services.recovery.core.safety.startup_options import option_file_text, required_options
from services.recovery.core.servers.positions import executed, lag_of, received, without
from services.recovery.core.servers.replicate_from import has_filters
from services.shared.advice.advice import Advice, by_hand
from services.shared.mysql.auth_plugins import PLUGIN_NOT_LOADED
from services.shared.registry.durability import why_not_in_force
from services.shared.registry.items import Scope
from services.shared.registry.policy import Durability, value_text
from services.shared.topology.channel import BINLOG_UNAVAILABLE, ReplicationChannel, ThreadState
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.server import Flavor

DEFAULT_DOWNTIME: Final = timedelta(hours=12)
_LEAST_EXTENSION: Final = timedelta(minutes=10)
"""A request that is repeated while it waits does not write the record each time."""
_READERS_LEAVE: Final = timedelta(seconds=2)
"""Gateways read a cluster once a second, and routers follow them at once."""
_TRANSACTIONS_END: Final = timedelta(seconds=20)
"""Longer than in a switchover, because no client waits meanwhile, and within the hold of a change."""
_CAUGHT_UP: Final = timedelta(seconds=2)


@dataclass(frozen=True, slots=True)
class DrainTerms:
    """The options of a drain.

    Attributes:
        successor: The new primary; None = the best replica.
        force: Replace the primary even if a router or a replica would not follow.
    """

    owner: str
    reason: str
    downtime: timedelta = DEFAULT_DOWNTIME
    successor: InstanceKey | None = None
    force: bool = False


# Out of service.


def drain(place: JobContext, endpoints: Sequence[InstanceKey], terms: DrainTerms) -> Move | None:
    """Return the next move that takes servers of one cluster out of service."""
    servers, end_time = [place.server(endpoint) for endpoint in endpoints], place.now + terms.downtime
    if new := [server for server in servers if place.drain_of(server.key) is None]:
        plan_drain(place, [server.key for server in new], terms.successor)
        entries = (_entry(place, server, endpoints, terms) for server in new)
        effects = tuple(
            text for server in new for text in (f"{server.key} is being drained", *_warnings(place, server))
        )
        return Store(
            place.work.with_drained(*entries), (*effects, *_single_copy(place, [server.key for server in new]))
        )

    drains = [entry for server in servers if (entry := place.drain_of(server.key))]
    if short := [replace(entry, end_time=end_time) for entry in drains if entry.end_time + _LEAST_EXTENSION < end_time]:
        effects = tuple(f"the downtime of {entry.endpoint} is extended" for entry in short)
        return Store(place.work.with_drained(*short), effects)
    for server in servers:
        for replica in _served_by(place, server, ()):
            source = _source_in_service(place, server)
            request = ChangeRequest(ChangeKind.RELOCATE, replica.key, source, owner=terms.owner, reason=terms.reason)
            return Change(request, f"{replica.key} replicates from {source}")
    if place.primary in servers:
        return _hand_over(place, drains[servers.index(place.primary)], terms)
    for entry in drains:
        if (switchover := place.ended(entry.recovery_id)) is not None and switchover.routing_error:
            refusal = f"{entry.endpoint} was replaced, but {switchover.routing_error}; then repeat the command"
            return Store(place.work.with_drained(replace(entry, recovery_id="")), refusal=refusal)
    if wait := next(_in_use(place, drains), None):
        return wait
    return next((move for entry in drains if (move := _close(place, entry))), None)


def plan_drain(place: JobContext, keys: Collection[InstanceKey], successor: InstanceKey | None) -> list[str]:
    """Return the effects of draining further servers."""
    primary, leaving = place.primary, {*place.cluster.drained, *keys}
    if primary.group is not None:
        raise WorkRefused(
            f"{primary.key} belongs to a Galera cluster or a replication group, which moves roles by itself",
            by_hand("use `primacy server downtime begin`"),
        )
    effects = []
    for server in map(place.server, keys):
        if server.key == primary.key:
            effects.append(f"a switchover replaces {primary.key} with {_successor(place, leaving, successor)}")
        elif server.reading.last_check_valid and (shortage := _shortage(place, primary, leaving)):
            raise WorkRefused(f"{server.key} cannot be drained: {shortage}")
        effects += (f"{replica.key} gets another source" for replica in _served_by(place, server, keys))
        effects += (f"{server.key} is out of service", *_warnings(place, server))
    return [*effects, *_single_copy(place, keys)]


def _single_copy(place: JobContext, keys: Collection[InstanceKey]) -> tuple[str, ...]:
    """Warn if commits wait for a replica now, and no replica would acknowledge them without these servers."""
    leaving, waits = {*place.cluster.drained, *keys}, place.primary.semi_sync
    copies = {place.primary.key, *(replica.key for replica in replicas_in_service(place.situation))}
    if not waits.source_enabled or len(copies - leaving) > 1:
        return ()
    warning = f"warning: until {', '.join(map(str, keys))} is back in service, new writes may have only one copy"
    if enforced(place.situation) is None:
        warning += f"; when it stops, commits wait once for the semi-sync timeout of {value_text(waits.timeout)}"
    return (warning,)


def _warnings(place: JobContext, server: Instance) -> Iterator[str]:
    """Warn of what would be lost if a drained server were restarted, reinstalled or switched off."""
    key, primary = server.key, place.primary
    if instance_of(place.discovered, key).errant_gtid_set or place.role_of(server) is Role.DIVERGED:
        yield f"warning: {key} has transactions that the primary lacks; {advised.export_errant(key).text} saves them"
    # In the format MIXED, MySQL 8 does not log temporary tables.
    is_mixed = primary.binlog_format == "MIXED" and primary.flavor is Flavor.MARIADB
    if key != primary.key and (is_mixed or primary.binlog_format == "STATEMENT"):
        yield (
            f"warning: with binlog_format = {primary.binlog_format}, a restart loses replicated temporary tables;"
            f" stop {key} only while its Slave_open_temp_tables is 0"
        )


def _entry(place: JobContext, server: Instance, leaving: Collection[InstanceKey], terms: DrainTerms) -> DrainedServer:
    replicas = tuple(replica.key for replica in _served_by(place, server, leaving))
    end_time = place.now + terms.downtime
    return DrainedServer(server.key, terms.owner, terms.reason, place.now, end_time, server.process, "", replicas)


def _served_by(place: JobContext, server: Instance, leaving: Collection[InstanceKey]) -> list[Instance]:
    """Return the replicas in service that depend on a server other than the primary."""
    excluded = {place.primary.key, *place.cluster.drained, *leaving}
    replicas = place.situation.snapshot.direct_replicas(server.key) if server.key != place.primary.key else ()
    return [replica for replica in replicas if replica.key not in excluded and replica.reading.last_check_valid]


def _source_in_service(place: JobContext, server: Instance) -> InstanceKey:
    sources = (place.server(source) for source in server.sources if place.drain_of(source) is None)
    return next((source.key for source in sources if source.reading.last_check_valid), place.primary.key)


def _hand_over(place: JobContext, entry: DrainedServer, terms: DrainTerms) -> Move:
    """Start one switchover. If that is impossible or fails, the primary stays in service."""
    attempt = place.ended(entry.recovery_id)
    try:
        if attempt is not None and not attempt.state.succeeded:
            raise WorkRefused(f"{entry.endpoint} stays the primary, because the switchover failed: {attempt.error}")
        successor = _successor(place, place.cluster.drained, terms.successor)
    except WorkRefused as refusal:
        return Store(place.work.without_drained(entry.endpoint), refusal=str(refusal))
    if attempt is not None or not entry.recovery_id:  # A failover may have returned the role.
        return Store(place.work.with_drained(replace(entry, recovery_id=place.new_id)))
    return Switchover(successor, entry, terms.force)


def _successor(place: JobContext, leaving: Collection[InstanceKey], named: InstanceKey | None) -> InstanceKey:
    """Return the best replica that can replace the primary, and then keeps the durability without some servers."""
    cluster = place.cluster.with_drained(leaving)
    situation = replace(place.situation, kind=RecoveryKind.SWITCHOVER, cluster=cluster, any_target=True)
    staying = [replica.key for replica in situation.replicas if replica.key not in leaving]
    reasons = [] if staying else ["no replica would stay in service"]
    for successor in [place.server(named).key] if named else [None, *staying]:
        plan = plan_switchover(replace(situation, target=successor))
        if plan.refusal is not None or plan.successor is None:
            reasons.append(plan.refusal_reason)
        elif shortage := _shortage(place, place.server(plan.successor), {*leaving, *plan.lost_replicas}):
            reasons.append(shortage)
        else:
            return plan.successor
    raise WorkRefused(f"{place.primary.key} is the primary, and cannot be drained: {reasons[0]}")


def _shortage(place: JobContext, primary: Instance, leaving: Collection[InstanceKey]) -> str:
    """Return why the present or the next primary could not keep the durability without some servers; else empty."""
    situation, waits, durability = place.situation, place.primary.semi_sync, enforced(place.situation)
    replicas, needed = situation.direct_replicas, waits.wait_for_replica_count or 1
    able = [replica for replica in replicas if acknowledges(replica)]
    if durability is None:
        needed = min(needed, len(able)) if waits.source_enabled else 0
    else:
        needed = 0 if durability is Durability.ASYNC else needed
        if primary.key != place.primary.key:  # The switchover decides which replicas acknowledge.
            able = list(filter(situation.is_stopped_for_backup, able))  # These keep acknowledging.
            able += [replica for replica in replicas if replica.reading.last_check_valid and replica.replicating]
        able = [replica for replica in able if not why_no_acknowledger(replica, primary, replicas, situation.cluster)]
    staying = sum(replica.key != primary.key and replica.key not in leaving for replica in able)
    if staying >= needed or _commits_alone(place, primary, leaving):
        return ""
    drained = ", ".join(map(str, sorted(situation.cluster.drained - {place.primary.key})))
    remedy = f"undrain {drained} first" if drained else f"add a replica, or {_how_to_commit_alone(place)}"
    return f"commits on {primary.key} wait for {needed} of its replicas, and {staying} would acknowledge; {remedy}"


def _commits_alone(place: JobContext, primary: Instance, leaving: Collection[InstanceKey]) -> bool:
    """Return whether the durability lets a primary commit while its last acknowledging replica is drained."""
    situation = replace(place.situation, cluster=place.cluster.with_drained(leaving))
    if (durability := enforced(situation)) is None:  # Its settings are the operator's, so only its timeout helps.
        timeout = place.primary.semi_sync.timeout
        return is_only_replica_drained(situation, primary) and timeout is not None and timeout <= STOCK_TIMEOUT
    is_allowed = situation.policy.may_degrade if durability.is_strict else is_only_replica_drained(situation, primary)
    return is_allowed and place.is_reconciled


def _how_to_commit_alone(place: JobContext) -> str:
    if not place.is_reconciled:
        return "end the pause, the downtime or the mode that keeps primacy from ending that wait"
    policy, cluster_id = place.situation.policy, place.record.cluster_id
    values = {} if policy.is_strict else {"durability": Durability.STRICT}
    name = place.discovered.scope_argument(cluster_id)
    request = advised.set_policy(Scope(cluster_id), name, **values, degrade_after=RECOMMENDED_DEGRADE_AFTER)
    return f"let commits continue without one: {request.text}"


def _in_use(place: JobContext, drains: Sequence[DrainedServer]) -> Iterator[Waiting]:
    """Yield why drained replicas must not be stopped yet."""
    situation, primary = place.situation, place.primary
    for entry in drains:
        server = place.server(entry.endpoint)
        if server.reading.last_check_valid:
            if not situation.cluster.is_serving(primary):
                yield Waiting(f"the primary {primary.key} takes no writes, so {server.key} may be needed")
            if shortage := _shortage(place, primary, situation.cluster.drained):
                yield Waiting(f"{server.key} is needed: {shortage}")
            is_listed = situation.policy.is_strict and server.key in situation.cluster.acknowledgers
            is_awaited = (acknowledges(server) or is_listed) and not _is_released(place)
            if enforced(situation) and _is_reconciled(place, server) and is_awaited:
                yield Waiting(f"{server.key} still acknowledges commits")
        since = max(entry.begin_time, place.record.publish_time or entry.begin_time)
        known = place.discovered.at(server.key)
        if (known is not None and known.downtime is None) or place.now < since + _READERS_LEAVE:
            yield Waiting(f"moving read traffic off {server.key}")


def _is_released(place: JobContext) -> bool:
    """Return whether the primary waits for no replica on purpose. Its replicas then keep their settings."""
    goal = desired(place.situation, place.primary, place.primary)
    is_intended = place.cluster.is_degraded or (goal is not None and goal.source is False)
    return is_intended and not place.primary.semi_sync.source_enabled


def _close(place: JobContext, entry: DrainedServer) -> Move | None:
    """Return the next move until the sessions of a drained server were closed once. A router cannot move a session."""
    server, attempt = place.server(entry.endpoint), place.ended(entry.recovery_id)
    if entry.clients_left or entry.joining or not server.reading.last_check_valid:
        return None
    done = place.work.with_drained(replace(entry, clients_left=True))
    if not place.may_change(server.key):
        return Store(done, (f"warning: sessions on {server.key} stay open, because its mode is not `act`",))
    if attempt is None:
        if entry.recovery_id:
            return CloseSessions(entry, _TRANSACTIONS_END)
        return Store(place.work.with_drained(replace(entry, recovery_id=place.new_id)))
    if attempt.change is None:  # Its switchover has closed them.
        return None
    if attempt.state.succeeded:
        return Store(done, tuple(f"{server.key}: {step.outcome}" for step in attempt.steps if step.outcome)[-1:])
    refusal = f"{server.key} is drained, but still has sessions: {attempt.error}; repeat the command"
    return Store(place.work.with_drained(replace(entry, recovery_id="")), refusal=refusal)


def _is_reconciled(place: JobContext, server: Instance) -> bool:
    is_excluded = server.key in place.cluster.hands_off or (server.downtime and not server.downtime.is_drain)
    return place.is_reconciled and bool(server.sources) and not is_excluded


# Back in service.


def undrain(
    place: JobContext, endpoints: Sequence[InstanceKey], owner: str, *, await_restart: bool = False, force: bool = False
) -> Move | None:
    """Return the next move that returns servers of one cluster to service; one that waits does not delay the others."""
    waits: list[Move] = []
    for entry in filter(None, map(place.drain_of, endpoints)):
        move = None if force else _return(place, entry, owner, await_restart=await_restart)
        if move is None:
            state = "is no longer drained" if force else "is in service"
            warnings = () if force else login_warnings(place, place.server(entry.endpoint))
            return Store(place.work.without_drained(entry.endpoint), (f"{entry.endpoint} {state}", *warnings))
        if not isinstance(move, Waiting):
            return move
        waits.append(move)
    return next(iter(waits), None)


def _return(place: JobContext, entry: DrainedServer, owner: str, *, await_restart: bool) -> Move | None:
    server = place.server(entry.endpoint)
    known = instance_of(place.discovered, server.key)
    if silent := silence(server):
        if known.reading.has_failed and known.reading.error_number == PLUGIN_NOT_LOADED:
            raise WorkRefused(
                f"{server.key} stays drained, because primacy's accounts cannot log in there: {known.reading.error}."
                " Enable that plugin in its option file, restart it, and repeat the command"
            )
        return Waiting(f"{server.key} {silent}")
    if await_restart and server.process == entry.process:
        return Waiting(f"{server.key} has not restarted yet")
    if known.reading.has_failed or (known.process, known.replicating) != (server.process, server.replicating):
        return Waiting(f"checking {server.key}", server.key)
    if server.key == place.primary.key:
        return None
    if move := _replicate(place, server, owner) or require_logins(place, server, f"{server.key} stays drained"):
        return move

    for replica in map(place.server, entry.replicas[:1]):
        rest = place.work.with_drained(replace(entry, replicas=entry.replicas[1:]))
        if replica.key == place.primary.key or server.key in replica.sources:
            return Store(rest)
        request = ChangeRequest(ChangeKind.RELOCATE, replica.key, server.key, owner=owner, reason=entry.reason)
        return Change(request, f"{replica.key} replicates from {server.key} again", rest)

    if wait := place.injection_wait(server):
        return wait
    for condition in place.conditions:
        if condition.status != Condition.STATUS_TRUE and condition.instance == str(server.key):
            is_damage = condition.type == Condition.TYPE_CONSISTENT and condition.status == Condition.STATUS_FALSE
            if is_damage and not condition.pending:
                raise WorkRefused(f"{server.key} stays drained: {condition.evidence}; {condition.advice.text}")
            return Waiting(condition.evidence, server.key)
    return None


def _replicate(place: JobContext, server: Instance, owner: str) -> Move | None:
    """Return the next move until a server that responds is a replica that has caught up."""
    role, key = place.role_of(server), server.key
    broken = (channel for channel in server.channels if channel.sql_errno or channel.io_errno in BINLOG_UNAVAILABLE)
    if (channel := next(broken, None)) is not None and role is Role.REPLICA:
        error = channel.sql_error or channel.io_error
        raise WorkRefused(f"{key} stays drained, because it cannot replicate: {error}")
    if role in (Role.RIVAL, Role.DIVERGED, Role.COPYING) or (role is None and not server.sources):
        raise WorkRefused(
            f"{key} stays drained, because its data is not that of its cluster", Advice.of(advised.rebuild(key))
        )
    if role is not Role.REPLICA:
        return Waiting(f"{key} has not rejoined yet{_blocker(place, key)}")
    if server.takes_writes and server.server_uuid != place.record.partner:
        return Waiting(f"{key} is not read-only{_blocker(place, key)}")
    if not server.sources:
        raise WorkRefused(f"{key} stays drained, because it has no source", Advice.of(advised.rejoin(key)))
    for channel in server.channels:
        if place.cluster.kept_stopped(server, channel):
            raise WorkRefused(
                f"{key} stays drained, because an operator has stopped its replication: start that, or add --force"
            )
        if channel.io_state is ThreadState.OFF and channel.sql_state is ThreadState.OFF and not channel.io_errno:
            request = ChangeRequest(ChangeKind.START_REPLICATION, key, channel=channel.name, owner=owner)
            return Change(request, f"replication was started on {key}")
        if not channel.replicating:
            return Waiting(f"{key} does not replicate from {channel.source}")
        if not _has_caught_up(place, server, channel):
            lag = lag_of(server, channel.source)
            return Waiting(f"{key} is catching up" + (f", {lag.total_seconds():.0f} s behind" if lag else ""))
    return None


def _blocker(place: JobContext, key: InstanceKey) -> str:
    return f": {place.blockers[key]}" if key in place.blockers else ""


def _has_caught_up(place: JobContext, replica: Instance, channel: ReplicationChannel) -> bool:
    """Return whether a replica has reached a recent position of its source. Its lag omits what it has not received."""
    mark, lag = place.marks.get(channel.source), lag_of(replica, channel.source)
    if not channel.sql_delay and (lag is None or lag > _CAUGHT_UP):
        return False
    if mark is None:  # A source outside the cluster is not read.
        return place.server(channel.source).cluster_id != place.record.cluster_id
    if channel.gtid_positioning and not has_filters(replica):
        wanted, has = executed(mark), received(replica, channel.source) if channel.sql_delay else executed(replica)
        return wanted is not None and not without(wanted, has)
    position = channel.read_position if channel.sql_delay else channel.executed_position
    return position is not None and mark.binlog_position is not None and not mark.binlog_position.follows(position)


def unprotected(place: JobContext) -> Waiting | None:
    """Return a wait for a replica in service that is about to acknowledge commits, as one does that has returned."""
    for replica in place.situation.direct_replicas:
        goal = desired(place.situation, place.primary, replica)
        is_due = goal is not None and goal.replica and replica.key not in place.cluster.drained
        is_running = replica.reading.last_check_valid and replica.replicating
        if is_due and is_running and _is_reconciled(place, replica) and not acknowledges(replica):
            return Waiting(f"{replica.key} does not acknowledge commits yet")
    return _await_protection(place)


def _await_protection(place: JobContext) -> Waiting | None:
    """Return a wait until a primary that has committed alone waits for a replica again, and analysis shows that."""
    primary, durability = place.primary, enforced(place.situation)
    if len(replicas_in_service(place.situation)) < (primary.semi_sync.wait_for_replica_count or 1):
        return None
    if durability and place.is_reconciled and (place.cluster.is_degraded or not primary.semi_sync.source_enabled):
        return Waiting(f"commits on {primary.key} do not wait for a replica yet")
    is_reported = any(cause.reason == FindingKind.DURABILITY_REDUCED.code for cause in place.conditions)
    if durability is None:
        is_in_force = (primary.semi_sync.acknowledgement_count or 0) >= max(1, place.cluster.remembered.wait_count)
    else:
        is_in_force = not why_not_in_force(durability, primary, place.situation.servers)
    return Waiting(f"checking {primary.key}", primary.key) if is_reported and is_in_force else None


# Joining and leaving.


def require_source(situation: Situation) -> None:
    """Refuse to add a server to a primary that could not send it the transactions after the copy."""
    primary = situation.primary
    if not primary.reading.last_check_valid:
        raise WorkRefused(f"the primary {primary.key} does not respond")
    if primary.log_bin is False:
        options = {"log_bin": "binlog"}
        if not dialect_of(primary).persists_variables:
            options = required_options(situation, primary)
            if situation.cluster.record is None:  # primacy opens only a primary that it has published.
                del options["read_only"]
        raise WorkRefused(f"{primary.key} {option_file_text(options)}")
    if primary.allows_anonymous:
        raise WorkRefused(
            f"{primary.key} has no GTIDs",
            Advice.of(advised.enable_gtid(str(primary.key)).that("enables them while it runs")),
        )


def as_prepared(place: JobContext, endpoint: InstanceKey, version: str) -> Instance:
    """Return a blank server as it will be once it has the accounts and the settings of a replica."""
    primary = place.primary
    return Instance(
        endpoint,
        reading=primary.reading,
        flavor=primary.flavor,
        version=version,
        server_id=max(member.server_id for member in place.situation.servers) + 1,
        gtid_mode=primary.gtid_mode,
        binlog_format=primary.binlog_format,
        log_bin=True,
        log_replica_updates=True,
    )


def options_of_blank_server(place: JobContext, endpoint: InstanceKey) -> dict[str, str]:
    """Return the lines for the option file of a blank server that needs a restart anyway, except its binary log."""
    blank = as_prepared(place, endpoint, place.primary.version)
    return {"read_only": "ON"} if dialect_of(blank).persists_variables else required_options(place.situation, blank)


def single_server(situation: Situation) -> Instance:
    """Return the server of a cluster without a record, to become its primary; refuse unless it is the only one."""
    first = situation.primary
    if len(situation.snapshot.members(first.cluster_id)) > 1 or first.sources:
        raise WorkRefused(
            f"the cluster of {first.key} has no published primary: it needs one writable server with a running replica"
        )
    require_source(situation)
    if not first.leads:
        raise WorkRefused(f"{first.key} is read-only", Advice.of(advised.read_only(first.key, on=False)))
    return first


def is_in_service(place: JobContext, endpoint: InstanceKey) -> bool:
    """Return whether a server that is to be added is a member already. One that has data of its own is refused."""
    server, entry = place.server(endpoint), place.drain_of(endpoint)
    is_ours = server.cluster_id == place.record.cluster_id and server.reading.last_check_valid
    if not is_ours or (entry is not None and entry.joining) or place.role_of(server) is Role.COPYING:
        return False
    if entry is None and (server.replicating or server.key == place.primary.key):
        return True
    remedy = Advice.of(advised.undrain(server.key) if entry else advised.rebuild(server.key))
    raise WorkRefused(f"{server.key} belongs to {place.record.alias} already, and is not in service", remedy)


def join(place: JobContext, endpoint: InstanceKey, site: str, owner: str) -> Move | None:
    """Return the next move that makes a blank server a replica. It is drained meanwhile, so it raises no alarm.

    Args:
        site: The one that the request has stored for it; empty = none. The choice of its donor depends on it.
    """
    if is_in_service(place, endpoint):
        return unprotected(place)
    server, entry = place.server(endpoint), place.drain_of(endpoint)
    if entry is None or not entry.joining:
        times = place.now, place.now + DEFAULT_DOWNTIME
        entry = DrainedServer(server.key, owner, "it is being added", *times, recovery_id=place.new_id, joining=True)
        return Store(place.work.with_drained(entry))
    copy = place.ended(entry.recovery_id)
    if copy is not None and not copy.state.succeeded:
        return Store(place.work.without_drained(entry.endpoint), refusal=f"{server.key} was not added: {copy.error}")
    if copy is not None or (server.cluster_id == place.record.cluster_id and server.replicating):
        return undrain(place, [endpoint], owner)
    discovered = instance_of(place.discovered, server.key)
    if discovered.reading.has_failed or site not in ("", discovered.data_center):
        return Waiting(f"checking {server.key}", server.key)
    if reason := why_site_is_needed(place, discovered.data_center):
        return Store(place.work.without_drained(entry.endpoint), refusal=f"{server.key} was not added: {reason}")
    return Copy(entry)


def why_site_is_needed(place: JobContext, site: str) -> str:
    """Return the refusal of a new server without a site in a cluster that has sites; otherwise nothing."""
    sites = sorted({member.data_center for member in place.situation.servers} - {""})
    return f"name its site with --site; the cluster has {', '.join(sites)}" if sites and not site else ""


def detach(place: JobContext, endpoint: InstanceKey, terms: DrainTerms) -> Move | None:
    """Return the next move until a server can be forgotten: it is drained, and replicates from no member."""
    if move := drain(place, [endpoint], terms):
        return move
    server = place.server(endpoint)
    for channel in server.channels if server.reading.last_check_valid else ():
        if place.server(channel.source).cluster_id == place.record.cluster_id:
            request = ChangeRequest(ChangeKind.RESET_REPLICA, server.key, channel=channel.name, owner=terms.owner)
            return Change(replace(request, reason=terms.reason), f"{server.key} no longer replicates")
    return None
