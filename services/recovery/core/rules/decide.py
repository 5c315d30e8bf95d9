"""Decides what a cluster needs now, such as a failover or a changed role, by the rules in `rules.py`. Pure."""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace

from services.recovery.core.cluster.classify import State
from services.recovery.core.cluster.cluster import Cluster
from services.recovery.core.cluster.member import Member
from services.recovery.core.decision.admission import with_admissions
from services.recovery.core.decision.decision import Action, Decision, DecisionInput, Row, Wait
from services.recovery.core.decision.directory import find_importing_writer, find_sole_writer
from services.recovery.core.decision.standbys import request_standby_moves
from services.recovery.core.decision.upstreams import find_upstreams_to_record, request_upstream_repairs
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.rebuild import get_rebuild_sort_key
from services.recovery.core.rules.dispatch import choose
from services.recovery.core.rules.drift import with_drift
from services.recovery.core.rules.rules import NOTES, OF_PRIMARY, PUBLICATIONS, REPAIRS, WRITERS, Call, Table
from services.recovery.core.safety.degradation import compute_degrade_deadline
from services.recovery.core.servers.record import ClusterRecord, MemberRecord
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role


def decide(stored: DecisionInput) -> Decision:
    """Return the decision for a cluster: the role changes to store, the recovery to start, and the blocked ones."""
    decision = Decision()
    if (writer := _new_primary(stored, decision.rows)) is not None:
        return replace(decision, publish=writer)
    if stored.cluster.primary is None:
        choose((Action(Row.OTHER_FINDING, finding, is_reported=True) for finding in stored.findings), stored, decision)
        return decision

    known = with_drift(with_admissions(stored))
    known = _with_notes(known, known.cluster.others, decision.rows)
    known = _with_notes(known, [known.primary], decision.rows)
    calls = list(_calls(known))
    # Plans and guards read the stored record, so only a fence starts before new facts about data are stored.
    is_stored = known.open is not None or _data_facts(known.cluster) == _data_facts(stored.cluster)
    choose((call for call in calls if is_stored or isinstance(call, Wait) or call.is_fence), known, decision)

    if known.open is None:  # An open procedure alone changes roles.
        before = {member.record.server_uuid: member.record for member in stored.cluster.members}
        after = {record.server_uuid: record for record in _without_idle_back_offs(known, calls)}
        decision.notes = [record for uuid, record in after.items() if record != before.get(uuid)]
        decision.removed = [uuid for uuid in before if uuid not in after]
        decision.upstreams = find_upstreams_to_record(known)
    elif known.open.kind is RecoveryKind.REBUILD and not stored.primary.record.drift:
        # A copy takes hours, and the evidence of drift passes. That of the primary is for its server, too.
        pairs = zip(stored.cluster.members, with_drift(stored).cluster.members, strict=True)
        decision.notes = [now.record for old, now in pairs if now.record != old.record and now.key != known.open.failed]
    is_empty = not (calls or decision.notes or decision.upstreams is not None) and known is stored
    decision.deadline = compute_degrade_deadline(known.cluster, known.primary.key)
    decision.is_settled = is_empty and _is_whole(known.cluster)
    return decision


def first_members(unpublished: DecisionInput, record: ClusterRecord) -> list[MemberRecord]:
    """Return the member records to store when a cluster is first recorded, with the rules for roles already applied.

    `unpublished` is the state of the cluster without a record, and `record` is the proposed record. Applying the rules
    (`NOTES`) now saves a second Raft log entry.
    """
    known = with_drift(replace(unpublished, cluster=replace(unpublished.cluster, record=record)))
    return [member.record for member in _with_notes(known, known.cluster.others, set()).cluster.members]


def _data_facts(cluster: Cluster) -> dict[str, object]:
    records = (member.record for member in cluster.members)
    return {record.server_uuid: (record.drift, record.errant) for record in records if record.drift or record.errant}


def _new_primary(known: DecisionInput, rows: set[Row]) -> Instance | None:
    """Return the server to record as the cluster's primary without running a recovery; None = there is none.

    It is the only writer of a new cluster, the recorded primary at a new address, or a writable member that matches a
    rule for accepting a new primary. The name of that rule is added to `rows`.
    """
    cluster, primary = known.cluster, known.cluster.primary
    if known.open is not None or (primary is not None and primary.leads):
        return None
    writer = find_sole_writer(cluster.snapshot, cluster.cluster_id)
    if writer is None and primary is None:
        writer = find_importing_writer(cluster.snapshot, cluster.cluster_id)
    if writer is None or known.other_record(writer.server_uuid) is not None:
        return None
    if primary is None or (primary.instance is None and writer.server_uuid == primary.record.server_uuid):
        return writer
    member = next((member for member in cluster.others if member.record.server_uuid == writer.server_uuid), None)
    if member is None or primary.state is State.UNREAD or (rule := PUBLICATIONS.rule_for(member, known)) is None:
        return None
    rows.add(rule.row)
    return writer


def _with_notes(known: DecisionInput, members: Iterable[Member], rows: set[Row]) -> DecisionInput:
    notes = {}
    for member in members:
        if (rule := NOTES.rule_for(member, known)) is not None:
            rows.add(rule.row)
            effect = rule.effect
            note = replace(member.record, role=effect) if isinstance(effect, Role) else effect(member, known)
            notes[note.server_uuid] = note
    return known.with_members([notes.get(member.record.server_uuid, member.record) for member in known.cluster.members])


def _calls(known: DecisionInput) -> Iterator[Action | Wait]:
    """Yield the recoveries that a cluster needs, and the problems that wait for an operator, the most urgent first.

    Rebuilds are slow, so they follow all rejoins.
    """
    cluster, primary = known.cluster, known.primary
    yield from _calls_of(WRITERS, cluster.others, known)
    yield from _calls_of(OF_PRIMARY, [primary], known)
    if not cluster.is_repairable:
        return
    yield from request_upstream_repairs(known)
    repairs = list(_calls_of(REPAIRS, cluster.others, known))
    copies = [call for call in repairs if isinstance(call, Wait) or call.kind is RecoveryKind.REBUILD]
    yield from (call for call in repairs if call not in copies)
    yield from sorted(copies, key=lambda call: get_rebuild_sort_key(cluster.snapshot, call.server))
    if known.durability_differs:
        yield known.build_action(
            Row.RECONCILIATION, RecoveryKind.RECONCILE, primary.key, "its durability differs from policy"
        )
    yield from request_standby_moves(known)


def _calls_of(table: Table[Call], members: Iterable[Member], known: DecisionInput) -> Iterator[Action | Wait]:
    for member in members:
        if (rule := table.rule_for(member, known)) is not None:
            yield from rule.effect(rule.row, member, known)


def _without_idle_back_offs(known: DecisionInput, calls: Iterable[Action | Wait]) -> Iterator[MemberRecord]:
    """Yield the record of each member, with its retry backoff cleared if the failed recovery is no longer needed.

    For example, a rejoin has failed, and an operator has since attached the server by hand. `calls` has the recoveries
    that are needed now. A backoff is cleared only if the member responds and the primary works.
    """
    needed = {(call.server, call.kind) for call in calls if isinstance(call, Action)}
    is_judged = known.cluster.is_led  # Otherwise most rows call for nothing.
    for member in known.cluster.members:
        kind = member.record.failed_kind
        is_idle = kind is not None and is_judged and member.reading is not None and (member.key, kind) not in needed
        yield member.record.without_back_off() if is_idle else member.record


def _is_whole(cluster: Cluster) -> bool:
    """Return whether the primary is in service, and all other members have the role `replica`.

    False while primacy has yet to check a restart of the primary, or to probe a member that has changed.
    """
    primary = cluster.primary
    is_led = primary is not None and cluster.is_led and not primary.has_restarted
    return is_led and not cluster.awaits_reading and all(member.role is Role.REPLICA for member in cluster.others)
