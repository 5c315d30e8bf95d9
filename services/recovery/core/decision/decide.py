"""The decision: when primacy does anything to a cluster. Pure.

`decide` classifies each member once, and looks it up in the tables below, by its role, its state and a few conditions.
In each table, the first row that matches a member applies. `docs/concepts/roles.md` is generated from them.

One rule covers all doubt. primacy adopts a server by itself only in the certain case: it was promoted in its recorded
process, while the primary takes no writes. Any other member without a source that may have transactions of its own is a
rival. A rival stops failovers and reopening until an operator has chosen.

A fault is repaired by changing a classification or a row, not by adding a clause to a condition.
"""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence
from dataclasses import dataclass, replace
from typing import Final, Generic, TypeVar

from services.recovery.core.cluster.classify import NEW_PROCESS, State
from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.member import Member
from services.recovery.core.cluster.record import ClusterRecord, MemberRecord
from services.recovery.core.decision import conditions as it
from services.recovery.core.decision import effects as do
from services.recovery.core.decision.admission import with_admissions
from services.recovery.core.decision.decision import Action, Decision, DecisionInput, Row, Wait
from services.recovery.core.decision.directory import importing_writer, sole_writer
from services.recovery.core.decision.dispatch import choose
from services.recovery.core.decision.standbys import standby_calls
from services.recovery.core.decision.upstreams import upstream_calls, upstreams_to_record
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.rebuild import rebuild_order
from services.shared.topology.instance import Instance
from services.shared.topology.role import REPLACED, Role

Condition = Callable[[Member, DecisionInput], bool]
Note = Role | Callable[[Member, DecisionInput], MemberRecord]
Call = Callable[[Row, Member, DecisionInput], Iterable[Action | Wait]]
Effect = TypeVar("Effect")


@dataclass(frozen=True, slots=True)
class Rule(Generic[Effect]):
    """A row of a table: it matches a member with one of its roles and one of its states, if all conditions hold."""

    row: Row
    roles: tuple[Role, ...]
    states: tuple[State, ...]
    conditions: Sequence[Condition]
    effect: Effect

    def matches(self, member: Member, known: DecisionInput) -> bool:
        is_meant = member.role in self.roles and member.state in self.states
        return is_meant and all(condition(member, known) for condition in self.conditions)


PRIMARY, REPLICA, LEFT = (Role.PRIMARY,), (Role.REPLICA,), (Role.LEFT,)
CLAIMED, RIVAL = (Role.CLAIMED,), (Role.RIVAL,)
DEPOSED, FENCED, DIVERGED = (Role.DEPOSED,), (Role.FENCED,), (Role.DIVERGED,)
COPYING = (Role.COPYING,)
UNUSABLE = DIVERGED + COPYING
REPLICAS, CONTENDERS = REPLICA + LEFT, CLAIMED + RIVAL
OTHERS = REPLICAS + CONTENDERS + REPLACED

SAME, UNCONFIRMED, RESTARTED = (State.SAME_PROCESS,), (State.UNCONFIRMED,), (State.RESTARTED,)
OTHER_SERVER, SILENT = (State.OTHER_SERVER,), (State.SILENT,)
RESPONDS, ANY = SAME + UNCONFIRMED + NEW_PROCESS, tuple(State)

PUBLICATIONS: Final[Sequence[Rule[None]]] = (
    Rule(Row.WATCHED, REPLICAS + CONTENDERS, RESPONDS, [it.is_only_watched, it.primary_is_abandoned], None),
    Rule(Row.ELECTED, OTHERS, RESPONDS, [it.is_in_group_of_primary], None),
    Rule(Row.SWITCHED_BY_HAND, REPLICAS, SAME, [it.is_followed_by_primary, it.waits_as_required], None),
    Rule(Row.CONTEST_ENDED, CONTENDERS, RESPONDS, [it.is_followed_by_primary, it.waits_as_required], None),
)
"""The only writer is published without a procedure where others have done all that a procedure would do."""

NOTES: Final[Sequence[Rule[Note]]] = (
    Rule(Row.SKIP_COMPARED, OTHERS, ANY, [it.primary_has_skipped], do.compare_skipped),
    Rule(Row.SKIP_ACCEPTED, PRIMARY, ANY, [it.has_skipped], do.accept_skipped),
    Rule(Row.DOUBT_PASSED_ON, OTHERS, ANY, [it.primary_is_unverified], do.inherit_doubt),
    Rule(Row.DOUBT_ACCEPTED, PRIMARY, ANY, [it.is_unverified], do.accept_doubt),
    Rule(Row.FORK_REFUTED, DEPOSED + DIVERGED, RESPONDS, [it.is_forked_by_primary, it.shares_history], do.clear_fork),
    Rule(Row.FORKED, OTHERS, ANY, [it.is_forked], do.mark_forked),
    Rule(Row.FORK_RECEIVED, OTHERS, RESPONDS, [it.has_forked_source], do.suspect_fork),
    Rule(Row.FORK_STAYS, OTHERS, ANY, [it.primary_stays_forked, it.may_have_lost_ones], do.suspect_fork),
    Rule(Row.SILENT_AT_SETBACK, OTHERS, SILENT, [it.primary_stays_set_back, it.may_have_lost_ones], do.suspect_fork),
    Rule(Row.PRIMARY_FORKED, PRIMARY, NEW_PROCESS, [it.is_newly_forked], do.mark_forked),
    Rule(Row.FORK_ACCEPTED, PRIMARY, SAME, [it.primary_stays_forked], do.accept_fork),
    Rule(Row.WRITER_BY_DESIGN, OTHERS, RESPONDS, [it.may_write_by_design], do.exempt_as_replica),
    Rule(Row.WRITTEN_PAST, REPLICAS + CONTENDERS, ANY, [it.has_passed_primary], do.mark_skipped),
    Rule(Row.SKIPPED, REPLICAS + FENCED + DIVERGED, ANY, [it.has_skipped], Role.DIVERGED),
    Rule(Row.NOT_ROLLED_BACK, REPLICAS + FENCED + DIVERGED, ANY, [it.may_have_cut_rows], Role.DIVERGED),
    Rule(Row.CLAIM_OUTLASTED, CLAIMED, SILENT + OTHER_SERVER, [it.primary_has_continued], Role.DEPOSED),
    Rule(Row.BRANCH, CLAIMED, SAME, [it.is_promoted, it.primary_has_continued], Role.RIVAL),
    Rule(Row.PROMOTED_BY_HAND, REPLICAS + CLAIMED, SAME, [it.is_promoted], Role.CLAIMED),
    Rule(Row.NOT_CONFIRMED, REPLICAS, NEW_PROCESS, [it.is_writable], do.keep),
    Rule(Row.CLAIM_NOT_CONFIRMED, CLAIMED, NEW_PROCESS, [it.is_writable, it.was_left_in_doubt], do.keep),
    Rule(Row.WRITABLE_RIVAL, REPLICAS + CONTENDERS, RESPONDS, [it.is_promoted], Role.RIVAL),
    Rule(Row.DETACHED_RIVAL, REPLICA + CONTENDERS, RESPONDS, [it.may_have_branched], Role.RIVAL),
    Rule(Row.RESTARTED_RIVAL, LEFT, NEW_PROCESS, [it.may_have_branched], Role.RIVAL),
    Rule(Row.CLAIM_ENDED, CONTENDERS, RESPONDS, [], Role.LEFT),
    Rule(Row.ATTACHED_BY_HAND, FENCED + UNUSABLE, RESPONDS, [it.is_attached], do.confirm_as_replica),
    Rule(
        Row.ATTACHED_UNCHECKED,
        DEPOSED,
        RESPONDS,
        [it.is_only_watched, it.is_attached, it.may_have_cut_rows],
        Role.DIVERGED,
    ),
    Rule(Row.ATTACHED_BY_OTHERS, DEPOSED, RESPONDS, [it.is_only_watched, it.is_attached], do.confirm_as_replica),
    Rule(Row.FOLLOWS, LEFT, RESPONDS, [it.follows], do.confirm_as_replica),
    Rule(Row.OUT_OF_ORDER, REPLICAS + FENCED, RESPONDS, [it.would_skip], Role.DIVERGED),
    Rule(Row.CANNOT_APPLY, LEFT + FENCED, RESPONDS, [it.cannot_apply], Role.DIVERGED),
    Rule(Row.STRANDED, REPLICA, RESPONDS, [it.has_replaced_source], Role.LEFT),
    Rule(Row.UNSERVED, REPLICA, RESPONDS, [it.has_former_primary_as_source, it.is_unserved], Role.LEFT),
    Rule(Row.CHANNEL_LOST, REPLICA, RESTARTED, [it.has_lost_channel], Role.LEFT),
    Rule(Row.SILENT_AT_RESTART, REPLICAS, SILENT, [it.primary_stays_unflushed], do.mark_unverified),
    Rule(Row.COPY_OUTDATED, COPYING, ANY, [it.has_complete_copy, it.primary_stays_unflushed], do.discard_copy),
    Rule(Row.RETURN_COMPARED, REPLICAS, RESPONDS, [it.awaits_comparison], do.compare_with_restart),
    Rule(
        Row.RETURN_REFUSED,
        REPLICAS,
        RESPONDS,
        [it.is_unverified, it.is_unserved, it.primary_is_confirmed],
        do.mark_forked,
    ),
    Rule(Row.UNSERVED_BY_REPLICA, REPLICA, RESPONDS, [it.is_unserved, it.has_intermediate_source], Role.LEFT),
    Rule(Row.REPLICA_CONFIRMED, REPLICAS, RESPONDS, [], do.confirm),
    Rule(Row.FIRST_CONFIRMED, PRIMARY, UNCONFIRMED, [it.is_ready], do.confirm),
    Rule(Row.RESTART_CONFIRMED, PRIMARY, NEW_PROCESS, [it.is_ready, it.is_uncontested, it.has_kept_all], do.confirm),
    Rule(Row.RECORD_OUTDATED, PRIMARY, SAME, [it.has_outdated_record, it.is_ready], do.confirm),
    Rule(Row.DEBT_CANCELLED, PRIMARY, SAME, [it.is_owed_writes, it.is_ready, it.cannot_be_reopened], do.confirm),
)
"""What the record learns from the readings. The tables below see these changes."""

WRITERS: Final[Sequence[Rule[Call]]] = (
    Rule(Row.DEPOSED, DEPOSED, RESPONDS, [it.takes_writes], do.fence),
    Rule(Row.UNFENCED, DEPOSED, RESPONDS, [it.admits_writes, it.repairs_wait], do.fence),
    Rule(Row.FENCE_LIFTED, FENCED + UNUSABLE, RESPONDS, [it.takes_writes], do.fence),
    Rule(Row.FENCE_ENDED, FENCED + DIVERGED, RESPONDS, [it.has_lost_fence, it.has_no_procedure], do.fence),
    Rule(Row.STARTED_WRITABLE, REPLICAS, NEW_PROCESS, [it.takes_writes], do.fence),
    Rule(Row.WRITABLE_AGAIN, REPLICAS, UNCONFIRMED, [it.takes_writes, it.was_primary, it.has_new_process], do.fence),
    Rule(Row.FENCE_BYPASSED, REPLICAS, RESPONDS, [it.takes_writes, it.is_read_only, it.was_primary], do.fence),
    Rule(Row.RIVAL_BYPASSED, RIVAL, RESPONDS, [it.takes_writes, it.is_read_only, it.was_primary], do.stop_writes),
    Rule(Row.PROMOTION_UNDONE, CLAIMED, SAME, [it.takes_writes, it.was_left_in_doubt, it.is_overtaken], do.stop_writes),
    Rule(Row.PROMOTION_RESTARTED, CLAIMED, NEW_PROCESS, [it.takes_writes, it.was_left_in_doubt], do.stop_writes),
    Rule(Row.RIVAL, CONTENDERS, ANY, [it.primary_is_in_service], do.advise_choice),
    Rule(
        Row.UNDECLARED_WRITER,
        REPLICAS,
        RESPONDS,
        [it.is_writable, it.is_undeclared_co_primary, it.primary_is_in_service],
        do.advise_read_only,
    ),
)
"""No member but the primary takes writes, unless an operator has promoted it, or it can be adopted."""

OF_PRIMARY: Final[Sequence[Rule[Call]]] = (
    Rule(Row.OTHER_WRITER, PRIMARY, OTHER_SERVER, [it.takes_writes], do.fence),
    Rule(Row.BESIDE_RIVAL, PRIMARY, NEW_PROCESS, [it.is_contested, it.takes_writes], do.fence),
    Rule(Row.FOREIGN_SOURCE, PRIMARY, NEW_PROCESS, [it.follows_other_cluster, it.is_out], do.advise_detachment),
    Rule(Row.ADOPT, PRIMARY, ANY, [it.has_certain_successor, it.is_out], do.adopt),
    Rule(Row.CONTESTED, PRIMARY, ANY, [it.is_contested, it.is_out], do.advise_choice),
    Rule(Row.WRITES_WITHOUT_DATA, PRIMARY, NEW_PROCESS, [it.takes_writes, it.is_behind], do.fence),
    Rule(Row.NO_REPLICA, PRIMARY, ANY, [it.needs_manual_promotion], do.advise_adoption),
    Rule(Row.OTHER_SERVER, PRIMARY, OTHER_SERVER, [], do.fail_over),
    Rule(Row.LOST_DATA, PRIMARY, NEW_PROCESS, [it.is_behind_member], do.fail_over),
    Rule(Row.SILENT_REPLICA, PRIMARY, NEW_PROCESS, [it.may_be_behind_silent_replica], do.advise_start),
    Rule(Row.FAILED, PRIMARY, ANY, [it.has_failed], do.follow_findings),
    Rule(Row.WRITES_CLOSED, PRIMARY, RESPONDS, [it.is_closed, it.takes_writes], do.fence),
    Rule(Row.STARTED_WITHOUT_WAIT, PRIMARY, NEW_PROCESS, [it.is_writable, it.has_lost_wait], do.fence),
    Rule(Row.REOPEN, PRIMARY, NEW_PROCESS, [it.needs_reopening], do.reopen),
    Rule(Row.WRITES_OWED, PRIMARY, SAME + UNCONFIRMED, [it.is_owed_writes, it.needs_reopening], do.reopen),
    Rule(Row.FENCE_IN_FLIGHT, PRIMARY, SAME, [it.is_owed_writes, it.is_ready], do.reopen),
    Rule(Row.REPORTED, PRIMARY, ANY, [it.has_findings], do.follow_findings),
)
"""The cluster has a primary with all its data, which takes writes unless an operator has closed them."""

REPAIRS: Final[Sequence[Rule[Call]]] = (
    Rule(Row.REWIND, DEPOSED, SILENT, [it.is_starting, it.may_be_rewound], do.rewind),
    Rule(Row.RETURNED, DEPOSED, RESPONDS, [it.is_read_only, it.may_rejoin, it.can_rejoin_now], do.rejoin),
    Rule(Row.NOT_COMPARED, DEPOSED, RESPONDS, [it.is_read_only], do.fence),
    Rule(Row.CANNOT_REJOIN, FENCED + LEFT, RESPONDS, [it.may_be_rebuilt, it.needs_copy], do.rebuild),
    Rule(Row.REJOIN, FENCED + LEFT, RESPONDS, [it.may_rejoin], do.rejoin),
    Rule(Row.COPY_COMPLETE, COPYING, RESPONDS, [it.has_complete_copy, it.may_rejoin, it.keeps_its_data], do.rejoin),
    Rule(Row.AWAITED, REPLICA, RESPONDS, [it.is_awaited, it.may_rejoin, it.can_rejoin_now], do.rejoin),
    Rule(Row.STOPPED, REPLICA, SAME, [it.has_passing_stop, it.may_be_started, it.can_resume], do.start_replication),
    Rule(Row.MISSED_RETURN, REPLICA, SAME, [it.has_missed_return, it.may_be_started, it.can_resume], do.reconnect),
    Rule(Row.NEEDS_BACKUP, DIVERGED, RESPONDS, [it.is_read_only, it.is_forked], do.advise_backup),
    Rule(Row.REBUILD, UNUSABLE, RESPONDS, [it.is_read_only, it.may_be_rebuilt], do.rebuild),
    Rule(Row.UNACKNOWLEDGED, UNUSABLE, RESPONDS, [it.has_only_unacknowledged, it.may_discard_those], do.rebuild),
    Rule(Row.NEEDS_REBUILD, UNUSABLE, RESPONDS, [it.is_read_only], do.advise_rebuild),
    Rule(Row.REINSTALLED, REPLACED, OTHER_SERVER, [it.was_primary, it.is_reinstalled], do.advise_rebuild),
)
"""Members return below the primary. This applies only while the primary is in place, and no member is `claimed`."""


def decide(stored: DecisionInput) -> Decision:
    """Return what to record and to do in a cluster now, and what is waited for."""
    decision = Decision()
    if (writer := _new_primary(stored, decision.rows)) is not None:
        return replace(decision, publish=writer)
    if stored.cluster.primary is None:
        choose((Action(Row.REPORTED, finding, is_reported=True) for finding in stored.findings), stored, decision)
        return decision

    known = with_admissions(stored)
    known = _with_notes(known, known.cluster.others, decision.rows)
    known = _with_notes(known, [known.primary], decision.rows)
    calls = list(_calls(known))
    # Plans and guards read the stored record, so only a fence starts before a change of marks is stored.
    is_stored = known.open is not None or _marks(known.cluster) == _marks(stored.cluster)
    choose((call for call in calls if is_stored or isinstance(call, Wait) or call.is_fence), known, decision)

    if known.open is None:  # An open procedure alone changes the record.
        before = {member.record.server_uuid: member.record for member in stored.cluster.members}
        after = {record.server_uuid: record for record in _without_idle_back_offs(known, calls)}
        decision.notes = [record for uuid, record in after.items() if record != before.get(uuid)]
        decision.removed = [uuid for uuid in before if uuid not in after]
        decision.upstreams = upstreams_to_record(known)
    is_empty = not (calls or decision.notes or decision.upstreams is not None) and known is stored
    decision.is_settled = is_empty and _is_whole(known.cluster)
    return decision


def first_members(unpublished: DecisionInput, record: ClusterRecord) -> list[MemberRecord]:
    """Return the members of the first record of a cluster with `NOTES` applied, which saves a second log entry."""
    known = replace(unpublished, cluster=replace(unpublished.cluster, record=record))
    return [member.record for member in _with_notes(known, known.cluster.others, set()).cluster.members]


def _marks(cluster: Cluster) -> dict[str, tuple[bool, str, bool]]:
    """Return what the record says about rows that differ, and that no GTID shows."""
    records = (member.record for member in cluster.members)
    marks = {record.server_uuid: (record.forked, record.skipped, record.unverified) for record in records}
    return {server_uuid: mark for server_uuid, mark in marks.items() if any(mark)}


def _first_match(table: Sequence[Rule[Effect]], member: Member, known: DecisionInput) -> Rule[Effect] | None:
    return next((rule for rule in table if rule.matches(member, known)), None)


def _new_primary(known: DecisionInput, rows: set[Row]) -> Instance | None:
    """Return the writer to publish: the first one of a cluster, its primary at a new address, or one of a row."""
    cluster, primary = known.cluster, known.cluster.primary
    if known.open is not None or (primary is not None and primary.leads):
        return None
    writer = sole_writer(cluster.snapshot, cluster.cluster_id)
    if writer is None and primary is None:
        writer = importing_writer(cluster.snapshot, cluster.cluster_id)
    if writer is None or known.other_record(writer.server_uuid) is not None:
        return None
    if primary is None or (primary.instance is None and writer.server_uuid == primary.record.server_uuid):
        return writer
    member = next((member for member in cluster.others if member.record.server_uuid == writer.server_uuid), None)
    if member is None or primary.state is State.UNREAD or (rule := _first_match(PUBLICATIONS, member, known)) is None:
        return None
    rows.add(rule.row)
    return writer


def _with_notes(known: DecisionInput, members: Iterable[Member], rows: set[Row]) -> DecisionInput:
    notes = {}
    for member in members:
        if (rule := _first_match(NOTES, member, known)) is not None:
            rows.add(rule.row)
            effect = rule.effect
            note = replace(member.record, role=effect) if isinstance(effect, Role) else effect(member, known)
            notes[note.server_uuid] = note
    return known.with_members([notes.get(member.record.server_uuid, member.record) for member in known.cluster.members])


def _calls(known: DecisionInput) -> Iterator[Action | Wait]:
    """Yield what the tables call for, the most urgent first. A copy takes longest, so it follows every rejoin."""
    cluster, primary = known.cluster, known.primary
    yield from _calls_of(WRITERS, cluster.others, known)
    yield from _calls_of(OF_PRIMARY, [primary], known)
    if not cluster.is_repairable:
        return
    yield from upstream_calls(known)
    repairs = list(_calls_of(REPAIRS, cluster.others, known))
    copies = [call for call in repairs if isinstance(call, Wait) or call.kind is RecoveryKind.REBUILD]
    yield from (call for call in repairs if call not in copies)
    yield from sorted(copies, key=lambda call: rebuild_order(cluster.snapshot, call.server))
    if known.durability_differs:
        yield known.action(Row.DRIFT, RecoveryKind.RECONCILE, primary.key, "its durability differs from policy")
    yield from standby_calls(known)


def _calls_of(table: Sequence[Rule[Call]], members: Iterable[Member], known: DecisionInput) -> Iterator[Action | Wait]:
    for member in members:
        if (rule := _first_match(table, member, known)) is not None:
            yield from rule.effect(rule.row, member, known)


def _without_idle_back_offs(known: DecisionInput, calls: Iterable[Action | Wait]) -> Iterator[MemberRecord]:
    """Yield the record of each member, without its back-off if it responds and no longer needs that procedure."""
    needed = {(call.server, call.kind) for call in calls if isinstance(call, Action)}
    is_judged = known.cluster.is_led  # Otherwise most rows call for nothing.
    for member in known.cluster.members:
        kind = member.record.failed_kind
        is_idle = kind is not None and is_judged and member.reading is not None and (member.key, kind) not in needed
        yield member.record.without_back_off() if is_idle else member.record


def _is_whole(cluster: Cluster) -> bool:
    """Return whether all members are in their roles, and no reading is awaited."""
    primary = cluster.primary
    is_led = primary is not None and cluster.is_led and not primary.has_restarted
    return is_led and not cluster.awaits_reading and all(member.role is Role.REPLICA for member in cluster.others)
