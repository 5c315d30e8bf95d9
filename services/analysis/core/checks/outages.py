"""Checks for problems of a server, a cluster or a data centre that have no recovery.

An unknown value never causes a notice. Each problem is reported once: if a replica receives nothing because its source
is dead, only the source is reported. Rules evaluate each server separately; with the common cause, a lost data centre,
an operator can read 300 findings as one.
"""

import re
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, Mapping
from datetime import datetime, timedelta
from itertools import islice
from typing import Final

from primacy.analysis.v1.analysis_pb2 import LostDataCenter

from services.analysis.core.kinds import RULE_KINDS
from services.analysis.core.replica import CONNECTION_ERRORS
from services.analysis.core.view import ClusterView, Seen, TopologyView, names_of
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
    ByHand,
    Request,
    RunSql,
    StartServer,
    StopClients,
    WaitUntil,
    by_hand,
)
from services.shared.advice.login import ENABLE_TLS, INCONCLUSIVE_FAILURES, explain_failed_probe, refused_login_remedy
from services.shared.advice.replication import NEW_SERVER_ID, advise_full_relay_log
from services.shared.mysql.commit_waits import MIN_WAIT_S
from services.shared.mysql.extra_transactions import Has, Unknown, compare, lost_own, never_sent
from services.shared.registry.durability import (
    commits_without_members,
    never_falls_back,
    outside_replica_ids,
    why_not_in_force,
)
from services.shared.registry.policy import value_text
from services.shared.replication.readiness import FailedCheck, Grade, Peers, any_by_gtid, readiness_of
from services.shared.topology.channel import TLS_REQUIRED, ReplicationChannel
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind
from services.shared.topology.role import REPLACED, Role
from services.shared.topology.server import CommitWait, GroupMemberState, GroupState, WaitCause
from services.shared.topology.shortfall import Lack
from services.shared.topology.sources import Ancestry, ancestry_of

_SAY_NO_ANSWER: Final = frozenset(kind for kind in RULE_KINDS if kind.dead or kind.unreachable)
"""Findings of the decision table that already report that the server does not respond."""
_SAY_UNPROTECTED: Final = frozenset(
    {
        FindingKind.PRIMARY_SINGLE_REPLICA_NOT_REPLICATING,
        FindingKind.PRIMARY_SINGLE_REPLICA_DEAD,
        FindingKind.ALL_PRIMARY_REPLICAS_NOT_REPLICATING,
        FindingKind.ALL_PRIMARY_REPLICAS_NOT_REPLICATING_OR_DEAD,
    }
)
"""Findings of the decision table that already report that no replica replicates from a primary."""
_LOCKED: Final = FindingKind.LOCKED_SEMI_SYNC_PRIMARY
_MAX_COMMIT_WAIT: Final = timedelta(seconds=3)
"""A wait is seen when it is 2 s old, and its finding is pending for 5 s. The sum is the default timeout of semi-sync;
backups and large transactions block commits for less time."""
_SMALLEST_GROUP: Final = 3
_FULL_RELAY_LOG: Final = "it receives nothing, because its relay log has reached relay_log_space_limit"
ACKNOWLEDGING_REPLICA: Final = by_hand("start or repair a semi-sync replica")

_USELESS: Final = frozenset({FailureKind.REFUSED, FailureKind.NOT_UNDERSTOOD})
"""Probe failures of a server that does respond, such as one in offline mode."""


def _make_readable(server: InstanceKey) -> ByHand:
    return ByHand(f"correct that error on {server}, so that primacy can probe it", server)


def _answer(instance: Instance, name: str = "it") -> str:
    error, useless = instance.reading.error, instance.reading.failure_kind in _USELESS
    description = f"{name} responds, but cannot be read" if useless else f"{name} does not respond"
    return f"{description} ({error})" if error else description


def no_writer(view: ClusterView) -> Iterator[Seen]:
    """Report a cluster without a writable primary, unless it never had one, such as a new single server."""
    context = view.context.judged
    if view.cluster.writes_closed and view.writers:
        return  # No commit is expected.
    if any(instance.leads and not _commits_wait(instance, view) for instance in view.in_order()):
        return
    if any(instance.reading.outdated for instance in view.in_order()):
        return  # The reading is outdated: whether the server accepts writes is unknown.
    if any(instance.reading.has_failed and view.feeds(instance.key) for instance in view.in_order()):
        return  # Only this node cannot reach it; its replicas still receive from it.
    if view.primary is not None and context.get(view.primary.key) is FindingKind.UNREACHABLE_PRIMARY:
        return  # It is alive, and may accept writes.
    if view.cluster.epoch == 0 and len(view.instances) < 2:
        return
    first = view.recorded_primary or next((instance for instance in view.in_order() if not instance.sources), None)
    first = first or next(iter(view.in_order()), None)
    if first is not None and first.reading.is_rejected:
        return  # It runs, and may accept writes. `refused` reports it.
    if first is not None and first.reading.last_seen_time is not None and first.read_only is not None:
        yield Seen(first.key, *_why_no_writer(view, first))


def _commits_wait(primary: Instance, view: ClusterView) -> bool:
    """Return whether no commit completes on a primary, whatever it waits for."""
    wait, seen_time = primary.commit_wait, primary.reading.last_seen_time
    if wait and seen_time and wait.stops_writes and not wait.cause.is_failure:  # A failed disk has its own finding.
        # A node that reads late must not raise an alarm for a wait that the server has ended since.
        timeout = primary.semi_sync.timeout if wait.cause is WaitCause.SEMI_SYNC else None
        start_time = wait.begin_time - timedelta(seconds=MIN_WAIT_S)
        has_timed_out = timeout is not None and seen_time - start_time < timeout <= view.context.now - start_time
        if seen_time - wait.begin_time >= _MAX_COMMIT_WAIT and not has_timed_out:
            return True
    return _lacks_acknowledgers(primary, view)


def why_commits_wait(primary: InstanceKey, wait: CommitWait, now: datetime) -> tuple[str, Advice]:
    """Return the cause of waiting commits, and the advice."""
    if (blocker := wait.blocker) is not None:
        session = f"session {blocker.connection_id} of {blocker.user}, age {_span(now - blocker.begin_time)}"
        kill = RunSql(primary, (f"KILL {blocker.connection_id}",), "end that session, and roll back its transaction")
        return f"commits on {primary} wait for a lock, behind {session}", Advice.of(kill)
    unblock = by_hand(f"end the session that blocks the commits; SHOW PROCESSLIST on {primary} shows it")
    advice = ACKNOWLEDGING_REPLICA if wait.cause is WaitCause.SEMI_SYNC else unblock
    return f"commits on {primary} wait ({wait.cause.text})", advice


def _lacks_acknowledgers(primary: Instance, view: ClusterView) -> bool:
    """Return whether too few replicas are connected. Without a fallback, that needs no waiting commit.

    Clients that give up and try again keep the binary log growing, so it does not stand still.
    """
    if view.context.judged.get(primary.key) is _LOCKED:
        return True
    return never_falls_back(primary.semi_sync) and primary.semi_sync.acknowledgement_count == 0


def _why_no_writer(view: ClusterView, first: Instance) -> tuple[str, Advice]:
    for instance in view.in_order():
        if instance.responds and instance.group is not None and not instance.group.can_commit:
            return _without_majority(instance, instance.group)
    replaceable = any(instance.responds for instance in view.in_order() if instance.key != first.key)
    if not first.responds:
        others = "" if replaceable else ", and no other server of the cluster can be read"
        return _answer(first, str(first.key)) + others, Advice.of(StartServer.of(first))
    if _lacks_acknowledgers(first, view):
        description = f"commits on {first.key} hang, because no replica sends a semi-sync acknowledgement"
        replicas = (replica for replica in view.replicas_of(first.key) if replica.responds)
        if full := [replica.key for replica in replicas if any(one.is_relay_log_full for one in replica.channels)]:
            description += f": the relay log of {names_of(full)} has reached relay_log_space_limit"
        return description, ACKNOWLEDGING_REPLICA
    if first.commit_wait is not None and _commits_wait(first, view):
        return why_commits_wait(first.key, first.commit_wait, view.context.now)
    if first.is_outside_group:
        return f"{first.key} is running outside its replication group", _return_to_group(first)
    if first.sources and (first.role is Role.PRIMARY or not all(view.sources.values())):
        state = "is read-only, and is" if first.read_only else "is"
        return f"the primary {first.key} {state} still configured as a replica of {first.sources[0]}", NO_ADVICE
    if first.sources:
        return f"every server of the cluster is a replica, including {first.key}", NO_ADVICE
    name = f"the primary {first.key}" if first.role is Role.PRIMARY else str(first.key)
    if first.setback is not None:
        return f"{name} is read-only, and may have lost data (its binary log position went backwards)", NO_ADVICE
    may_lack = first is not view.primary or any(_may_have_more(server, first) for server in view.in_order())
    if may_lack and view.cluster.epoch:
        return f"{name} is read-only, and may be missing transactions that other servers have", NO_ADVICE
    return f"{name} is read-only", NO_ADVICE


def _may_have_more(server: Instance, primary: Instance) -> bool:
    """Return whether a server has errant transactions, or is detached and cannot be compared with the primary."""
    is_detached = server.key != primary.key and server.responds and not server.sources
    return bool(server.errant_gtid_set) or (is_detached and isinstance(compare(server, primary), Unknown))


def _without_majority(member: Instance, group: GroupState) -> tuple[str, Advice]:
    """Return the cause and the advice for a group in which no majority can be reached, which blocks every commit."""
    last_resort = (
        "set wsrep_provider_options to 'pc.bootstrap=YES'"
        if group.is_wsrep
        else "set group_replication_force_members to its group_replication_local_address"
    )
    return (
        f"{member.key} has no contact with the majority of its replication group, so it cannot commit",
        by_hand("start the other members, or repair the network between them")
        | by_hand(f"{last_resort} there").when("the other members are permanently lost"),
    )


def several_primaries(view: ClusterView) -> Iterator[Seen]:
    primaries = [instance for instance in view.in_order() if instance.leads and not instance.co_primary]
    single = [primary for primary in primaries if primary.group is None or primary.group.single_primary is not False]
    if len(primaries) < 2 or not single:
        return
    right = view.recorded_primary.key if view.recorded_primary is not None else None
    names = names_of([primary.key for primary in primaries])
    for primary in single:
        if primary.key != right:
            published = f"; the primary is {right}" if right is not None else ""
            yield Seen(primary.key, f"{names} accept writes at the same time{published}")


def unpublished_writers(view: ClusterView) -> Iterator[Seen]:
    """Report writers besides the published primary; a replica that only lacks `read_only` is not one."""
    primary = view.recorded_primary
    if primary is None or primary.co_primary or view.cluster.epoch == 0:
        return
    for server in view.in_order():
        if server.key == primary.key or not server.takes_writes or server.group is not None:
            continue
        published = f"the primary is {primary.key}"
        if not server.writable:
            revoke = ByHand("revoke the privilege that exempts the clients' accounts from read_only")
            advice = Advice.of(StopClients(server.key), revoke)
            yield Seen(server.key, f"it is read-only, but clients write to it; {published}", advice)
        elif primary.leads:
            if server.errant_gtid_set and not server.leads:  # Two primaries have their own notice.
                yield Seen(server.key, f"it is writable and has transactions of its own; {published}")
        elif server.leads or not server.is_receiving:
            state = ", which is read-only" if primary.read_only else ""
            state = state if primary.responds else ", which does not respond"
            yield Seen(server.key, f"it is writable and does not replicate, but {published}{state}")


def down(view: ClusterView) -> Iterator[Seen]:
    for instance in view.in_order():
        if not instance.reading.has_failed or instance.reading.failure_kind in INCONCLUSIVE_FAILURES:
            continue
        if view.context.judged.get(instance.key) in _SAY_NO_ANSWER:
            continue
        if instance.reading.error_number == TLS_REQUIRED:
            yield Seen(instance.key, _answer(instance), by_hand(ENABLE_TLS))
        elif instance.reading.failure_kind in _USELESS:
            yield Seen(instance.key, _answer(instance), Advice.of(_make_readable(instance.key)))
        elif instance.reading.last_seen_time is None:
            yield Seen(instance.key, f"{_answer(instance)}, and never did", by_hand("check its address"))
        elif instance.role in REPLACED and not instance.sources and view.recorded_primary is not None:
            description = f"{_answer(instance)}; {view.recorded_primary.key} was promoted in its place"
            yield Seen(instance.key, description, Advice.of(StartServer.of(instance, with_data=True)))
        else:
            yield Seen(instance.key, _answer(instance), Advice.of(StartServer.of(instance)))


def refused(view: ClusterView) -> Iterator[Seen]:
    for instance in view.in_order():
        if instance.reading.failure_kind in INCONCLUSIVE_FAILURES and not instance.responds:
            description, remedy = explain_failed_probe(instance)
            yield Seen(instance.key, description, by_hand(f"{remedy}; until then primacy does not monitor that server"))


def unmonitored(view: ClusterView) -> Iterator[Seen]:
    """Report the replicas and group members that a server names, and that are not known under any endpoint."""
    known_ids = {0, *(server.server_id for server in (*view.in_order(), *view.context.guests))}
    for server in view.in_order():
        unread = {named.key: named for named in server.unread_endpoints if view.at(named.key) is None}
        excluded = {key for key, named in unread.items() if named.excluded}
        excluded_ids = {report.server_id for report in server.replica_reports if report.key in excluded}
        missing = [
            report.key
            for report in server.replica_reports
            if not (report.idle or report.log_reader)
            if report.server_id not in known_ids and report.server_id not in excluded_ids
            # The list of a server that is down may name replicas that were forgotten since.
            if server.responds or report.key in unread
        ]
        if server.group is not None and server is view.reference:
            members = [member.key for member in server.group.members if member.key not in excluded]
            if len(members) > sum(other.group is not None for other in view.in_order()):
                missing += [key for key in members if key in unread]
        if missing:
            why = unread[missing[0]].reason if missing[0] in unread else "that address belongs to another known server"
            first = [_make_readable(missing[0])] if why and missing[0] in unread else []
            yield Seen(
                server.key,
                "it has replicas that primacy does not monitor, and that a failover would leave behind: "
                f"{names_of(missing)}" + (f" ({why})" if why else ""),
                _advice_for_unread(missing[0], *first),
            )


def discovery_of(server: InstanceKey) -> Request:
    """Return the only request that analysis advises. It goes to discovery, and changes no server."""
    return Request.of("primacy.discovery.v1.DiscoveryService/Discover", {"instance": server}, "discover", server)


def _advice_for_unread(server: InstanceKey, *first: ByHand) -> Advice:
    return (
        Advice.of(*first, discovery_of(server), when="that replica belongs to the cluster")
        | by_hand("correct its report_host").when("the reported address is wrong")
        | by_hand("add it to discovery.ignore_replicas").when("it is a tool that reads the binary log")
    )


def not_online(view: ClusterView) -> Iterator[Seen]:
    for member in view.in_order():
        group = member.group
        if group is None or member.sources or not member.responds:
            continue
        if member.is_outside_group:
            writes = ", and accepts writes that the group does not get" if member.takes_writes else ""
            yield Seen(
                member.key, f"{member.key} is running outside its replication group{writes}", _return_to_group(member)
            )
        elif group.state not in (GroupMemberState.ONLINE, GroupMemberState.UNKNOWN):
            advice = by_hand("read its error log, and let it join the group again")
            if group.state is GroupMemberState.RECOVERING:
                advice = Advice.of(WaitUntil("it has recovered")) | advice
            yield Seen(member.key, f"its state in the replication group is {group.state.value}", advice)


def _return_to_group(member: Instance) -> Advice:
    is_galera = member.group is not None and member.group.is_wsrep
    return by_hand("restart it with its wsrep options" if is_galera else "run START GROUP_REPLICATION there")


def less_durable(view: ClusterView) -> Iterator[Seen]:
    for primary in view.writers:
        state, durability = primary.semi_sync, view.context.durability
        if durability is not None and primary.group is None:
            if cause := why_not_in_force(durability, primary, members := view.instances.values()):
                advice = ACKNOWLEDGING_REPLICA if state.lacks_replicas else NO_ADVICE
                if durability.is_strict and commits_without_members(primary, members):
                    ids = " or ".join(map(str, outside_replica_ids(primary, members)))
                    advice = by_hand(f"disable semi-sync on the replica with server ID {ids} and restart its IO thread")
                yield Seen(primary.key, f"the policy's durability is {value_text(durability)}, but {cause}", advice)
            continue
        required = max(
            (state.wait_for_replica_count or 0) if state.source_enabled else 0, view.context.usual_wait_count
        )
        count = state.acknowledgement_count
        if count is None or count >= required:
            continue
        if state.source_enabled and not count:
            cause = (
                "too few replicas are connected"
                if state.source_status
                else "it has fallen back to asynchronous replication"
            )
            advice = by_hand("repair the replicas, or enable semi-synchronous replication on more of them")
        else:
            cause = f"its commits wait for {count}" if count else "semi-synchronous replication is switched off"
            advice = by_hand(f"restore the semi-synchronous settings of {primary.key}")
        replicas = "a replica" if required == 1 else f"{required} replicas"
        description = f"commits on {primary.key} normally wait for {replicas}, but now {cause}"
        yield Seen(primary.key, description, advice)


def impaired(view: ClusterView) -> Iterator[Seen]:
    for instance in view.in_order():
        if (grey := instance.grey) is None:
            continue
        signs = {
            f"its write probe fails: {grey.write_state.value.replace('_', ' ')}": instance.fails_writes,
            "almost all connections are in use": grey.saturated,
            "its response time has risen sharply": grey.recent_latency is not None,
        }
        words = [text for text, holds in signs.items() if holds]
        if words:
            yield Seen(instance.key, "; ".join(words), by_hand("check its disks, locks and connections"))


def _error(channel: ReplicationChannel) -> tuple[int, str, str]:
    """Return the error that stopped a channel: number, text and thread; for the applier, the error of its worker."""
    if channel.has_applier_failed:
        worker = next((worker for worker in channel.failed_workers if worker.error_number), None)
        number, text = (channel.sql_errno, channel.sql_error) if worker is None else (worker.error_number, worker.error)
        return number, _shorten_row_error(text), "SQL thread"
    if channel.io_errno and channel.is_receiver_stopped and channel.io_errno not in CONNECTION_ERRORS:
        return channel.io_errno, channel.io_error, "IO thread"
    return 0, "", ""


def _shorten_row_error(text: str) -> str:
    """Return the table, the cause and the GTID of a failed row event, without log positions and handler codes.

    Any other error is returned unchanged.
    """
    cause = re.search(r"(Could not execute \w+ event on table .+), Error_code: \d+; handler error ", text, re.DOTALL)
    if cause is None:
        return text
    gtid = re.match(r"Worker \d+ failed executing transaction '([^']+:\d+)'", text)
    return f"{cause[1]} (transaction {gtid[1]})" if gtid else cause[1]


def broken(view: ClusterView) -> Iterator[Seen]:
    for replica, channel in view.following:
        number, text, thread = _error(channel)
        if not number:
            checks = (_skips_its_own, _lacks_unlogged, _has_missed)  # The first names the most specific cause.
            yield from islice((seen for check in checks for seen in check(replica, channel, view)), 1)
            continue
        description = f"its {thread} has stopped with error {number}: {text}"
        yield Seen(replica.key, description + f"; {_FULL_RELAY_LOG}" * channel.is_relay_log_full, channel=channel.name)


def _skips_its_own(replica: Instance, channel: ReplicationChannel, view: ClusterView) -> Iterator[Seen]:
    """Yield a restored former primary: its threads run, but they discard the events with its own server ID."""
    primary = view.active_primary
    # The reading of a writable co-primary may be older than what the primary has received from it.
    if primary is None or (primary.sources and replica.takes_writes) or channel is not replica.channels[0]:
        return
    if replica.replicating and replica.server_uuid != primary.server_uuid and (own := lost_own(replica, primary)):
        description = (
            f"it has lost transactions that it originally wrote ({own}); "
            "replication skips them, because they have its own server_id"
        )
        if not Peers(view.in_order()).why_id_shared(replica):  # Otherwise its twin wrote them: see `_has_missed`.
            yield Seen(replica.key, description, channel=channel.name)


def _lacks_unlogged(replica: Instance, channel: ReplicationChannel, view: ClusterView) -> Iterator[Seen]:
    source = view.at(channel.source)
    if (
        source is not None
        and channel.replicating
        and channel.gtid_positioning
        and (lacks := never_sent(replica, source))
    ):
        description = (
            f"it lacks {lacks}, which are not in the binary logs of {source.key} (typical after importing a dump with "
            "GTIDs); its next connection will be refused"
        )
        yield Seen(replica.key, description, channel=channel.name)


def _has_missed(replica: Instance, channel: ReplicationChannel, view: ClusterView) -> Iterator[Seen]:
    for shortfall in replica.shortfalls:
        if shortfall.lack is Lack.MISSED_TRANSACTIONS:
            twin = Peers(view.in_order()).why_id_shared(replica)
            advice = by_hand(NEW_SERVER_ID.format(server=replica.key)) if twin else NO_ADVICE
            yield Seen(replica.key, shortfall.text + (twin and f", because {twin}"), advice, channel=channel.name)


def not_receiving(view: ClusterView) -> Iterator[Seen]:
    for replica, channel in view.following:
        source, advice = view.at(channel.source), NO_ADVICE
        if channel.is_receiving or _error(channel)[0]:
            continue
        if source is not None and source.reading.has_failed:
            primary = view.recorded_primary  # After the failover of a pair, it keeps its channel from the other one.
            if source.role not in REPLACED or primary is None or primary.key == replica.key:
                continue  # The problem is its source, which has its own notice.
            description = f"it still replicates from {source.key}, not from the new primary {primary.key}"
        elif channel.has_account_error:
            description = f"{channel.source} has refused its login (error {channel.io_errno}: {channel.io_error})"
            advice = by_hand(refused_login_remedy(channel))
        elif channel.is_receiver_stopped:
            description = "its IO thread is stopped"
        else:
            error = f" (error {channel.io_errno}: {channel.io_error})" if channel.io_errno else ""
            description = f"it cannot connect to {channel.source}{error}"
            advice = _of_lost_address(channel, source) | by_hand(f"check the network to {channel.source}")
        yield Seen(replica.key, description, advice, channel=channel.name)


def _of_lost_address(channel: ReplicationChannel, source: Instance | None) -> Advice:
    """Return the remedy for a channel with another address than its source has now. That may be a second network."""
    host = channel.endpoint.host
    if source is None or not source.is_foreign_address(host):
        return NO_ADVICE
    remedy = by_hand(f"set the host of its channel to {source.key.host} by SQL")
    return remedy.when(f"{source.key} no longer has the address {host}")


def not_applying(view: ClusterView) -> Iterator[Seen]:
    for replica, channel in view.following:
        if channel.is_applier_stopped and not channel.is_receiver_stopped and not _error(channel)[0]:
            description = f"its SQL thread is stopped, while its IO thread still receives from {channel.source}"
            if channel.is_relay_log_full:
                description = f"its SQL thread is stopped, and {_FULL_RELAY_LOG}"
            yield Seen(replica.key, description, channel=channel.name)


def stranded(view: ClusterView) -> Iterator[Seen]:
    """Yield the replicas whose chain of sources does not reach the primary, unless their own threads are the cause."""
    primary = view.primary
    if primary is None or not view.is_in_place(primary):
        return
    cut_off: list[tuple[Instance, Ancestry]] = []
    for instance in view.in_order():
        if instance.key != primary.key and view.sources[instance.key] and instance.responds:
            above = ancestry_of(instance, view.at)
            if above.complete and not above.includes(primary):
                cut_off.append((instance, above))
    explained = {seen.instance for check in _OWN_THREADS for seen in check(view)} if cut_off else set()
    for replica, above in cut_off:
        if replica.key not in explained:
            yield _why_stranded(replica, above, primary, view)


def _why_stranded(replica: Instance, above: Ancestry, primary: Instance, view: ClusterView) -> Seen:
    """Return a result that names the server at which the chain of sources ends, and the reason."""
    top = above.servers[-1] if above.servers else view.at(view.sources[replica.key][0])
    end = top.key if top is not None else view.sources[replica.key][0]
    if top is not None and top.reading.is_rejected:
        cause, remedy = explain_failed_probe(top)
        why, advice = f"cannot be read, because {cause}", by_hand(remedy)
    elif top is None or top.reading.has_failed:
        why, advice = "does not respond", Advice.of(StartServer(end) if top is None else StartServer.of(top))
    elif not top.sources:
        why, advice = f"does not replicate from the primary {primary.key}", NO_ADVICE
    else:
        why, advice = f"receives nothing from the primary {primary.key}", by_hand(f"repair replication at {end}")
    through = "" if end in view.sources[replica.key] else f" through {view.sources[replica.key][0]}"
    description = f"it has stale data, even if it reports no lag: it replicates from {end}{through}, which {why}"
    return Seen(replica.key, description, advice)


def _of_slow_applier(replica: InstanceKey) -> Advice:
    return by_hand(
        f"check SHOW PROCESSLIST on {replica} for a long transaction or a lock", "raise its replica_parallel_workers"
    )


def _held_back(replica: Instance, channel: ReplicationChannel, view: ClusterView) -> Seen | None:
    """Report a replica whose source is delayed more than it is. It reports no lag whenever it is idle."""
    source, primary = view.at(channel.source), view.primary
    if source is None or primary is None or source.key == primary.key or not source.responds:
        return None
    if source.configured_delay <= channel.sql_delay + view.context.lag:
        return None
    advice = by_hand(
        f"move it with `primacy server relocate {replica.key} --below {primary.key}`",
        "if that is intended, give it the same delay",
    )
    return Seen(replica.key, f"its source {source.key} is delayed by {_span(source.configured_delay)}", advice)


def lagging(view: ClusterView) -> Iterator[Seen]:
    """Report replicas that are behind by their own account, by the delay of their source, or by their positions."""
    reported = set()
    for replica, channel in view.following:
        if seen := _held_back(replica, channel, view):
            reported.add(replica.key)
            yield seen
            continue
        if channel.is_relay_log_full and channel.is_applying:
            reported.add(replica.key)
            yield Seen(replica.key, _FULL_RELAY_LOG, advise_full_relay_log(replica.key))
            continue
        lag = channel.known_lag
        if lag is None or not channel.lags(view.context.lag) or not channel.is_applying:
            continue
        delay = f"; {_span(channel.sql_delay)} of this is its configured delay" if channel.sql_delay else ""
        reported.add(replica.key)
        yield Seen(replica.key, f"it is {_span(lag)} behind {channel.source}{delay}", _of_slow_applier(replica.key))
    for key, progress in view.context.progress.items():
        if key in reported or key not in view.instances or (view.sources[key] and not view.instances[key].replicating):
            continue
        for source, link in progress.links.items():
            late = f"the transactions of {source} within {_span(view.context.lag)}, although its status shows no error"
            if link.received.in_time is False:
                yield Seen(key, f"it does not receive {late}", by_hand(f"check its disk, and the network to {source}"))
            elif link.applied.in_time is False:
                yield Seen(key, f"it does not apply {late}", _of_slow_applier(key))


def _span(span: timedelta) -> str:
    return f"{span.total_seconds():.0f} s"


def unprotected(view: ClusterView) -> Iterator[Seen]:
    """Report a primary without a promotable replica; a single server without replicas is assumed to be intended."""
    for primary in view.in_order():
        if not view.is_in_place(primary) or primary.key != view.cluster.primary or len(view.instances) < 2:
            continue
        if primary.group is not None:
            online = sum(member.state is GroupMemberState.ONLINE for member in primary.group.members)
            if primary.group.members and online < _SMALLEST_GROUP:
                description = f"if it fails now, its group has no majority: {online} members are online"
                yield Seen(
                    primary.key,
                    description,
                    by_hand("start or add members: a group needs three members to survive the loss of one"),
                )
            continue
        replicas = view.replicas_of(primary.key)
        by_gtid = any_by_gtid(replicas)
        assessed = [(replica.key, readiness_of(replica, by_gtid=by_gtid)) for replica in replicas]
        is_exposed = all(
            readiness.grade is Grade.UNFIT or readiness.has(FailedCheck.NO_LOG) for _, readiness in assessed
        )
        if is_exposed and view.context.judged.get(primary.key) not in _SAY_UNPROTECTED:
            details = "; ".join(f"{key}: {readiness.reasons[0].text}" for key, readiness in assessed[:3])
            why = details or "no server replicates from it"
            advice = by_hand(
                f"repair or add a replica; `primacy preflight {primary.key}` shows what each replica lacks"
            )
            yield Seen(primary.key, f"if it fails now, no server can take over: {why}", advice)


def _read_only_without_source(view: ClusterView) -> Iterator[Instance]:
    """Yield the servers beside a working primary that respond, accept no writes and have no source."""
    if view.active_primary is None or not view.is_in_place(view.active_primary):
        return
    for instance in view.in_order():
        if instance.key == view.cluster.primary or view.sources[instance.key] or instance.leads:
            continue
        if instance.responds and instance.group is None:
            yield instance


def _awaits_rejoin(instance: Instance) -> bool:
    return instance.role in REPLACED and not instance.channels


def can_rejoin(view: ClusterView) -> Iterator[Seen]:
    for instance in filter(_awaits_rejoin, _read_only_without_source(view)):
        if not isinstance(view.only_on(instance), Has):  # Errant transactions have their own notice.
            assert view.active_primary is not None
            primary = view.active_primary.key
            description = f"it is a former primary, and has not rejoined as a replica of {primary}"
            if instance.role is Role.DIVERGED:
                description = f"it has diverged from the primary {primary}, so it cannot replicate from it"
            elif instance.role is Role.COPYING:
                description = f"it has an unfinished rebuild, and does not replicate from {primary}"
            yield Seen(instance.key, description)


def detached(view: ClusterView) -> Iterator[Seen]:
    for instance in _read_only_without_source(view):
        if _awaits_rejoin(instance):
            continue
        if instance.channels:
            source = InstanceKey(instance.channels[0].source.host.lstrip("/"), instance.channels[0].source.port)
            description = f"it was detached from {source} and does not replicate"
            yield Seen(instance.key, description, channel=instance.channels[0].name)
        else:
            yield Seen(instance.key, "it has no replication source")


_OWN_THREADS: Final = (broken, not_receiving, not_applying)


_FEWEST: Final = 5
_SHARE: Final = 0.8
"""Share of servers that must be unreachable. Not all: some may still respond, or be assigned to the wrong data
centre."""


def lost_centers(instances: Iterable[Instance]) -> Mapping[str, LostDataCenter]:
    known: Counter[str] = Counter()
    unreachable: Counter[str] = Counter()
    for instance in instances:
        known[instance.data_center] += 1
        unreachable[instance.data_center] += not instance.responds
    return {
        name: LostDataCenter(name=name, server_count=count, unreachable_count=unreachable[name])
        for name, count in sorted(known.items())
        if name and unreachable[name] >= max(_FEWEST, _SHARE * count)
    }


def lost_among(
    view: TopologyView, found_at: Iterable[InstanceKey]
) -> tuple[Collection[LostDataCenter], Mapping[InstanceKey, str]]:
    """Return the lost data centres, and for each instance the one that explains its finding."""
    known = view.instances
    lost = lost_centers(known.values())
    if not lost:
        return (), {}

    def context(instance: Instance) -> list[Instance]:
        sources = (known.get(view.known_as(key)) for key in instance.sources)
        return [*(source for source in sources if source is not None), *view.direct_replicas(instance.key)]

    instances = {key: known[key] for key in found_at if key in known}
    return lost.values(), {
        key: lost_with(instance, context(instance), lost.keys()) for key, instance in instances.items()
    }


def lost_with(instance: Instance, context: Iterable[Instance], lost: Collection[str]) -> str:
    """Return the lost data centre that explains the finding of an instance; empty if there is none.

    Args:
        instance: The instance of a finding.
        context: Its sources and replicas: their loss explains the finding of a server that responds.
        lost: Names of the data centres that are lost.
    """
    concerned = context if instance.responds else (instance,)
    absent = (server.data_center for server in concerned if not server.responds)
    return next((name for name in absent if name in lost), "")
