"""Schedules verifications, and records their results. Pure.

A *verification* compares the rows of one replica with the primary's, table by table and in chunks. It changes no
server, so no failover has to wait for it or roll it back. It starts again from the beginning if the replica restarts,
has a new applier conflict, or gets a new cause of data drift (see `cluster/drift.py`).
"""

from collections.abc import Callable, Iterable, Iterator, Mapping
from copy import replace
from datetime import datetime, timedelta
from typing import Final

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.cluster.skips import (
    get_skip_evidence,
    has_unchecked_restart,
    without_unchecked_restart,
)
from services.recovery.core.model.errors import WorkRefused
from services.recovery.core.model.servers.inventory import Table
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord, RecordUpdate, StopCause
from services.recovery.core.model.verification import (
    MAX_KEYS,
    Chunk,
    TableCursor,
    TableResult,
    Verification,
    VerificationState,
)
from services.recovery.core.rules.decision.declarations import why_drift_returns
from services.shared.registry.policy import Policy, matches_table
from services.shared.topology.drift import Cause, Drift, handling_of
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role
from services.shared.topology.snapshot import TopologySnapshot

type Verifications = Mapping[InstanceKey, Verification]
"""The running or last verification of each replica, by the replica's recorded address."""

_RETRY_DELAY: Final = timedelta(hours=1)
"""The delay before the next verification, if the last one was partial or ended early."""
_DAY: Final = timedelta(days=1)
_MAX_RESULTS: Final = 20
_MAX_RESULTS_WITH_KEYS: Final = 5
_MAX_KEY_CHARACTERS: Final = 1500
"""The size limit of a table's list of differing keys. It keeps the cluster record, sent to every node, small."""
_DIFFERENT_ROWS: Final = Drift(Cause.DIFFERENT_ROWS)


def get_recorded_verifications(cluster: Cluster) -> Verifications:
    return (
        {verification.replica: verification for verification in cluster.record.planned_work.verifications}
        if cluster.record
        else {}
    )


# The beginning.


def request_verifications(
    cluster: Cluster,
    verifications: Verifications,
    replicas: Iterable[Member],
    tables: tuple[str, ...],
    owner: str,
    now: datetime,
) -> Iterator[Verification]:
    """Yield a verification of `tables` for each replica, requested by `owner`.

    Reuse a running verification, or raise `WorkRefused` if it covers other tables.
    """
    for member in replicas:
        if (running := verifications.get(member.record.endpoint)) is not None and running.is_running:
            if running.tables != tables:
                raise WorkRefused(f"{running.owner} is verifying other tables of {member.key}: wait, or cancel that")
            yield running
        else:
            verification = begin_verification(cluster, member, now, owner, tables)
            obstacle = why_incomparable(cluster, member)
            yield end_verification(verification, now, obstacle) if obstacle else verification


def begin_verification(
    cluster: Cluster, member: Member, now: datetime, owner: str = "primacy", tables: tuple[str, ...] = ()
) -> Verification:
    assert cluster.record is not None
    record, located = member.record, find_drift_tables(cluster, member)
    return Verification(
        record.endpoint,
        cluster.record.endpoint,
        owner,
        now,
        tables,
        record.process,
        record.drift,
        _get_skip_trace(member),
        drift_located=located is not None,
        drift_tables=located or (),
    )


def find_drift_tables(cluster: Cluster, member: Member) -> tuple[str, ...] | None:
    """Return the only tables in which a replica may differ from the primary; None if any table may differ."""
    last = get_recorded_verifications(cluster).get(member.record.endpoint)
    if not member.record.drift:
        return ()
    if last is None or last.drift != member.record.drift or _has_new_conflict(member.instance, last):
        return None
    return _find_unresolved_tables(last, is_complete=False)


def may_have_verification_work(
    record: ClusterRecord, snapshot: TopologySnapshot, policy_of: Callable[[InstanceKey], Policy], now: datetime
) -> bool:
    """Return whether a cluster may have a verification to start, continue or discard.

    This is a cheap first check, which avoids building a `Cluster`.
    """
    last_by_replica = {verification.replica: verification for verification in record.planned_work.verifications}
    replicas = {member.endpoint: member for member in record.members if member.role is not Role.PRIMARY}
    if any(
        key not in replicas or verification.is_running or _is_result_obsolete(replicas[key], verification)
        for key, verification in last_by_replica.items()
    ):
        return True
    return any(
        _is_wanted(record, member, snapshot.at(key), last_by_replica.get(key), policy_of(key), now)
        for key, member in replicas.items()
    )


def is_verification_due(cluster: Cluster, member: Member, policy: Policy, now: datetime) -> bool:
    """Return whether primacy should start a verification of a replica without a request.

    The reasons are suspected data drift, an applier conflict such as a duplicate key, an unchecked restart (see
    `cluster/skips.py`), and the policy's schedule.
    """
    if cluster.record is None or member.instance is None or why_incomparable(cluster, member):
        return False
    if why_drift_returns(cluster.record, cluster.servers, member.instance):
        policy = replace(policy, verify_drift=False)
    last = get_recorded_verifications(cluster).get(member.record.endpoint)
    return _is_wanted(cluster.record, member.record, member.instance, last, policy, now)


def _is_wanted(
    record: ClusterRecord,
    member: MemberRecord,
    server: Instance | None,
    last: Verification | None,
    policy: Policy,
    now: datetime,
) -> bool:
    """Return whether the policy calls for a verification of a replica, given its `last` one.

    One is due by `verify_interval`. With `verify_drift`, it is also due for drift or a conflict that `last` has not
    covered, and for an unchecked restart of the replica or its primary. A partial or aborted `last` is ignored after an
    hour, and one that left out tables is ignored for drift after a day. Rows that are already known to differ are
    verified again only by the interval.
    """
    if last is not None and last.is_running:
        return False
    if last is not None and (last.tables or last.problem) and now - (last.end_time or now) >= _RETRY_DELAY:
        last = None
    if policy.verify_interval and (last is None or now - last.begin_time >= policy.verify_interval):
        return True
    if last is not None and _has_gaps(last) and now - (last.end_time or now) >= _DAY:
        last = None  # A table that was being altered can be compared now.
    has_new_drift = handling_of(member.drift).is_alarm and (last is None or last.drift != member.drift)
    primary = record.member(record.server_uuid)
    is_unchecked = has_unchecked_restart(member) or (
        primary is not None and has_unchecked_restart(primary) and not _is_against_present_primary(last, record)
    )
    is_in_doubt = has_new_drift or _has_new_conflict(server, last)
    is_in_doubt = is_in_doubt or (is_unchecked and (last is None or last.has_covered_all_tables))
    return is_in_doubt and policy.verify_drift and _DIFFERENT_ROWS not in member.drift


def _is_against_present_primary(verification: Verification | None, record: ClusterRecord) -> bool:
    """Return whether a verification has compared all tables with the primary since its promotion."""
    if verification is None or verification.end_time is None or not verification.has_covered_all_tables:
        return False
    is_recent = record.publish_time is None or verification.end_time >= record.publish_time
    return is_recent and verification.primary == record.endpoint


def _has_gaps(verification: Verification) -> bool:
    """Return whether a finished verification has left out a table that a later verification might compare."""
    is_incomplete = verification.state is VerificationState.INCOMPLETE
    return is_incomplete and not all(result.transient_rows for result in verification.results)


def _get_skip_trace(member: Member) -> str:
    """Return the trace that a verification accounts for: the evidence of a skip, or else an unchecked restart."""
    unchecked = member.record.skip_trace if has_unchecked_restart(member.record) else ""
    return get_skip_evidence(member.instance) or unchecked


def _has_new_conflict(server: Instance | None, last: Verification | None) -> bool:
    return get_skip_evidence(server) not in ("", last.conflict if last else "")


def why_incomparable(cluster: Cluster, member: Member) -> str:
    """Return why a member's rows cannot be compared with the primary's, as on a delayed replica; empty = they can."""
    if member.role is not Role.REPLICA:
        return f"it has the role `{member.role}`"
    path = _list_replication_chain(cluster, member)
    for server in path:
        subject = "it" if server is member.instance else f"its source {server.key}"
        if not server.responds:
            return f"{subject} does not respond"
        if len(server.sources) != 1 or not server.replicating:
            return f"{subject} has several sources" if server.sources[1:] else f"{subject} does not replicate"
        if server.configured_delay:
            return f"{subject} is a delayed replica"
    if not path or cluster.primary is None or cluster.primary.key not in path[-1].sources:
        return "it is not known to replicate from the primary"
    has_gtids = cluster.primary.instance is None or shares_gtids(path[0], cluster.primary.instance)
    return "" if has_gtids or len(path) == 1 else "without GTIDs, only a direct replica can be compared"


def shares_gtids(replica: Instance, primary: Instance) -> bool:
    """Return whether a replica's progress can be compared with its primary's by GTID: same flavor, and GTIDs on."""
    return replica.has_flavor_of(primary) and not primary.allows_anonymous


def _list_replication_chain(cluster: Cluster, member: Member) -> list[Instance]:
    """Return the replication chain from a replica up to, but without, the primary."""
    path, server = list[Instance](), member.instance
    while server is not None and server not in path and cluster.role_of(server.key) is not Role.PRIMARY:
        path.append(server)
        server = cluster.snapshot.at(server.sources[0]) if server.sources else None
    return path


# The steps.


def revalidate_verifications(cluster: Cluster, verifications: Verifications) -> dict[InstanceKey, Verification]:
    """Return `verifications`, adjusted to changes in the cluster.

    A verification starts again or is dropped if a promotion, a restart, new data drift or a rebuild has invalidated it.
    """
    assert cluster.record is not None
    primary, valid = cluster.record.endpoint, {}
    promoted = verifications.get(primary)
    for member in cluster.others:
        record, verification = member.record, verifications.get(member.record.endpoint)
        # If the verified replica and its primary have changed places, the verification continues.
        if promoted and promoted.is_running and promoted.primary == record.endpoint and record.role is Role.REPLICA:
            verification = replace(promoted, replica=record.endpoint, process=record.process)
        if verification is None or _is_result_obsolete(record, verification):
            continue
        if (
            verification.is_running
            and verification.primary != primary
            and promoted is not None
            and _can_continue_after_promotion(verification, promoted)
        ):
            verification = replace(verification, primary=primary)
        if verification.is_running and (verification.primary != primary or _may_have_changed(member, verification)):
            verification = begin_verification(
                cluster, member, verification.begin_time, verification.owner, verification.tables
            )
        valid[record.endpoint] = verification
    return valid


def _is_result_obsolete(record: MemberRecord, verification: Verification) -> bool:
    """Return whether the replica had data drift when its verification ended, and has none now, as after a rebuild."""
    return not verification.is_running and bool(verification.drift) and not record.drift


def _can_continue_after_promotion(verification: Verification, promoted: Verification) -> bool:
    """Return whether a verification against the old primary can continue against the new primary.

    `promoted` is the new primary's own verification against the old primary. It must have reached the same row without
    a difference.
    """
    is_as_far = (promoted.primary, promoted.tables, promoted.cursor) == (
        verification.primary,
        verification.tables,
        verification.cursor,
    )
    return is_as_far and not promoted.differs and set(promoted.results) <= set(verification.results)


def _may_have_changed(member: Member, verification: Verification) -> bool:
    """Return whether a replica has had a conflict, restart, rebuild or other drift since a verification began."""
    record = member.record
    has_conflict = record.stop_cause is StopCause.CONFLICT or _has_new_conflict(member.instance, verification)
    is_other_copy = record.role is Role.COPYING or record.process not in (0, verification.process)
    # The process of a writable replica is not recorded, so only this shows its restart.
    is_unchecked = has_unchecked_restart(record) and _get_skip_trace(member) != verification.conflict
    return has_conflict or is_other_copy or is_unchecked or record.drift != verification.drift


def select_tables(
    verification: Verification, row_counts: Mapping[Table, int], policy: Policy, now: datetime
) -> tuple[Verification, list[Table]]:
    """Return a verification that is ready to start or continue, and the sorted tables to compare.

    `row_counts` has the estimated number of rows in each table of the primary.
    """
    selected = [table for table in row_counts if not verification.tables or matches_table(*table, verification.tables)]
    tables = sorted(table for table in selected if not matches_table(*table, policy.verify_ignore_tables))
    if verification.cursor is not None:
        return verification, tables
    estimate = sum(row_counts[table] for table in tables)
    verification = replace(verification, estimated_row_count=estimate, ignored_table_count=len(selected) - len(tables))
    if selected and not tables:
        return end_verification(verification, now, "no table is left to compare"), tables
    for pattern in verification.tables:
        if not any(matches_table(*table, [pattern]) for table in tables):
            return end_verification(verification, now, f"no table matches {pattern}"), tables
    return _move_to_table(verification, next(iter(tables), None), now), tables


def skip_filtered_table(cluster: Cluster, member: Member, table: Table) -> Chunk | None:
    """Return the result "not compared" if a replication filter keeps `table` from a replica; None = no filter does."""
    for server in _list_replication_chain(cluster, member):
        if any(filters is not None and filters.exclude(*table) for filters in server.filters):
            return Chunk(result=TableResult(str(table), False, f"a replication filter of {server.key} excludes it"))
    return None


def record_chunk(verification: Verification, chunk: Chunk, next_table: Table | None, now: datetime) -> Verification:
    """Return the progress of a verification after one more chunk of rows.

    `next_table` is the table after the current one; None = there is none.
    """
    assert verification.cursor is not None
    name = str(Table(verification.cursor.database, verification.cursor.table))
    others = tuple(result for result in verification.results if result.table != name)
    result = _merge_results(
        next((result for result in verification.results if result.table == name), None), chunk.result
    )
    verification = replace(
        verification,
        row_count=verification.row_count + chunk.row_count,
        results=(*others, _limit_keys(result)) if result else others,
    )
    # Continue in this table unless it has ended, or its list of differing keys is full.
    if chunk.rest is not None and (result is None or lists_all_keys(result)):
        return replace(verification, cursor=chunk.rest)
    if result is None:
        return _move_to_table(
            replace(verification, equal_table_count=verification.equal_table_count + 1), next_table, now
        )
    # The record must stay small. Differing and uncompared tables each have a limit on their results, and a lower limit
    # on results with keys. The counts include all tables.
    alike_count = sum(other.differs is result.differs for other in others)
    stored_result = _limit_keys(result) if alike_count < _MAX_RESULTS_WITH_KEYS else replace(result, keys=())
    verification = replace(
        verification,
        results=(*others, stored_result) if alike_count < _MAX_RESULTS else others,
        different_table_count=verification.different_table_count + result.differs,
        uncompared_table_count=verification.uncompared_table_count + (not result.differs),
    )
    return _move_to_table(verification, next_table, now)


def lists_all_keys(result: TableResult) -> bool:
    """Return whether a table's list of keys of differing rows is below its size limit, at which comparing stops."""
    return len(result.keys) < MAX_KEYS and sum(map(len, result.keys)) < _MAX_KEY_CHARACTERS


def _limit_keys(result: TableResult) -> TableResult:
    """Return a table's comparison result with its list of differing rows' keys cut to the size limit.

    No key is truncated, because repairing a row needs the whole key.
    """
    # Keep the key that reaches the limit, so that `lists_all_keys` stays False for the result.
    while not lists_all_keys(shorter := replace(result, keys=result.keys[:-1])):
        result = shorter
    return result


def _merge_results(earlier: TableResult | None, later: TableResult | None) -> TableResult | None:
    """Return one result for two chunks of a table. A difference outranks the result "not compared"."""
    if earlier is None or later is None:
        return earlier or later
    if earlier.differs is not later.differs:
        return earlier if earlier.differs else later
    return replace(earlier, keys=(*earlier.keys, *later.keys)[:MAX_KEYS])


def _move_to_table(verification: Verification, table: Table | None, now: datetime) -> Verification:
    """Return a verification with its cursor at the start of `table`; if `table` is None, return it as finished."""
    return end_verification(verification, now) if table is None else replace(verification, cursor=TableCursor(*table))


# The end.


def end_verification(verification: Verification, now: datetime, problem: str = "") -> Verification:
    """Return a verification as finished: equal, different or incomplete.

    `problem` is why it ends before the last table; empty = it does not.
    """
    state = VerificationState.INCOMPLETE if problem or verification.results else VerificationState.EQUAL
    state = VerificationState.DIFFERENT if verification.differs else state
    tables = _find_unresolved_tables(verification, is_complete=not problem)
    verification = replace(verification, drift_located=tables is not None, drift_tables=tables or ())
    return replace(verification, state=state, end_time=now, problem=problem, cursor=None)


def _find_unresolved_tables(verification: Verification, *, is_complete: bool) -> tuple[str, ...] | None:
    """Return the tables that may still differ after a verification; None if any table may differ.

    `is_complete` is whether the comparison has run to its end. MEMORY tables do not count: they can never be compared,
    and no durability covers their rows.
    """
    # Some results were dropped at the size limit, so their tables are unknown.
    if len(verification.results) < verification.different_table_count + verification.uncompared_table_count:
        return None
    listed = {result.table for result in verification.results if not result.transient_rows}
    if not verification.drift_located:
        return tuple(sorted(listed)) if is_complete and not verification.tables else None
    # The suspected tables were known. Each stays suspected unless this verification has found it equal.
    tables = {result.table for result in verification.results if result.differs}
    for name in verification.drift_tables:
        database, _, table = name.partition(".")
        if name in listed or not (is_complete and matches_table(database, table, verification.tables or ["*"])):
            tables.add(name)
    return tuple(sorted(tables)) if len(tables) <= 2 * _MAX_RESULTS else None


def _ends_drift(verification: Verification) -> bool:
    is_complete = not (verification.is_running or verification.problem)
    return is_complete and verification.drift_located and not verification.drift_tables


def build_record_update(cluster: Cluster, verifications: Verifications) -> RecordUpdate:
    """Return the record update that stores `verifications`.

    A replica with different rows is marked as having data drift. The mark is cleared if all suspected tables are equal,
    unless a cause of drift persists. A comparison of all tables ends an unchecked restart of the replica. That of the
    primary ends when every other member has been compared with it.
    """
    assert cluster.record is not None
    stored, verifications = get_recorded_verifications(cluster), dict(verifications)
    notes: dict[str, MemberRecord] = {}
    # Sources come before their replicas, because a replica's drift is cleared only if its source passes on none.
    for member in sorted(cluster.others, key=lambda member: len(_list_replication_chain(cluster, member))):
        record, verification = member.record, verifications.get(member.record.endpoint)
        if verification is None or verification == stored.get(verification.replica):
            continue
        if verification.differs:
            record = record.with_drift(_DIFFERENT_ROWS)
            verifications[verification.replica] = replace(verification, drift=record.drift)
        elif _ends_drift(verification) and member.instance is not None:
            members = tuple(notes.get(other.server_uuid, other) for other in cluster.record.members)
            if not why_drift_returns(replace(cluster.record, members=members), cluster.servers, member.instance):
                record = record.with_data_of_primary()
            verifications[verification.replica] = replace(verification, drift=())
        if verification.has_covered_all_tables:
            record = without_unchecked_restart(record)
        if record != member.record:
            notes[record.server_uuid] = record
    if cluster.primary is not None and has_unchecked_restart(cluster.primary.record):
        latest = (verifications.get(member.record.endpoint) for member in cluster.others)
        if all(_is_against_present_primary(verification, cluster.record) for verification in latest):
            notes[cluster.record.server_uuid] = without_unchecked_restart(cluster.primary.record)
    work = replace(
        cluster.record.planned_work, verifications=tuple(verifications[key] for key in sorted(verifications))
    )
    return RecordUpdate(notes=tuple(notes.values()), planned_work=work)
