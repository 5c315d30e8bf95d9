"""Plans changes of a server besides replication: read-only, sessions, errant transactions. Pure.

An instance becomes writable only if no other server of its cluster is. Errant transactions of a replica are injected as
empty ones on the primary: all servers then have the same GTIDs, so the replica can be promoted and can have replicas.
That hides a difference in the data, so it is refused for transactions that change data, unless an operator insists.
"""

from __future__ import annotations

from dataclasses import replace
from datetime import UTC, datetime
from typing import Final

from services.recovery.core.cluster.situation import Situation
from services.recovery.core.model.change import ChangePlan, ChangeRefusal, Refused
from services.recovery.core.model.operations import (
    MAX_INJECTED,
    InjectEmpty,
    Kill,
    SetOfflineMode,
    SetReadOnly,
    WaitForClients,
    dialect_of,
)
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.safety.durability import before_writes
from services.recovery.core.safety.no_avoidable_loss import why_abandons
from services.recovery.core.safety.single_writer import possible_writers, why_never_writable, why_second_writer
from services.recovery.core.servers.positions import executed, missing
from services.recovery.core.steps.change import change_step
from services.shared.mysql.gtid import GtidFormatError, MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role


def transactions_to_inject(context: ChangeContext) -> MysqlGtidSet:
    """Return the requested errant transactions, or raise `Refused`."""
    replica = context.instance
    primary = _primary(context, replica)
    has, there = executed(replica), executed(primary)
    if not isinstance(has, MysqlGtidSet) or not isinstance(there, MysqlGtidSet):
        raise Refused(
            ChangeRefusal.UNSUPPORTED,
            f"empty transactions need MySQL GTIDs, and cannot be injected in MariaDB: {replica.key} needs a rebuild",
        )
    alone = missing(has, there)
    assert isinstance(alone, MysqlGtidSet)
    # The primary is still writable: transactions with its UUID are being replicated, and never errant.
    alone = alone.without_uuids((primary.server_uuid,))
    chosen = _chosen(context, replica, alone)
    if not chosen:
        raise Refused(
            ChangeRefusal.NOTHING_TO_DO, f"{replica.key} has no errant transactions: {primary.key} has all of them"
        )
    if chosen.count() > MAX_INJECTED:
        raise Refused(
            ChangeRefusal.TOO_MANY,
            f"{chosen.count()} transactions exceed {MAX_INJECTED}: name some, or rebuild {replica.key}",
        )
    return chosen


def plan_inject(context: ChangeContext) -> ChangePlan:
    replica, chosen, changes_data = context.instance, transactions_to_inject(context), context.details.changes_data
    if changes_data is not False and not context.request.force:
        raise Refused(
            ChangeRefusal.ERRANT_GTID,
            f"{chosen} {'changed' if changes_data else 'could not be read, and may have changed'} data on"
            f" {replica.key}, which empty transactions would hide, so it needs a rebuild;"
            " if you have made the data equal, add --force",
        )
    step = change_step(
        _primary(context, replica), f"inject empty transactions for {chosen}", *map(InjectEmpty, chosen.each())
    )
    if changes_data is False:
        return context.plan((step,))
    note = f"{replica.key} keeps the changes of these transactions, so it has data drift until its rows are compared"
    return context.plan((replace(step, source=replica.key),), notes=(note,))  # The source has their rows.


def _primary(context: ChangeContext, replica: Instance) -> Instance:
    """Return the primary of a replica's cluster: from the directory, else the topmost source."""
    above = context.above(replica.key)
    key = context.primary or (above[-1] if above else None)
    if key is None or key == replica.key:
        raise Refused(ChangeRefusal.NOT_A_REPLICA, f"{replica.key} has no source, so it has no errant transactions")
    primary = context.answering(key)
    if primary.read_only is not False:
        raise Refused(ChangeRefusal.UNREACHABLE, f"{primary.key}, which should be the primary, is not writable")
    return primary


def _chosen(context: ChangeContext, replica: Instance, alone: MysqlGtidSet) -> MysqlGtidSet:
    asked = context.request.gtid_set
    if not asked:
        return alone
    try:
        chosen = MysqlGtidSet.parse(asked)
    except GtidFormatError as error:
        raise Refused(ChangeRefusal.NOT_ERRANT, str(error)) from None
    if not chosen.issubset(alone):
        raise Refused(ChangeRefusal.NOT_ERRANT, f"{replica.key} : {chosen - alone} is not errant")
    return chosen


_OF_THE_SERVER: Final = ("system user", "event_scheduler", "mysql.session", "mysql.infoschema", "mysql.sys")


def plan_kill(context: ChangeContext) -> ChangePlan:
    instance = context.instance
    number = context.request.connection_id
    session = context.details.session
    if session is None or session.connection_id != number:
        raise Refused(ChangeRefusal.NO_SUCH_SESSION, f"{instance.key} has no session {number}")
    if session.ours or session.user in _OF_THE_SERVER or session.command.startswith(("Binlog Dump", "Daemon")):
        raise Refused(
            ChangeRefusal.PROTECTED_SESSION,
            f"session {number} of {instance.key} is {session.user}'s ({session.command}): it belongs to the server, "
            "a replica or primacy",
        )
    what = "the session" if context.request.whole_session else "the query"
    step = change_step(instance, f"end {what} of {session.user}", Kill((number,), context.request.whole_session))
    return context.plan((step,))


def plan_drain_clients(context: ChangeContext) -> ChangePlan:
    instance = context.instance
    if instance.key == context.primary:
        raise Refused(ChangeRefusal.NOT_A_REPLICA, f"{instance.key} is the primary")
    wait = WaitForClients(timeout=context.request.timeout)
    return context.plan((change_step(instance, "close the sessions of applications", wait),))


def plan_read_only(context: ChangeContext) -> ChangePlan:
    """Plan to switch `read_only`. On the primary, that also closes or opens the writes of its cluster."""
    instance = context.instance
    wanted, sets_intent = context.request.read_only, _sets_intent(context, instance)
    dialect = dialect_of(instance)
    complete = dialect.mariadb or not wanted or instance.super_read_only is not False
    if instance.read_only is wanted and complete and not instance.is_partly_fenced and not sets_intent:
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"{instance.key} is already {'read-only' if wanted else 'writable'}")
    if not wanted:
        _check_only_writer(context, instance)
    first = () if wanted else before_writes(_situation(context, instance), instance)
    last = (SetOfflineMode(False),) if not wanted and instance.is_partly_fenced and not dialect.mariadb else ()
    purpose = "make it read-only" if wanted else "make it writable"
    # The intent stays if the statement fails, and the decision then completes it.
    step = change_step(instance, purpose, *first, SetReadOnly(wanted), *last, reversible=not sets_intent)
    plan = context.plan((step,), notes=_notes(context, instance, sets_intent=sets_intent))
    return replace(plan, closes_writes=wanted) if sets_intent else plan


def _sets_intent(context: ChangeContext, instance: Instance) -> bool:
    """Return whether a switch of `read_only` closes an open cluster, or opens a closed one.

    Beside another writer, the request settles which of them takes writes. A group decides about writes by itself.
    """
    request, cluster = context.request, context.cluster
    if instance.key != context.primary or request.read_only is cluster.is_closed:
        return False
    if not request.read_only:
        return True
    has_other_writer = any(server.leads for server in cluster.servers if server.key != instance.key)
    return not (request.keep_open or has_other_writer or instance.group or _has_source(context, instance))


def _has_source(context: ChangeContext, instance: Instance) -> bool:
    """Return whether a server has a source other than the declared co-primary."""
    partner = context.cluster.partner
    return any(not partner or context.snapshot.uuid_of(source) != partner for source in instance.sources)


def _situation(context: ChangeContext, instance: Instance) -> Situation:
    now = context.snapshot.snapshot_time or datetime.min.replace(tzinfo=UTC)
    return Situation(context.cluster, instance.key, now)


def _check_only_writer(context: ChangeContext, instance: Instance) -> None:
    """Check that an instance has the role of the primary, and that the guards would not object."""
    if refusal := why_never_writable(instance):
        raise Refused(ChangeRefusal.GROUP_MEMBER, f"{refusal}: let it join the group again")
    if _has_source(context, instance):
        raise Refused(
            ChangeRefusal.SECOND_WRITER,
            f"{instance.key} replicates from {instance.sources[0]}: writes on both would make their data diverge",
        )
    if context.primary is not None and context.primary != instance.key:
        raise Refused(
            ChangeRefusal.SECOND_WRITER, f"the primary of the cluster is {context.primary}; use a switchover instead"
        )
    situation = _situation(context, instance)
    if refusal := why_second_writer(possible_writers(situation, instance.key)):
        raise Refused(ChangeRefusal.SECOND_WRITER, refusal)
    if claimed := context.cluster.addresses_of(Role.CLAIMED, Role.RIVAL):
        raise Refused(
            ChangeRefusal.SECOND_WRITER,
            f"{claimed[0]} may have been promoted in place of {instance.key}, and may have newer writes",
        )
    if refusal := why_abandons(situation, instance):
        raise Refused(
            ChangeRefusal.ERRANT_GTID,
            f"{refusal}: new writes would reuse these GTIDs",
        )


def _notes(context: ChangeContext, instance: Instance, *, sets_intent: bool) -> list[str]:
    if not context.request.read_only:
        return ["this opens the writes of the cluster"] if sets_intent else []
    if sets_intent:
        return [
            "this closes the writes of the cluster: every later primary stays read-only too, even one that you promote"
            " by hand, until you open the writes again"
        ]
    if instance.key == context.primary and not context.cluster.is_closed:
        return [f"{instance.key} is the primary, but the writes of its cluster stay open: a successor would take them"]
    return []
