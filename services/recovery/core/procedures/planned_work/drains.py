"""Takes servers out of service, and returns them. Each function returns the next move, or None when none is left.

    drain:   record -> move its replicas -> switchover -> acknowledgements end -> routers turn away -> sessions end
    undrain: start replication -> catch up -> logins work -> its replicas return -> no finding -> record -> acknowledge

A drain is recorded first, and only if the record has not changed since the check. So two simultaneous drains cannot
each rely on the server that the other one removes. Functions raise `WorkRefused` with the reason and the remedy.

A switchover, a copy or the closing of sessions runs as a recovery. Its ID is stored in the drain's entry before it
starts, so a new leader finds that recovery instead of starting a second one.
"""

from collections.abc import Collection, Iterator, Sequence
from copy import replace
from dataclasses import dataclass
from datetime import datetime, timedelta
from typing import Final

from primacy.advice.v1.impact_pb2 import Impact
from primacy.analysis.v1.analysis_pb2 import Condition

from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.cluster.situation import Situation, describe_unreachable, instance_of
from services.recovery.core.model.errors import WorkRefused
from services.recovery.core.model.operations import dialect_of
from services.recovery.core.model.planned_work import DrainedServer, PlannedWork
from services.recovery.core.model.servers.positions import get_received
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.candidates.outcome import why_no_acknowledger
from services.recovery.core.procedures.durability.acknowledgers import describe_lost_acknowledgers
from services.recovery.core.procedures.durability.degradation import find_replicas_in_service
from services.recovery.core.procedures.durability.semi_sync import (
    STOCK_TIMEOUT,
    choose_semi_sync,
    drain_suspends_stored_wait,
    get_enforced_durability,
    is_only_replica_drained,
)
from services.recovery.core.procedures.durability.startup_options import build_required_options, describe_needed_lines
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
from services.recovery.core.procedures.planned_work.upgrades import list_login_warnings, require_logins
from services.recovery.core.procedures.promotion.switchover_plan import plan_switchover
from services.recovery.core.safety.in_sync import has_restarted_or_changed_role
from services.shared.advice.advice import Advice, by_hand
from services.shared.mysql.auth_plugins import PLUGIN_NOT_LOADED
from services.shared.narration import work
from services.shared.narration.impact import get_confirmed_successor, require_confirmed
from services.shared.registry.durability import why_not_in_force
from services.shared.registry.items import Scope
from services.shared.registry.policy import DEFAULT_DEGRADE_AFTER, Durability, Mode, value_text
from services.shared.runtime.errors import PlanChanged
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role

DEFAULT_DOWNTIME: Final = timedelta(hours=12)
_MIN_EXTENSION: Final = timedelta(minutes=10)
"""A downtime is extended only by at least this much, so that a repeated request does not write the record each time."""
_MAX_UNATTENDED: Final = timedelta(minutes=15)
"""After this time, an operator may be working on the server, and would not expect its sessions to be closed."""
_READER_DRAIN_TIME: Final = timedelta(seconds=2)
"""Gateways read a cluster once a second, and routers follow them at once."""
_SESSION_DRAIN_TIMEOUT: Final = timedelta(seconds=20)
"""Longer than in a switchover, because no client waits meanwhile. It must fit into the hold of a change."""
_MAX_CAUGHT_UP_LAG: Final = timedelta(seconds=2)


@dataclass(frozen=True, slots=True)
class DrainOptions:
    """The options of a drain.

    Attributes:
        successor: The new primary, or None for the best replica.
        force: Replace the primary even if a router or a replica would not follow.
        confirmed: The impact of the plan to which the request is bound.
    """

    owner: str
    reason: str
    downtime: timedelta = DEFAULT_DOWNTIME
    successor: InstanceKey | None = None
    force: bool = False
    confirmed: Impact | None = None


# Out of service.


def drain_servers(context: JobContext, endpoints: Sequence[InstanceKey], options: DrainOptions) -> Move | None:
    """Return the next move that takes servers of one cluster out of service."""
    servers, end_time = [context.server(endpoint) for endpoint in endpoints], context.now + options.downtime
    if new_servers := [server for server in servers if context.drain_of(server.key) is None]:
        new_keys = [server.key for server in new_servers]
        plan_drain(context, new_keys, options.successor)
        if options.confirmed is not None:
            require_confirmed(describe_drain(context, new_keys, options), options.confirmed)
        entries = (_build_drain_entry(context, server, endpoints, options) for server in new_servers)
        effects = tuple(
            text
            for server in new_servers
            for text in (f"{server.key} is being drained", *_warn_of_data_at_risk(context, server))
        )
        return Store(
            context.work.with_drained(*entries),
            (*effects, *_warn_of_single_copy(context, new_keys)),
        )

    drains = [entry for server in servers if (entry := context.drain_of(server.key))]
    if extended_entries := [
        replace(entry, end_time=end_time) for entry in drains if entry.end_time + _MIN_EXTENSION < end_time
    ]:
        effects = tuple(f"the downtime of {entry.endpoint} is extended" for entry in extended_entries)
        return Store(context.work.with_drained(*extended_entries), effects)
    for server in servers:
        if dependent_replicas := _list_dependent_replicas(context, server, ()):
            replica = dependent_replicas[0]  # The next call moves the next replica.
            source = _find_source_in_service(context, server)
            request = ChangeRequest(
                ChangeKind.RELOCATE, replica.key, source, owner=options.owner, reason=options.reason
            )
            return Change(request, f"{replica.key} replicates from {source}")
    if context.primary in servers:
        return _switch_primary_over(context, drains[servers.index(context.primary)], options)
    for entry in drains:
        if (switchover := context.ended(entry.recovery_id)) is not None and switchover.routing_error:
            refusal = f"{entry.endpoint} was replaced, but {switchover.routing_error}; then repeat the command"
            return Store(context.work.with_drained(replace(entry, recovery_id="")), refusal=refusal)
    if wait := next(_wait_until_unused(context, drains), None):
        return wait
    return next((move for entry in drains if (move := _close_sessions(context, entry))), None)


def list_unfinished_drains(planned_work: PlannedWork, now: datetime) -> list[DrainedServer]:
    """Return the drains that the leader should finish if their caller has left."""
    unfinished = (entry for entry in planned_work.drained if not (entry.clients_left or entry.joining))
    return [entry for entry in unfinished if now < entry.begin_time + _MAX_UNATTENDED]


def finish_drains(context: JobContext) -> Move | None:
    """Return the next move of the drains whose caller has left.

    Only a caller starts a switchover, so a primary whose switchover has failed returns to service. Any other refusal
    is kept for the caller, who may repeat the request.
    """
    waiting = None
    for entry in list_unfinished_drains(context.work, context.now):
        if context.server(entry.endpoint).key == context.primary.key:
            if (switchover := context.ended(entry.recovery_id)) is not None and not switchover.state.succeeded:
                return Store(context.work.without_drained(entry.endpoint))
            continue
        move = drain_servers(context, [entry.endpoint], DrainOptions(entry.owner, entry.reason, timedelta()))
        if isinstance(move, Waiting):
            waiting = move
        elif move is not None and not (isinstance(move, Store) and move.refusal):
            return move
    return waiting


def plan_drain(context: JobContext, keys: Collection[InstanceKey], successor: InstanceKey | None) -> list[str]:
    """Return the effects of draining further servers, or raise `WorkRefused` if the cluster cannot do without them."""
    primary, leaving = context.primary, {*context.cluster.drained, *keys}
    if primary.group is not None:
        raise WorkRefused(
            f"{primary.key} belongs to a Galera cluster or a replication group, which moves roles by itself",
            by_hand("use `primacy server downtime begin`"),
        )
    effects = []
    for server in map(context.server, keys):
        if server.key == primary.key:
            effects.append(f"a switchover replaces {primary.key} with {_choose_successor(context, leaving, successor)}")
        elif server.responds and (shortage := _why_too_few_acknowledgers(context, primary, leaving)):
            raise WorkRefused(f"{server.key} cannot be drained: {shortage}")
        effects += (f"{replica.key} gets another source" for replica in _list_dependent_replicas(context, server, keys))
        effects += (f"{server.key} is out of service", *_warn_of_data_at_risk(context, server))
    return [*effects, *_warn_of_single_copy(context, keys)]


def describe_drain(context: JobContext, keys: Collection[InstanceKey], options: DrainOptions) -> Impact:
    """Return the impact of a drain that `plan_drain` has accepted."""
    primary, successor = context.primary.key, None
    if primary in keys:
        successor = _choose_successor(context, {*context.cluster.drained, *keys}, options.successor, options.confirmed)
    leaving = {successor if successor and key == primary else key for key in keys}
    lost_protection = describe_lost_acknowledgers(context.cluster, leaving)
    return work.describe_drain(keys, context.record.cluster_id, primary, successor, lost_protection)


def _warn_of_single_copy(context: JobContext, keys: Collection[InstanceKey]) -> tuple[str, ...]:
    """Warn if commits wait for a replica now, and no replica would acknowledge them without these servers."""
    leaving, semi_sync = {*context.cluster.drained, *keys}, context.primary.semi_sync
    copies = {context.primary.key, *(replica.key for replica in find_replicas_in_service(context.situation))}
    if not semi_sync.source_enabled or len(copies - leaving) > 1:
        return ()
    warning = f"warning: until {', '.join(map(str, keys))} is back in service, new writes may have only one copy"
    situation = replace(context.situation, cluster=context.cluster.with_drained(leaving))
    primary = next(map(context.server, copies - leaving), context.primary)  # A switchover may come first.
    if context.is_reconciled and drain_suspends_stored_wait(situation, primary):
        warning += f"; primacy switches semi-sync off on {primary.key} for that time"
    elif get_enforced_durability(situation) is None:
        warning += f"; when it stops, commits wait once for the semi-sync timeout of {value_text(semi_sync.timeout)}"
    return (warning,)


def _warn_of_data_at_risk(context: JobContext, server: Instance) -> Iterator[str]:
    """Warn of what would be lost if a drained server were restarted, reinstalled or switched off."""
    key, primary = server.key, context.primary
    if instance_of(context.discovered, key).errant_gtid_set or context.role_of(server) is Role.DIVERGED:
        yield f"warning: {key} has transactions that the primary lacks; {advised.export_errant(key).text} saves them"
    is_mixed = primary.binlog_format == "MIXED" and primary.traits.logs_temporary_tables_in_mixed
    if key != primary.key and (is_mixed or primary.binlog_format == "STATEMENT"):
        yield (
            f"warning: with binlog_format = {primary.binlog_format}, a restart loses replicated temporary tables;"
            f" stop {key} only while its Slave_open_temp_tables is 0"
        )


def _build_drain_entry(
    context: JobContext, server: Instance, leaving: Collection[InstanceKey], options: DrainOptions
) -> DrainedServer:
    replicas = tuple(replica.key for replica in _list_dependent_replicas(context, server, leaving))
    end_time = context.now + options.downtime
    return DrainedServer(server.key, options.owner, options.reason, context.now, end_time, server.process, "", replicas)


def _list_dependent_replicas(context: JobContext, server: Instance, leaving: Collection[InstanceKey]) -> list[Instance]:
    """Return the replicas in service that depend on a server other than the primary."""
    excluded = {context.primary.key, *context.cluster.drained, *leaving}
    replicas = context.situation.snapshot.direct_replicas(server.key) if server.key != context.primary.key else ()
    return [replica for replica in replicas if replica.key not in excluded and replica.responds]


def _find_source_in_service(context: JobContext, server: Instance) -> InstanceKey:
    sources = (context.server(source) for source in server.sources if context.drain_of(source) is None)
    return next((source.key for source in sources if source.responds), context.primary.key)


def _switch_primary_over(context: JobContext, entry: DrainedServer, options: DrainOptions) -> Move:
    """Start one switchover. If that is impossible or fails, the primary stays in service."""
    attempt = context.ended(entry.recovery_id)
    try:
        if attempt is not None and not attempt.state.succeeded:
            raise WorkRefused(f"{entry.endpoint} stays the primary, because the switchover failed: {attempt.error}")
        successor = _choose_successor(context, context.cluster.drained, options.successor, options.confirmed)
        # A failover may have promoted this server since its drain began.
        impact = work.describe_drain([entry.endpoint], context.record.cluster_id, context.primary.key, successor, "")
        require_confirmed(impact, options.confirmed)
    except (WorkRefused, PlanChanged) as refusal:
        return Store(context.work.without_drained(entry.endpoint), refusal=str(refusal))
    # After a successful switchover, a failover may have made this server the primary again.
    if attempt is not None or not entry.recovery_id:
        return Store(context.work.with_drained(replace(entry, recovery_id=context.new_id)))
    return Switchover(successor, entry, options.force)


def _choose_successor(
    context: JobContext,
    leaving: Collection[InstanceKey],
    requested_successor: InstanceKey | None,
    confirmed: Impact | None = None,
) -> InstanceKey:
    """Return the best replica that can replace the primary, and can keep the durability without `leaving`.

    The successor of a confirmed plan comes first, because under load the best one differs from plan to plan.
    """
    cluster = context.cluster.with_drained(leaving)
    situation = replace(context.situation, kind=RecoveryKind.SWITCHOVER, cluster=cluster)
    situation = situation.with_options(choose_successor=True)
    staying_keys = [replica.key for replica in situation.replicas if replica.key not in leaving]
    reasons = [] if staying_keys else ["no replica would stay in service"]
    shown = [key for key in staying_keys if str(key) == get_confirmed_successor(confirmed, str(context.primary.key))]
    for successor in (
        [context.server(requested_successor).key] if requested_successor else [*shown, None, *staying_keys]
    ):
        plan = plan_switchover(replace(situation, target=successor))
        if plan.refusal is not None or plan.successor is None:
            reasons.append(plan.refusal_reason)
        elif shortage := _why_too_few_acknowledgers(
            context, context.server(plan.successor), {*leaving, *plan.lost_replicas}
        ):
            reasons.append(shortage)
        else:
            return plan.successor
    raise WorkRefused(f"{context.primary.key} is the primary, and cannot be drained: {reasons[0]}")


def _why_too_few_acknowledgers(context: JobContext, primary: Instance, leaving: Collection[InstanceKey]) -> str:
    """Return why the present or next primary could not keep the durability without `leaving`, or "" if it could.

    If the policy enforces no durability, the wait count is capped at the number of replicas that acknowledge now. An
    asynchronous policy needs no replica. Any other policy needs the whole wait count, from replicas that may
    acknowledge for `primary`.
    """
    situation = context.situation
    semi_sync = context.primary.semi_sync
    durability = get_enforced_durability(context.situation)
    replicas, needed_count = situation.direct_replicas, semi_sync.wait_count
    acknowledgers = [replica for replica in replicas if replica.is_acknowledging]
    if durability is None:
        needed_count = min(needed_count, len(acknowledgers)) if semi_sync.source_enabled else 0
    else:
        needed_count = 0 if durability is Durability.ASYNC else needed_count
        if primary.key != context.primary.key:  # The switchover decides which replicas acknowledge.
            acknowledgers = list(filter(situation.is_stopped_for_backup, acknowledgers))  # These keep acknowledging.
            acknowledgers += [replica for replica in replicas if replica.is_replicating]
        acknowledgers = [
            replica
            for replica in acknowledgers
            if not why_no_acknowledger(replica, primary, replicas, situation.cluster)
        ]
    staying_count = sum(replica.key != primary.key and replica.key not in leaving for replica in acknowledgers)
    if staying_count >= needed_count or _may_commit_alone(context, primary, leaving):
        return ""
    drained_names = ", ".join(map(str, sorted(situation.cluster.drained - {context.primary.key})))
    remedy = (
        f"undrain {drained_names} first" if drained_names else f"add a replica, or {_advise_committing_alone(context)}"
    )
    return (
        f"commits on {primary.key} wait for {needed_count} of its replicas, and {staying_count} would acknowledge;"
        f" {remedy}"
    )


def _may_commit_alone(context: JobContext, primary: Instance, leaving: Collection[InstanceKey]) -> bool:
    """Return whether the durability lets a primary commit while its last acknowledging replica is drained."""
    situation = replace(context.situation, cluster=context.cluster.with_drained(leaving))
    durability = get_enforced_durability(situation)
    if durability is None:  # The operator manages semi-sync, so only its timeout helps.
        timeout = context.primary.semi_sync.timeout
        return is_only_replica_drained(situation, primary) and timeout is not None and timeout <= STOCK_TIMEOUT
    is_allowed = situation.policy.may_degrade if durability.is_strict else is_only_replica_drained(situation, primary)
    return is_allowed and context.is_reconciled


def _advise_committing_alone(context: JobContext) -> str:
    if not context.is_reconciled:
        return "end the pause, the downtime or the mode that keeps primacy from ending that wait"
    policy, cluster_id = context.situation.policy, context.record.cluster_id
    values = {} if policy.is_strict else {"durability": Durability.STRICT}
    name = context.discovered.scope_argument(cluster_id)
    request = advised.set_policy(Scope(cluster_id), name, **values, degrade_after=DEFAULT_DEGRADE_AFTER)
    return f"let commits continue without one: {request.text}"


def _wait_until_unused(context: JobContext, drains: Sequence[DrainedServer]) -> Iterator[Waiting]:
    """Yield a wait for each reason why a drained replica must not be stopped yet."""
    situation, primary = context.situation, context.primary
    for entry in drains:
        server = context.server(entry.endpoint)
        if server.responds:
            if not situation.cluster.is_serving(primary):
                yield Waiting(f"the primary {primary.key} takes no writes, so {server.key} may be needed")
            if shortage := _why_too_few_acknowledgers(context, primary, situation.cluster.drained):
                yield Waiting(f"{server.key} is needed: {shortage}")
            is_listed = situation.policy.is_strict and server.key in situation.cluster.acknowledgers
            is_awaited = (server.is_acknowledging or is_listed) and not _is_wait_disabled_on_purpose(context)
            if get_enforced_durability(situation) and _is_reconciled(context, server) and is_awaited:
                yield Waiting(f"{server.key} still acknowledges commits")
            if (
                context.is_reconciled
                and primary.semi_sync.source_enabled
                and drain_suspends_stored_wait(situation, primary)
            ):
                yield Waiting(f"commits on {primary.key} still wait for {server.key}")
        drain_time = max(entry.begin_time, context.record.publish_time or entry.begin_time)
        discovered = context.discovered.at(server.key)
        if (discovered is not None and discovered.downtime is None) or context.now < drain_time + _READER_DRAIN_TIME:
            yield Waiting(f"moving read traffic off {server.key}")


def _is_wait_disabled_on_purpose(context: JobContext) -> bool:
    """Return whether the primary waits for no replica on purpose. Its replicas then keep their settings."""
    goal = choose_semi_sync(context.situation, context.primary, context.primary)
    is_intended = context.cluster.is_degraded or (goal is not None and goal.source is False)
    return is_intended and not context.primary.semi_sync.source_enabled


def _close_sessions(context: JobContext, entry: DrainedServer) -> Move | None:
    """Return the next move until the sessions of a drained server were closed once. A router cannot move a session."""
    server, attempt = context.server(entry.endpoint), context.ended(entry.recovery_id)
    if entry.clients_left or entry.joining:
        return None
    finished_work = context.work.with_drained(replace(entry, clients_left=True))
    if not server.responds:
        return Store(finished_work)
    if context.cluster.policy_of(server.key).mode is not Mode.ACT:
        return Store(finished_work, (f"warning: sessions on {server.key} stay open, because its mode is not `act`",))
    if attempt is None:
        if entry.recovery_id:
            return CloseSessions(entry, _SESSION_DRAIN_TIMEOUT)
        return Store(context.work.with_drained(replace(entry, recovery_id=context.new_id)))
    if attempt.change is None:  # Its switchover has closed them.
        return Store(finished_work)
    if attempt.state.succeeded:  # Report only the last outcome.
        return Store(
            finished_work, tuple(f"{server.key}: {step.outcome}" for step in attempt.steps if step.outcome)[-1:]
        )
    refusal = f"{server.key} is drained, but still has sessions: {attempt.error}; repeat the command"
    return Store(context.work.with_drained(replace(entry, recovery_id="")), refusal=refusal)


def _is_reconciled(context: JobContext, server: Instance) -> bool:
    is_excluded = server.key in context.cluster.hands_off or (server.downtime and not server.downtime.is_drain)
    return context.is_reconciled and bool(server.sources) and not is_excluded


# Back in service.


def undrain_servers(
    context: JobContext,
    endpoints: Sequence[InstanceKey],
    owner: str,
    *,
    await_restart: bool = False,
    force: bool = False,
) -> Move | None:
    """Return the next move that returns servers of one cluster to service. A waiting server delays no other."""
    waits: list[Move] = []
    for entry in filter(None, map(context.drain_of, endpoints)):
        move = None if force else _return_to_service(context, entry, owner, await_restart=await_restart)
        if move is None:
            state = "is no longer drained" if force else "is in service"
            warnings = () if force else list_login_warnings(context, context.server(entry.endpoint))
            return Store(context.work.without_drained(entry.endpoint), (f"{entry.endpoint} {state}", *warnings))
        if not isinstance(move, Waiting):
            return move
        waits.append(move)
    return next(iter(waits), None)


def _return_to_service(context: JobContext, entry: DrainedServer, owner: str, *, await_restart: bool) -> Move | None:
    """Return the next move until a drained server may be in service again, or None if it may.

    The server must respond, discovery must have seen its present state, and it must have caught up. Then its replicas
    return, and analysis must report no problem on it.
    """
    server = context.server(entry.endpoint)
    discovered = instance_of(context.discovered, server.key)
    if silence_reason := describe_unreachable(server):
        if discovered.reading.has_failed and discovered.reading.error_number == PLUGIN_NOT_LOADED:
            raise WorkRefused(
                f"{server.key} stays drained, because primacy's accounts cannot log in there:"
                f" {discovered.reading.error}."
                " Enable that plugin in its option file, restart it, and repeat the command"
            )
        return Waiting(f"{server.key} {silence_reason}")
    if await_restart and server.process == entry.process:
        return Waiting(f"{server.key} has not restarted yet")
    if discovered.reading.has_failed or (discovered.process, discovered.replicating) != (
        server.process,
        server.replicating,
    ):
        return Waiting(f"checking {server.key}", server.key)
    if server.key == context.primary.key:
        return None
    if move := _restore_replication(context, server, owner) or require_logins(
        context, server, f"{server.key} stays drained"
    ):
        return move

    if entry.replicas:  # One replica returns per call.
        replica = context.server(entry.replicas[0])
        remaining_work = context.work.with_drained(replace(entry, replicas=entry.replicas[1:]))
        if replica.key == context.primary.key or server.key in replica.sources:
            return Store(remaining_work)
        request = ChangeRequest(ChangeKind.RELOCATE, replica.key, server.key, owner=owner, reason=entry.reason)
        return Change(request, f"{replica.key} replicates from {server.key} again", remaining_work)

    if wait := context.wait_for_injection(server):
        return wait
    for condition in context.conditions:
        if condition.status != Condition.STATUS_TRUE and condition.instance == str(server.key):
            is_damage = condition.type == Condition.TYPE_CONSISTENT and condition.status == Condition.STATUS_FALSE
            if is_damage and not condition.pending:
                raise WorkRefused(f"{server.key} stays drained: {condition.evidence}; {condition.advice.text}")
            return Waiting(condition.evidence, server.key)
    return None


def _restore_replication(context: JobContext, server: Instance, owner: str) -> Move | None:
    """Return the next move until a server that responds is a replica that has caught up."""
    role, key = context.role_of(server), server.key
    broken_channels = (channel for channel in server.channels if channel.sql_errno or channel.source_lacks_binlogs)
    if (channel := next(broken_channels, None)) is not None and role is Role.REPLICA:
        error = channel.sql_error or channel.io_error
        raise WorkRefused(f"{key} stays drained, because it cannot replicate: {error}")
    if role in (Role.RIVAL, Role.DIVERGED, Role.COPYING) or (role is None and not server.sources):
        raise WorkRefused(
            f"{key} stays drained, because its data is not that of its cluster", Advice.of(advised.rebuild(key))
        )
    if role is not Role.REPLICA:
        return Waiting(f"{key} has not rejoined yet{_describe_blocker(context, key)}")
    if server.takes_writes and server.server_uuid != context.record.partner:
        return Waiting(f"{key} is not read-only{_describe_blocker(context, key)}")
    if not server.sources:
        raise WorkRefused(f"{key} stays drained, because it has no source", Advice.of(advised.rejoin(key)))
    for channel in server.channels:
        if context.cluster.get_threads_stopped_by_hand(server, channel):
            raise WorkRefused(
                f"{key} stays drained, because an operator has stopped its replication: start that, or add --force"
            )
        if channel.is_stopped and not channel.io_errno:
            request = ChangeRequest(ChangeKind.START_REPLICATION, key, channel=channel.name, owner=owner)
            return Change(request, f"replication was started on {key}")
        if not channel.replicating:
            return Waiting(f"{key} does not replicate from {channel.source}")
        if not _has_caught_up(context, server, channel):
            lag = server.lag_behind(channel.source)
            return Waiting(f"{key} is catching up" + (f", {lag.total_seconds():.0f} s behind" if lag else ""))
    return None


def _describe_blocker(context: JobContext, key: InstanceKey) -> str:
    return f": {context.blockers[key]}" if key in context.blockers else ""


def _has_caught_up(context: JobContext, replica: Instance, channel: ReplicationChannel) -> bool:
    """Return whether a replica has reached a recent position of its source.

    The lag alone does not show that, because it omits transactions that the replica has not received. A delayed
    replica must only have received that position. With filters or without GTID, file positions are compared.
    """
    mark, lag = context.marks.get(channel.source), replica.lag_behind(channel.source)
    if not channel.sql_delay and (lag is None or lag > _MAX_CAUGHT_UP_LAG):
        return False
    if mark is None:  # A source outside the cluster is not read.
        return context.server(channel.source).cluster_id != context.record.cluster_id
    if channel.gtid_positioning and not replica.has_filters:
        replica_gtids = get_received(replica, channel.source) if channel.sql_delay else replica.executed_gtids
        return not mark.executed_gtids.without(replica_gtids)
    position = channel.read_position if channel.sql_delay else channel.executed_position
    return position is not None and mark.binlog_position is not None and not mark.binlog_position.follows(position)


def wait_for_acknowledgers(context: JobContext) -> Waiting | None:
    """Return a wait while a replica in service should acknowledge commits and does not yet, as after its return."""
    for replica in context.situation.direct_replicas:
        goal = choose_semi_sync(context.situation, context.primary, replica)
        is_due = goal is not None and goal.replica and replica.key not in context.cluster.drained
        is_running = replica.is_replicating
        if is_due and is_running and _is_reconciled(context, replica) and not replica.is_acknowledging:
            return Waiting(f"{replica.key} does not acknowledge commits yet")
    return _wait_for_durability(context)


def _wait_for_durability(context: JobContext) -> Waiting | None:
    """Return a wait until a primary that has committed alone uses semi-sync again, and analysis reports that."""
    primary, durability = context.primary, get_enforced_durability(context.situation)
    if len(find_replicas_in_service(context.situation)) < primary.semi_sync.wait_count:
        return None
    is_due = (
        context.cluster.is_degraded or not primary.semi_sync.source_enabled
        if durability
        else _can_restore_stored_wait(context.situation)
    )
    if is_due and context.is_reconciled:
        return Waiting(f"commits on {primary.key} do not wait for a replica yet")
    is_reported = any(cause.reason == FindingKind.DURABILITY_REDUCED.code for cause in context.conditions)
    if durability is None:
        is_in_force = (primary.semi_sync.acknowledgement_count or 0) >= max(1, context.cluster.remembered.wait_count)
    else:
        is_in_force = not why_not_in_force(durability, primary, context.situation.servers)
    return Waiting(f"checking {primary.key}", primary.key) if is_reported and is_in_force else None


def _can_restore_stored_wait(situation: Situation) -> bool:
    """Return whether a reconciliation is about to give the primary its stored wait back, as after a drain."""
    primary = situation.primary
    goal = choose_semi_sync(situation, primary, primary)
    if goal is None or not goal.source or primary.semi_sync.source_enabled is not False:
        return False
    has_enough = sum(replica.is_acknowledging for replica in situation.direct_replicas) >= (goal.replica_count or 1)
    return has_enough and has_restarted_or_changed_role(situation, primary)


# Joining and leaving.


def require_source(situation: Situation) -> None:
    """Refuse to add a server to a primary that could not send it the transactions after the copy."""
    primary = situation.primary
    if not primary.responds:
        raise WorkRefused(f"the primary {primary.key} does not respond")
    if primary.lacks_binary_log:
        options = {"log_bin": "binlog"}
        if not dialect_of(primary).persists_variables:
            options = build_required_options(situation, primary)
            if situation.cluster.record is None:  # primacy opens only a primary that it has published.
                del options["read_only"]
        raise WorkRefused(f"{primary.key} {describe_needed_lines(options)}")
    if primary.allows_anonymous:
        raise WorkRefused(
            f"{primary.key} has no GTIDs",
            Advice.of(advised.enable_gtid(str(primary.key)).that("enables them while it runs")),
        )


def predict_prepared_server(context: JobContext, endpoint: InstanceKey, version: str) -> Instance:
    """Return a blank server as it will be once it has the accounts and the settings of a replica."""
    primary = context.primary
    return Instance(
        endpoint,
        reading=primary.reading,
        flavor=primary.flavor,
        version=version,
        server_id=max(member.server_id for member in context.situation.servers) + 1,
        gtid_mode=primary.gtid_mode,
        binlog_format=primary.binlog_format,
        log_bin=True,
        log_replica_updates=True,
    )


def list_options_of_blank_server(context: JobContext, endpoint: InstanceKey) -> dict[str, str]:
    """Return the lines for the option file of a blank server that needs a restart anyway, except its binary log."""
    blank = predict_prepared_server(context, endpoint, context.primary.version)
    return (
        {"read_only": "ON"}
        if dialect_of(blank).persists_variables
        else build_required_options(context.situation, blank)
    )


def require_single_server(situation: Situation) -> Instance:
    """Return the only server of a cluster without a record, which becomes its primary. Refuse if there are others."""
    server = situation.primary
    if len(situation.snapshot.members(server.cluster_id)) > 1 or server.sources:
        raise WorkRefused(
            f"the cluster of {server.key} has no published primary: it needs one writable server with a running replica"
        )
    require_source(situation)
    if not server.leads:
        raise WorkRefused(f"{server.key} is read-only", Advice.of(advised.read_only(server.key, on=False)))
    return server


def is_in_service(context: JobContext, endpoint: InstanceKey) -> bool:
    """Return whether a server that is to be added is already in service. Refuse a member that is out of service."""
    server, entry = context.server(endpoint), context.drain_of(endpoint)
    is_member = server.cluster_id == context.record.cluster_id and server.responds
    if not is_member or (entry is not None and entry.joining) or context.role_of(server) is Role.COPYING:
        return False
    if entry is None and (server.replicating or server.key == context.primary.key):
        return True
    remedy = Advice.of(advised.undrain(server.key) if entry else advised.rebuild(server.key))
    raise WorkRefused(f"{server.key} belongs to {context.record.alias} already, and is not in service", remedy)


def join_server(context: JobContext, endpoint: InstanceKey, site: str, owner: str) -> Move | None:
    """Return the next move that makes a blank server a replica. It is drained meanwhile, so it raises no alarm.

    Args:
        site: The site that the request has stored for the server, or "". The choice of its donor depends on the site.
    """
    if is_in_service(context, endpoint):
        return wait_for_acknowledgers(context)
    server, entry = context.server(endpoint), context.drain_of(endpoint)
    if entry is None or not entry.joining:
        times = context.now, context.now + DEFAULT_DOWNTIME
        entry = DrainedServer(server.key, owner, "it is being added", *times, recovery_id=context.new_id, joining=True)
        return Store(context.work.with_drained(entry))
    copy = context.ended(entry.recovery_id)
    if copy is not None and not copy.state.succeeded:
        return Store(context.work.without_drained(entry.endpoint), refusal=f"{server.key} was not added: {copy.error}")
    if copy is not None or (server.cluster_id == context.record.cluster_id and server.replicating):
        return undrain_servers(context, [endpoint], owner)
    discovered = instance_of(context.discovered, server.key)
    if discovered.reading.has_failed or site not in ("", discovered.data_center):
        return Waiting(f"checking {server.key}", server.key)
    if reason := why_site_is_needed(context, discovered.data_center):
        return Store(context.work.without_drained(entry.endpoint), refusal=f"{server.key} was not added: {reason}")
    return Copy(entry)


def why_site_is_needed(context: JobContext, site: str) -> str:
    """Return why a new server needs a site, or "" if it has one or the cluster has no sites."""
    sites = sorted({member.data_center for member in context.situation.servers} - {""})
    return f"name its site with --site; the cluster has {', '.join(sites)}" if sites and not site else ""


def detach_server(context: JobContext, endpoint: InstanceKey, options: DrainOptions) -> Move | None:
    """Return the next move until a server can be forgotten: it is drained, and replicates from no member."""
    if move := drain_servers(context, [endpoint], options):
        return move
    server = context.server(endpoint)
    for channel in server.channels if server.responds else ():
        if context.server(channel.source).cluster_id == context.record.cluster_id:
            request = ChangeRequest(ChangeKind.RESET_REPLICA, server.key, channel=channel.name, owner=options.owner)
            return Change(replace(request, reason=options.reason), f"{server.key} no longer replicates")
    return None
