"""Decides what a cluster needs now, such as a failover or a changed role, by the rules in `rules.py`. Pure.

A *call* is the result of a rule: an `Action` to start a recovery, or a `Wait` for an operator.
"""

from collections.abc import Iterable, Iterator
from copy import replace

from services.recovery.core.model.cluster.classify import State
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.durability.degradation import compute_degrade_deadline
from services.recovery.core.procedures.repair.rebuild import get_rebuild_sort_key
from services.recovery.core.rules.decision.admission import with_admissions
from services.recovery.core.rules.decision.decision import Action, Decision, DecisionInput, Row, Wait
from services.recovery.core.rules.decision.directory import (
    find_closed_primary,
    find_importing_writer,
    find_sole_writer,
    find_unfollowed_writer,
)
from services.recovery.core.rules.decision.standbys import request_standby_moves
from services.recovery.core.rules.decision.upstreams import find_upstreams_to_record, request_upstream_repairs
from services.recovery.core.rules.dispatch import dispatch_calls
from services.recovery.core.rules.drift import update_drift
from services.recovery.core.rules.rules import NOTES, OF_PRIMARY, PUBLICATIONS, REPAIRS, WRITERS, Call, Table
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role


def decide(stored_inputs: DecisionInput) -> Decision:
    """Return the decision for a cluster: the role changes to store, the recovery to start, and the blocked ones."""
    decision = Decision()
    if (writer := _find_new_primary(stored_inputs, decision.rows)) is not None:
        return replace(decision, publish=writer)
    if stored_inputs.cluster.primary is None:
        dispatch_calls(
            (Action(Row.OTHER_FINDING, finding, is_reported=True) for finding in stored_inputs.findings),
            stored_inputs,
            decision,
        )
        return decision

    inputs = _with_observed_starts(update_drift(with_admissions(stored_inputs)))
    inputs = _apply_note_rules(inputs, inputs.cluster.others, decision.rows)
    inputs = _apply_note_rules(inputs, [inputs.primary], decision.rows)
    calls = list(_generate_calls(inputs))
    # Plans and guards read the stored record, so only a fence starts before new facts about data are stored.
    is_stored = inputs.open is not None or _get_drift_and_errant(inputs.cluster) == _get_drift_and_errant(
        stored_inputs.cluster
    )
    dispatch_calls((call for call in calls if is_stored or isinstance(call, Wait) or call.is_fence), inputs, decision)

    if inputs.open is None:  # While a recovery runs, only that recovery changes roles.
        old_records = {member.record.server_uuid: member.record for member in stored_inputs.cluster.members}
        new_records = {record.server_uuid: record for record in _without_idle_back_offs(inputs, calls)}
        decision.notes = [record for uuid, record in new_records.items() if record != old_records.get(uuid)]
        decision.removed = [uuid for uuid in old_records if uuid not in new_records]
        decision.upstreams = find_upstreams_to_record(inputs)
    elif inputs.open.kind is RecoveryKind.REBUILD and not stored_inputs.primary.record.drift:
        # A rebuild takes hours, and evidence of drift is transient, so store it now for the other members. Drift of
        # the primary must wait, because it also applies to the server that is being rebuilt.
        pairs = zip(stored_inputs.cluster.members, update_drift(stored_inputs).cluster.members, strict=True)
        decision.notes = [
            new_member.record
            for old_member, new_member in pairs
            if new_member.record != old_member.record and new_member.key != inputs.open.failed
        ]
    # `with_members` returns the same object if nothing has changed, so the identity means that no record has.
    is_empty = not (calls or decision.notes or decision.upstreams is not None) and inputs is stored_inputs
    decision.deadline = compute_degrade_deadline(inputs.cluster, inputs.primary.key)
    decision.is_settled = is_empty and _is_fully_in_service(inputs.cluster)
    return decision


def build_first_members(unpublished_inputs: DecisionInput, record: ClusterRecord) -> list[MemberRecord]:
    """Return the member records to store when a cluster is first recorded, with the rules for roles already applied.

    `unpublished_inputs` is the state of the cluster without a record, and `record` is the proposed record. Applying the
    rules (`NOTES`) now saves a second Raft log entry.
    """
    inputs = update_drift(replace(unpublished_inputs, cluster=replace(unpublished_inputs.cluster, record=record)))
    return [member.record for member in _apply_note_rules(inputs, inputs.cluster.others, set()).cluster.members]


def _with_observed_starts(inputs: DecisionInput) -> DecisionInput:
    cluster = inputs.cluster
    if not ((cluster.starts or cluster.option_files or cluster.writable_starts) and cluster.records_starts):
        return inputs
    return inputs.with_members([cluster.with_next_start(member) for member in cluster.members])


def _get_drift_and_errant(cluster: Cluster) -> dict[str, object]:
    records = (member.record for member in cluster.members)
    return {record.server_uuid: (record.drift, record.errant) for record in records if record.drift or record.errant}


def _find_new_primary(inputs: DecisionInput, rows: set[Row]) -> Instance | None:
    """Return the server to record as the cluster's primary without running a recovery; None = there is none.

    It is the only writer of a new cluster, the recorded primary at a new address, or a writable member that matches a
    rule for accepting a new primary. The name of that rule is added to `rows`.
    """
    cluster, primary = inputs.cluster, inputs.cluster.primary
    if inputs.open is not None:
        return None
    if primary is not None and primary.reading is not None and primary.leads:
        has_left_its_endpoint = primary.reading.moved and primary.key != primary.record.endpoint
        return primary.reading if has_left_its_endpoint else None
    writer = find_sole_writer(cluster.snapshot, cluster.cluster_id)
    if writer is None and primary is None:
        writer = find_importing_writer(cluster.snapshot, cluster.cluster_id) or find_unfollowed_writer(
            cluster.snapshot, cluster.cluster_id, cluster.restored_members
        )
    if writer is None and primary is None and cluster.restored is not None:
        writer = find_closed_primary(cluster.snapshot, cluster.restored)
    if writer is None or inputs.other_record(writer.server_uuid) is not None:
        return None
    if primary is None or (primary.instance is None and writer.server_uuid == primary.record.server_uuid):
        return writer
    member = next((member for member in cluster.others if member.record.server_uuid == writer.server_uuid), None)
    if member is None or primary.state is State.UNREAD or (rule := PUBLICATIONS.find_rule(member, inputs)) is None:
        return None
    rows.add(rule.row)
    return writer


def _apply_note_rules(inputs: DecisionInput, members: Iterable[Member], rows: set[Row]) -> DecisionInput:
    """Return `inputs` with the first matching rule of `NOTES` applied to each of `members`; add its name to `rows`."""
    notes = {}
    for member in members:
        if (rule := NOTES.find_rule(member, inputs)) is not None:
            rows.add(rule.row)
            effect = rule.effect
            note = replace(member.record, role=effect) if isinstance(effect, Role) else effect(member, inputs)
            notes[note.server_uuid] = note
    return inputs.with_members(
        [notes.get(member.record.server_uuid, member.record) for member in inputs.cluster.members]
    )


def _generate_calls(inputs: DecisionInput) -> Iterator[Action | Wait]:
    """Yield the recoveries that a cluster needs, and the problems that wait for an operator, the most urgent first.

    Rebuilds are slow, so they follow all rejoins.
    """
    cluster, primary = inputs.cluster, inputs.primary
    yield from _apply_table(WRITERS, cluster.others, inputs)
    yield from _apply_table(OF_PRIMARY, [primary], inputs)
    if not cluster.is_repairable:
        return
    yield from request_upstream_repairs(inputs)
    repairs = list(_apply_table(REPAIRS, cluster.others, inputs))
    # The only waits in `REPAIRS` advise a rebuild, so they are sorted with the rebuilds.
    copies = [call for call in repairs if isinstance(call, Wait) or call.kind is RecoveryKind.REBUILD]
    yield from (call for call in repairs if call not in copies)
    yield from sorted(copies, key=lambda call: get_rebuild_sort_key(cluster.snapshot, call.server))
    if inputs.durability_differs:
        yield inputs.build_action(
            Row.RECONCILIATION, RecoveryKind.RECONCILE, primary.key, "its durability differs from policy"
        )
    yield from request_standby_moves(inputs)


def _apply_table(table: Table[Call], members: Iterable[Member], inputs: DecisionInput) -> Iterator[Action | Wait]:
    for member in members:
        if (rule := table.find_rule(member, inputs)) is not None:
            yield from rule.effect(rule.row, member, inputs)


def _without_idle_back_offs(inputs: DecisionInput, calls: Iterable[Action | Wait]) -> Iterator[MemberRecord]:
    """Yield the record of each member, with its retry backoff cleared if the failed recovery is no longer needed.

    For example, a rejoin has failed, and an operator has since attached the server by hand. `calls` has the recoveries
    that are needed now. A backoff is cleared only if the member responds and the primary works.
    """
    needed = {(call.server, call.kind) for call in calls if isinstance(call, Action)}
    is_led = inputs.cluster.is_led  # Otherwise most rows call for nothing.
    for member in inputs.cluster.members:
        kind = member.record.failed_kind
        is_idle = kind is not None and is_led and member.reading is not None and (member.key, kind) not in needed
        yield member.record.without_back_off() if is_idle else member.record


def _is_fully_in_service(cluster: Cluster) -> bool:
    """Return whether the primary is in service, and all other members have the role `replica`.

    False while primacy has yet to check a restart of the primary, or to probe a member that has changed.
    """
    primary = cluster.primary
    is_led = primary is not None and cluster.is_led and not primary.has_restarted
    return is_led and not cluster.awaits_reading and all(member.role is Role.REPLICA for member in cluster.others)
