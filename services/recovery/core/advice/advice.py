"""The advice for the problems that analysis reports. Pure.

Analysis states facts, and advises only work by hand. This module adds what primacy can do, with one function for each
problem in `AUTHORS`. Where the decision waits because of a server, the advice of that wait comes first.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass
from typing import Final

from services.recovery.core.advice import rehearsed
from services.recovery.core.cluster.member import is_receiving
from services.recovery.core.cluster.situation import instance_of
from services.recovery.core.decision.decision import DecisionInput, Row, Wait
from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.safety.durability import awaited_servers, why_unattainable
from services.recovery.core.safety.no_avoidable_loss import why_only_copy
from services.shared.advice.advice import NO_ADVICE, Advice, ByHand, Request, StartServer, WaitUntil, by_hand
from services.shared.mysql.extra_transactions import Same, compare, why_cannot_catch_up
from services.shared.registry.policy import Durability
from services.shared.topology.channel import (
    ACCOUNT_ERRORS,
    BINLOG_UNAVAILABLE,
    ReplicationChannel,
    ThreadState,
    UpstreamState,
)
from services.shared.topology.codes import code_for
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import REPLACED, Role
from services.shared.topology.server import Flavor, WaitCause
from services.shared.topology.upstreams import is_stopped_by_hand, why_immovable

_CONTINUES: Final = "continues it on the primary"
_MOST_NAMED: Final = 3
"""The largest number of servers for which advice has a step or an option each."""


@dataclass(frozen=True, slots=True)
class Problem:
    """A finding of analysis, or the cause of a condition.

    Attributes:
        code: As in all output: `replica-broken`.
        channel: The name of the channel that it is about, if any.
        manual: The work by hand that analysis advises.
    """

    code: str
    server: InstanceKey
    channel: str = ""
    manual: Advice = NO_ADVICE


def advise(problem: Problem, known: DecisionInput, waits: Sequence[Wait]) -> Advice:
    """Return the advice for a problem, given what the decision about its cluster waits for."""
    server, author = instance_of(known.cluster.snapshot, problem.server), AUTHORS.get(problem.code, _of_finding)
    if _is_replaced_and_down(server, known) and problem.code.startswith(_OF_SILENCE):
        return rehearsed.restart(known, server) | rehearsed.forgetting(server.key)
    if problem.code in _OF_MONITORING:
        return author(problem, server, known)
    running = known.open
    if running is not None and running.failed == server.key and (running.kind.attaches or running.counts_as_promotion):
        return Advice.of(WaitUntil("its recovery has ended"))
    decisive = (wait for wait in waits if wait.is_held and _decides(wait, problem))
    return next((wait.on_leader.advice for wait in decisive), NO_ADVICE) or author(problem, server, known)


def rejoining(known: DecisionInput) -> list[InstanceKey]:
    """Return the replaced servers that are down, and that primacy would rejoin once they run."""
    down = (server for server in known.cluster.servers if _is_replaced_and_down(server, known))
    return [server.key for server in down if rehearsed.will_rejoin(known, server)]


def _is_replaced_and_down(server: Instance, known: DecisionInput) -> bool:
    return rehearsed.is_down(server) and not server.sources and known.cluster.role_of(server.key) in REPLACED


def _decides(wait: Wait, problem: Problem) -> bool:
    """Return whether a problem ends with a wait. A request gets past the gates that hold back an automatic repair."""
    if problem.code in _OF_WRITERS and wait.is_alarm:
        return True
    if wait.server != problem.server or (problem.code == "primary-set-back" and not wait.is_alarm):
        return False  # A setback outlasts the repair of its server.
    is_same_problem = code_for(wait.blocked.orchestrator_code) == problem.code and problem.code not in AUTHORS
    is_unreported = wait.action is None or wait.row is Row.ADOPT or (wait.is_alarm and not wait.action.is_reported)
    return is_same_problem or is_unreported


def _of_finding(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    """Return the advice for a problem without an author of its own: its recovery, if it has one."""
    if problem.manual:
        return problem.manual
    advice, recover = Advice.of(WaitUntil("primacy has started its recovery")), advised.recover(server.key)
    for finding in (finding for finding in known.findings if finding.instance == server.key):
        advice |= rehearsed.recovery(known, finding, recover.that("starts it now"))
    return advice


def _is_primary(server: Instance, known: DecisionInput) -> bool:
    return known.cluster.primary is not None and known.cluster.primary.key == server.key


# Writes.


def _of_no_writer(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    if server.group is not None:
        return _of_group_member(problem, server, known)
    if any(finding.instance == server.key and finding.actionable for finding in known.findings):
        return _of_finding(Problem(problem.code, server.key), server, known)
    if not server.reading.last_check_valid:
        return rehearsed.failover(known, server.key) | problem.manual
    if server.leads:
        is_locked = server.commit_wait is not None and server.commit_wait.cause is not WaitCause.SEMI_SYNC
        is_explained = is_locked and not server.semi_sync.lacks_replicas
        return problem.manual if is_explained else _of_waiting_commits(problem, server, known)
    primary = known.cluster.primary
    return rehearsed.writes(known, server.key if primary is None else primary.key)


def _of_dead_tier(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    return problem.manual | (rehearsed.failover(known, server.key) if _is_primary(server, known) else NO_ADVICE)


def _of_waiting_commits(problem: Problem, primary: Instance, known: DecisionInput) -> Advice:
    """Return first the start of each server that is down and would acknowledge: replicas, then former primaries."""
    advice, replicas = NO_ADVICE, known.cluster.snapshot.direct_replicas(primary.key)
    starts = [StartServer.of(replica) for replica in replicas if replica.reading.has_failed]
    formers = (instance_of(known.cluster.snapshot, former) for former in rejoining(known))
    starts += (StartServer.of(former, with_data=True) for former in formers)
    for start in starts[:_MOST_NAMED]:
        advice |= Advice.of(start)
    awaited = awaited_servers(known.situation(primary.key)) if known.open is None else []
    roles = {known.cluster.role_of(server.key) for server in awaited}
    is_unusable = roles and roles <= {Role.DIVERGED, Role.COPYING}
    repair = rehearsed.attachment(known, awaited[0].key) if is_unusable else problem.manual
    return advice | repair | Advice.of(rehearsed.without_durability(known))


def _of_second_writer(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    if problem.manual:
        return problem.manual
    primary, member = known.cluster.primary, known.cluster.member_at(server.key)
    may_be_only_writer = primary is not None and not known.cluster.is_led
    if may_be_only_writer and member is not None and (adoption := rehearsed.adoption(known, member)):
        return adoption
    demotion = Advice.of(advised.read_only(server.key, on=True))
    if known.cluster.is_led:
        demotion = demotion.then(*rehearsed.attachment(known, server.key).options[0].steps)
    return rehearsed.allowed(known, server.key, demotion)


def _of_writable_replica(_: Problem, server: Instance, known: DecisionInput) -> Advice:
    checked = ChangeRequest(ChangeKind.SET_READ_ONLY, server.key, read_only=True)
    return rehearsed.change(known, checked, advised.read_only(server.key, on=True))


def _of_missing_evidence(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    record = known.cluster.record_at(server.key)
    if known.cluster.is_closed and server.takes_writes:
        return _of_writable_replica(problem, server, known)
    if record is not None and record.failed_kind is RecoveryKind.REJOIN and server.reading.last_check_valid:
        return rehearsed.attachment(known, server.key)
    if not (_is_primary(server, known) and server.leads):
        return problem.manual
    if server.is_partly_fenced:
        return rehearsed.writes(known, server.key)
    replicas = known.cluster.snapshot.direct_replicas(server.key)
    is_received = any(is_receiving(replica) and not replica.reading.has_failed for replica in replicas)
    is_waiting = known.cluster.policy.is_strict and server.semi_sync.source_enabled and not is_received
    return _of_waiting_commits(problem, server, known) if is_waiting else problem.manual


def _of_grey_failure(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    if not _is_primary(server, known):
        return problem.manual
    return rehearsed.switchover(known, server.key) | problem.manual


def _of_durability(problem: Problem, primary: Instance, known: DecisionInput) -> Advice:
    state = primary.semi_sync
    if known.cluster.policy.durability is None:
        if state.source_enabled and not state.acknowledgement_count:
            return problem.manual
        present = Durability.SEMI_SYNC if state.acknowledgement_count else Durability.ASYNC
        return problem.manual | Advice.of(rehearsed.policy_change(known, durability=present), when="that is intended")
    if state.lacks_replicas:
        return _of_waiting_commits(problem, primary, known)
    return problem.manual or _until_reconciled(primary, known)


def _until_reconciled(primary: Instance, known: DecisionInput) -> Advice:
    if reason := why_unattainable(known.situation(primary.key)):
        return Advice.of(rehearsed.obstacle(reason))
    if known.cluster.record is None:
        return Advice.of(WaitUntil("its primary is published"))
    gate = rehearsed.gate_before(known, RecoveryKind.RECONCILE, primary.key)
    return gate or Advice.of(WaitUntil("primacy has restored these settings"))


# Servers that do not respond.


def _of_down(problem: Problem, server: Instance, _: DecisionInput) -> Advice:
    return problem.manual | rehearsed.forgetting(server.key)


def _of_group_member(problem: Problem, server: Instance, _: DecisionInput) -> Advice:
    forgetting = rehearsed.forgetting(server.key, "it has left the group for good")
    return problem.manual | (forgetting if server.is_outside_group else NO_ADVICE)


# Replicas.


def _channel_of(problem: Problem, server: Instance) -> ReplicationChannel | None:
    return next((channel for channel in (*server.channels, *server.upstreams) if channel.name == problem.channel), None)


def _named(channel: str, server: Instance) -> str:
    """Return the name of a channel for a request, which needs it only for an upstream, or for one of several."""
    return "" if len(server.channels) == 1 and not server.upstreams else channel


def _on_channel(
    kind: ChangeKind, request: Callable[[InstanceKey, str], Request], name: str, server: Instance, known: DecisionInput
) -> Advice:
    name = _named(name, server)
    return rehearsed.change(known, ChangeRequest(kind, server.key, channel=name or None), request(server.key, name))


def _start(name: str, server: Instance, known: DecisionInput) -> Advice:
    return _on_channel(ChangeKind.START_REPLICATION, advised.start_replication, name, server, known)


def _of_stopped_channel(problem: Problem, replica: Instance, known: DecisionInput) -> Advice:
    channel = _channel_of(problem, replica)
    if channel is None:  # Analysis has a newer reading.
        return problem.manual or Advice.of(WaitUntil("it has been read again"))
    source = known.cluster.snapshot.at(channel.source)
    if channel.replicating:  # It skips the transactions that it has lost.
        return rehearsed.attachment(known, replica.key)
    if source is not None and source.setback is not None and (channel.io_errno or channel.sql_errno):
        return by_hand(f"do not start it: the position of {source.key} went backwards, so their rows may differ")
    if source is not None and _is_useless_source(source, replica, channel, known):
        return rehearsed.attachment(known, replica.key)

    if channel.io_errno in ACCOUNT_ERRORS and problem.manual:
        return problem.manual.then(advised.restart_replication(replica.key, _named(channel.name, replica)))
    start = _start(channel.name, replica, known)
    if problem.manual:
        return problem.manual.then(*start.options[0].steps)
    if problem.code != "replica-broken":
        return start
    return start.after(ByHand("remove the cause")) | _past_error(channel, replica, known)


def _is_useless_source(source: Instance, replica: Instance, channel: ReplicationChannel, known: DecisionInput) -> bool:
    """Return whether a start would not bring a replica up to date, while the primary could."""
    if not known.cluster.is_led or _is_primary(replica, known) or channel.io_state is ThreadState.ON:
        return False
    if known.cluster.role_of(source.key) in REPLACED:
        return True
    if not source.reading.last_check_valid or not channel.gtid_positioning:
        return False
    was_refused = channel.io_errno in BINLOG_UNAVAILABLE
    lacks_last_gtid = replica.flavor is Flavor.MARIADB and not isinstance(compare(replica, source), Same)
    is_ahead = was_refused and (lacks_last_gtid or why_only_copy(replica, source.key, [source]))
    return bool(is_ahead or why_cannot_catch_up(replica, source))


def _past_error(channel: ReplicationChannel, replica: Instance, known: DecisionInput) -> Advice:
    """Return the alternative to a start after an error."""
    if channel.sql_errno and not (replica.flavor is Flavor.MARIADB and channel.gtid_positioning):
        return Advice.of(advised.skip_transaction(replica.key, _named(channel.name, replica)))
    if channel.sql_errno:
        return rehearsed.rebuild(known, replica.key).when("its rows differ")
    if channel.io_errno in BINLOG_UNAVAILABLE:
        return rehearsed.rebuild(known, replica.key).when("its source lacks what it needs")
    return NO_ADVICE


def _of_stopped_replicas(problem: Problem, source: Instance, known: DecisionInput) -> Advice:
    """Return the advice for the first replica of a server whose channel is stopped without an error."""
    for replica in known.cluster.snapshot.direct_replicas(source.key):
        for channel in replica.channels if replica.reading.last_check_valid else ():
            if channel.source == source.key and is_stopped_by_hand(channel):
                return _of_stopped_channel(Problem(problem.code, replica.key, channel.name), replica, known)
    return problem.manual


def _of_stranded(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    return problem.manual | rehearsed.attachment(known, server.key)


def _of_detached(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    attachment = rehearsed.attachment(known, server.key)
    if not server.channels:
        return attachment | rehearsed.forgetting(server.key, "it was removed on purpose")
    if rehearsed.why_refused(known, ChangeRequest(ChangeKind.REATTACH, server.key)):
        return attachment
    return _on_channel(ChangeKind.REATTACH, advised.reattach, problem.channel, server, known) | attachment


def _of_lag(problem: Problem, replica: Instance, known: DecisionInput) -> Advice:
    # An option file that suits every role enables this wait on replicas too. A durability disables it by itself.
    if not (replica.read_only and replica.semi_sync.source_enabled and known.cluster.policy.durability is None):
        return problem.manual
    request = advised.stop_waiting_for_replicas(replica.key)
    return problem.manual | Advice.of(request, when="its applier waits for acknowledgements")


def _of_unfit(problem: Problem, replica: Instance, known: DecisionInput) -> Advice:
    has_gtids = all(channel.gtid_positioning for channel in replica.channels)
    return problem.manual if has_gtids else Advice.of(advised.enable_gtid(rehearsed.cluster_name(known)))


def _of_incomplete_gtids(_: Problem, __: Instance, known: DecisionInput) -> Advice:
    return Advice.of(advised.enable_gtid(rehearsed.cluster_name(known)).that("completes it"))


# Transactions that the primary lacks.


def _of_errant(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    export = advised.export_errant(server.key).that("shows them")
    return rehearsed.rebuild(known, server.key).after(export) | problem.manual


def _of_lost(problem: Problem, former: Instance, known: DecisionInput) -> Advice:
    acknowledge = advised.acknowledge(former.key)
    acceptance = Advice.of(acknowledge.that(gives_up="these transactions"))
    if not former.reading.last_check_valid:
        return problem.manual | acceptance
    if problem.manual:  # A rebuild has exported them.
        return problem.manual.then(acknowledge)
    export = advised.export_errant(former.key).that("shows the rows to write again")
    return rehearsed.rebuild(known, former.key).after(export) | acceptance


def _of_setback(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    acknowledge = advised.acknowledge_setback(server.key)
    if known.cluster.role_of(server.key) not in (None, Role.PRIMARY) and not server.allows_anonymous:
        return rehearsed.rebuild(known, server.key)
    if problem.manual:
        return problem.manual.then(acknowledge)
    return rehearsed.failover(known, server.key) | Advice.of(acknowledge.that(gives_up="what it has lost"))


# Upstreams.


def _of_unaccepted_upstream(problem: Problem, server: Instance, known: DecisionInput) -> Advice:
    cluster, channel = known.cluster, _channel_of(problem, server)
    accept = advised.accept_upstream(rehearsed.cluster_name(known), problem.channel)
    state = next((upstream.state for upstream in cluster.upstreams if upstream.channel.name == problem.channel), None)
    remove = Advice.of(advised.remove_upstream(rehearsed.cluster_name(known), problem.channel))
    if cluster.record is None:
        return problem.manual.then(accept) or remove
    if state is UpstreamState.REMOVED:
        return _until_moved(server, known, "primacy has deleted it")
    if channel is None:
        return Advice.of(accept.that(_CONTINUES)) | remove
    if not _is_primary(server, known):
        return rehearsed.continuation(known, server, channel, _CONTINUES)
    if why_immovable(channel, server, cluster.servers):
        return problem.manual.then(accept) or remove
    is_changed = state is UpstreamState.ACCEPTED
    return problem.manual | Advice.of(accept.that("keeps the present options") if is_changed else accept)


def _of_stopped_upstream(problem: Problem, primary: Instance, known: DecisionInput) -> Advice:
    channel, name = _channel_of(problem, primary), rehearsed.cluster_name(known)
    remove = Advice.of(advised.remove_upstream(name, problem.channel))
    if channel is None:
        return _until_moved(primary, known, "primacy has created it") | remove
    if channel.io_errno in BINLOG_UNAVAILABLE:
        return problem.manual.then(advised.accept_upstream(name, problem.channel)) | remove
    if channel.replicating:
        return problem.manual
    start = _start(channel.name, primary, known)
    return problem.manual.then(*start.options[0].steps) or start | remove


def _until_moved(server: Instance, known: DecisionInput, event: str) -> Advice:
    gate = rehearsed.gate_before(known, RecoveryKind.UPSTREAM, server.key) if known.cluster.record else NO_ADVICE
    return gate or Advice.of(WaitUntil(event))


_OF_SILENCE: Final = ("server-down", "no-evidence", "dead-primary")
"""How the codes begin that a server gets while it is down."""
_OF_MONITORING: Final = ("server-down", "prober-refused", "server-unmonitored")
"""Problems that no procedure ends."""
_OF_WRITERS: Final = ("no-writable-primary", "several-primaries", "unpublished-writer")
"""Problems of a whole cluster, which end with any wait on which writes depend."""

AUTHORS: Final[Mapping[str, Callable[[Problem, Instance, DecisionInput], Advice]]] = {
    "no-writable-primary": _of_no_writer,
    "dead-primary-and-replicas": _of_dead_tier,
    "locked-semi-sync-primary": _of_waiting_commits,
    "several-primaries": _of_second_writer,
    "unpublished-writer": _of_second_writer,
    "several-writable": _of_writable_replica,
    "no-evidence": _of_missing_evidence,
    "grey-failure": _of_grey_failure,
    "durability-reduced": _of_durability,
    "server-down": _of_down,
    "group-member-not-online": _of_group_member,
    "replica-broken": _of_stopped_channel,
    "replica-not-receiving": _of_stopped_channel,
    "replica-not-applying": _of_stopped_channel,
    "primary-single-replica-not-replicating": _of_stopped_replicas,
    "all-primary-replicas-not-replicating": _of_stopped_replicas,
    "all-co-primary-replicas-not-replicating": _of_stopped_replicas,
    "all-intermediate-replicas-not-replicating": _of_stopped_replicas,
    "replica-stranded": _of_stranded,
    "can-rejoin": _of_stranded,
    "unacknowledged-transactions": _of_stranded,
    "detached": _of_detached,
    "replica-lags": _of_lag,
    "replica-unfit": _of_unfit,
    "gtid-incomplete": _of_incomplete_gtids,
    "errant-transactions": _of_errant,
    "transactions-lost": _of_lost,
    "primary-set-back": _of_setback,
    "upstream-not-accepted": _of_unaccepted_upstream,
    "upstream-not-running": _of_stopped_upstream,
}
