"""Plans changes of a server besides replication: read-only, sessions, errant transactions. Pure.

An instance becomes writable only if no other server of its cluster is. Errant transactions of a replica are injected as
empty ones on the primary: all servers then have the same GTIDs, so the replica can be promoted and can have replicas.
That hides a difference in the data, so it is refused for transactions that change data, unless an operator insists.
"""

from copy import replace
from datetime import UTC, datetime
from typing import Final

from services.recovery.core.model.change import ChangePlan, ChangeRefusal, Refused
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.operations import (
    MAX_INJECTED,
    InjectEmpty,
    Kill,
    SetOfflineMode,
    SetReadOnly,
    WaitForClients,
    dialect_of,
)
from services.recovery.core.model.steps.change import change_step
from services.recovery.core.procedures.changes.context import ChangeContext
from services.recovery.core.procedures.durability.semi_sync import plan_semi_sync_before_writes
from services.recovery.core.safety.no_avoidable_loss import why_abandons
from services.recovery.core.safety.single_writer import (
    find_possible_writers,
    why_never_writable,
    why_second_writer,
)
from services.shared.topology.gtid import GtidFormatError, MysqlGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.role import CONTENDERS


def find_transactions_to_inject(context: ChangeContext) -> MysqlGtidSet:
    """Return the requested errant transactions, or raise `Refused`."""
    replica = context.instance
    primary = _require_writable_primary(context, replica)
    # The primary is still writable: transactions with its UUID are being replicated, and never errant.
    errant_gtids = (replica.executed_gtids - primary.executed_gtids).without_writer(primary)
    if not isinstance(errant_gtids, MysqlGtidSet):
        raise Refused(
            ChangeRefusal.UNSUPPORTED,
            f"empty transactions need MySQL GTIDs, and cannot be injected in MariaDB: {replica.key} needs a rebuild",
        )
    chosen_gtids = _select_requested_gtids(context, replica, errant_gtids)
    if not chosen_gtids:
        raise Refused(
            ChangeRefusal.NOTHING_TO_DO, f"{replica.key} has no errant transactions: {primary.key} has all of them"
        )
    if chosen_gtids.count() > MAX_INJECTED:
        raise Refused(
            ChangeRefusal.TOO_MANY,
            f"{chosen_gtids.count()} transactions exceed {MAX_INJECTED}: name some, or rebuild {replica.key}",
        )
    return chosen_gtids


def plan_inject(context: ChangeContext) -> ChangePlan:
    """Plan empty transactions on the primary for a replica's errant transactions.

    If they have changed data, or that is unknown, the request needs `force`, and the replica then has data drift.
    """
    replica = context.instance
    chosen_gtids = find_transactions_to_inject(context)
    changes_data = context.details.changes_data
    if changes_data is not False and not context.request.force:
        raise Refused(
            ChangeRefusal.ERRANT_GTID,
            f"{chosen_gtids} {'changed' if changes_data else 'could not be read, and may have changed'} data on"
            f" {replica.key}, which empty transactions would hide, so it needs a rebuild;"
            " if you have made the data equal, add --force",
        )
    step = change_step(
        _require_writable_primary(context, replica),
        f"inject empty transactions for {chosen_gtids}",
        *map(InjectEmpty, chosen_gtids.each()),
    )
    if changes_data is False:
        return context.plan((step,))
    note = f"{replica.key} keeps the changes of these transactions, so it has data drift until its rows are compared"
    return context.plan((replace(step, source=replica.key),), notes=(note,))  # The source has their rows.


def _require_writable_primary(context: ChangeContext, replica: Instance) -> Instance:
    """Return the primary of a replica's cluster: the published primary, or else the topmost source."""
    source_keys = context.list_sources_above(replica.key)
    key = context.primary or (source_keys[-1] if source_keys else None)
    if key is None or key == replica.key:
        raise Refused(ChangeRefusal.NOT_A_REPLICA, f"{replica.key} has no source, so it has no errant transactions")
    primary = context.get_responding(key)
    if primary.read_only is not False:
        raise Refused(ChangeRefusal.UNREACHABLE, f"{primary.key}, which should be the primary, is not writable")
    return primary


def _select_requested_gtids(context: ChangeContext, replica: Instance, errant_gtids: MysqlGtidSet) -> MysqlGtidSet:
    requested_text = context.request.gtid_set
    if not requested_text:
        return errant_gtids
    try:
        chosen_gtids = MysqlGtidSet.parse(requested_text)
    except GtidFormatError as error:
        raise Refused(ChangeRefusal.NOT_ERRANT, str(error)) from None
    if not errant_gtids.contains(chosen_gtids):
        raise Refused(ChangeRefusal.NOT_ERRANT, f"{replica.key}: {chosen_gtids - errant_gtids} is not errant")
    return chosen_gtids


_INTERNAL_USERS: Final = ("system user", "event_scheduler", "mysql.session", "mysql.infoschema", "mysql.sys")


def plan_kill(context: ChangeContext) -> ChangePlan:
    instance = context.instance
    connection_id = context.request.connection_id
    session = context.details.session
    if session is None or session.connection_id != connection_id:
        raise Refused(ChangeRefusal.NO_SUCH_SESSION, f"{instance.key} has no session {connection_id}")
    if session.ours or session.user in _INTERNAL_USERS or session.command.startswith(("Binlog Dump", "Daemon")):
        raise Refused(
            ChangeRefusal.PROTECTED_SESSION,
            f"session {connection_id} of {instance.key} is {session.user}'s ({session.command}): it belongs to "
            "the server, a replica or primacy",
        )
    kill_scope = "the session" if context.request.whole_session else "the query"
    step = change_step(
        instance, f"end {kill_scope} of {session.user}", Kill((connection_id,), context.request.whole_session)
    )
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
    read_only, switches_cluster = context.request.read_only, _switches_cluster_writes(context, instance)
    dialect = dialect_of(instance)
    # On MySQL, a server with `read_only` but without `super_read_only` still needs the statement.
    is_complete = dialect.mariadb or not read_only or instance.super_read_only is not False
    if instance.read_only is read_only and is_complete and not instance.is_partly_fenced and not switches_cluster:
        raise Refused(
            ChangeRefusal.NOTHING_TO_DO, f"{instance.key} is already {'read-only' if read_only else 'writable'}"
        )
    if not read_only:
        _check_only_writer(context, instance)
    before_switch = () if read_only else plan_semi_sync_before_writes(_build_situation(context, instance), instance)
    after_switch = (
        (SetOfflineMode(False),) if not read_only and instance.is_partly_fenced and not dialect.mariadb else ()
    )
    purpose = "make it read-only" if read_only else "make it writable"
    # If the statement fails, the cluster stays closed or open in the record, and `decide` completes the change.
    step = change_step(
        instance, purpose, *before_switch, SetReadOnly(read_only), *after_switch, reversible=not switches_cluster
    )
    plan = context.plan((step,), notes=_list_notes(context, instance, switches_cluster=switches_cluster))
    return replace(plan, closes_writes=read_only) if switches_cluster else plan


def _switches_cluster_writes(context: ChangeContext, instance: Instance) -> bool:
    """Return whether a change of `read_only` also closes an open cluster, or opens a closed cluster.

    It does not close the cluster while a second server takes writes: the request then only settles which of the two
    continues. A replication group decides about writes by itself.
    """
    request, cluster = context.request, context.cluster
    is_closed_by_backup = cluster.is_closed and context.primary is None  # Only a request can name its primary then.
    if not (instance.key == context.primary or is_closed_by_backup) or request.read_only is cluster.is_closed:
        return False
    if not request.read_only:
        return True
    has_other_writer = any(server.leads for server in cluster.servers if server.key != instance.key)
    return not (request.keep_open or has_other_writer or instance.group or _has_source(context, instance))


def _has_source(context: ChangeContext, instance: Instance) -> bool:
    """Return whether a server has a source other than the declared co-primary."""
    partner = context.cluster.partner
    return any(not partner or context.snapshot.uuid_of(source) != partner for source in instance.sources)


def _build_situation(context: ChangeContext, instance: Instance) -> Situation:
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
    situation = _build_situation(context, instance)
    if refusal := why_second_writer(find_possible_writers(situation, instance.key)):
        raise Refused(ChangeRefusal.SECOND_WRITER, refusal)
    if claimed_keys := context.cluster.addresses_of(*CONTENDERS):
        raise Refused(
            ChangeRefusal.SECOND_WRITER,
            f"{claimed_keys[0]} may have been promoted in place of {instance.key}, and may have newer writes",
        )
    if refusal := why_abandons(situation, instance):
        raise Refused(
            ChangeRefusal.ERRANT_GTID,
            f"{refusal}: new writes would reuse these GTIDs",
        )


def _list_notes(context: ChangeContext, instance: Instance, *, switches_cluster: bool) -> list[str]:
    if not context.request.read_only:
        return ["this opens the writes of the cluster"] if switches_cluster else []
    if switches_cluster:
        return [
            "this closes the writes of the cluster: every later primary stays read-only too, even one that you promote"
            " by hand, until you open the writes again"
        ]
    if instance.key == context.primary and not context.cluster.is_closed:
        return [f"{instance.key} is the primary, but the writes of its cluster stay open: a successor would take them"]
    return []
