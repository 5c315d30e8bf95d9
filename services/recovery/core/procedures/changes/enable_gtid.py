"""Plans how a whole cluster changes to GTIDs while applications write. See `docs/how-to/planned-work.md`. Pure.

On MySQL it is the procedure "Enabling GTID Transactions Online" of the manual, in which every member completes a stage
before any begins the next. MariaDB always logs GTIDs, so only its channels change.

The cluster works between any two steps, so no step is undone. A plan contains only the steps that the members still
need, so a repeated request continues where the last one stopped.
"""

from collections.abc import Iterator, Mapping, Sequence
from copy import replace
from datetime import timedelta

from services.recovery.core.model.change import ChangePlan, ChangeRefusal, Refused
from services.recovery.core.model.operations import (
    ChangeSource,
    ObserveWorkload,
    PositionOf,
    SetGtidConsistency,
    SetGtidMode,
    WaitForAnonymous,
    WaitForPosition,
    WaitForTransactions,
)
from services.recovery.core.model.step import Step
from services.recovery.core.model.steps.change import change_step
from services.recovery.core.procedures.changes.context import ChangeContext, GtidReadiness
from services.recovery.core.procedures.changes.repoint import (
    change_source_step,
    check_channel_settings,
    check_gtid_sets,
)
from services.shared.replication.upstreams import described
from services.shared.topology.channel import ReplicationChannel
from services.shared.topology.gtid import GTID_MODES, MariadbGtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

Readiness = Mapping[InstanceKey, GtidReadiness]


def plan_enable_cluster_gtid(context: ChangeContext) -> ChangePlan:
    """Plan to give every member GTIDs, and every channel between members GTID positioning."""
    primary, members = context.instance, _list_members(context)
    channels_by_position = [
        (replica, channel)
        for replica in members
        for channel in _list_channels_between_members(replica, members)
        if not channel.gtid_positioning
    ]
    has_gtid_mode = primary.traits.has_gtid_mode
    changes_modes = has_gtid_mode and any(member.gtid_mode != "ON" for member in members)
    if not (changes_modes or channels_by_position):
        raise Refused(ChangeRefusal.NOTHING_TO_DO, f"the cluster of {primary.key} already uses GTIDs")
    for member in members:
        _check_replicates(context, member, members, must_catch_up=changes_modes)
        if changes_modes:
            _check_neighbours(context, member, members)
    for replica, channel in channels_by_position:
        _check_positioning(context, replica, channel)

    readiness = _require_readiness(context, members) if has_gtid_mode else {}
    steps = list(_observe_workload_steps(context, members, readiness))
    if context.request.check_only:
        if not steps:
            raise Refused(ChangeRefusal.NOTHING_TO_DO, "no member accepts statements that are unsafe with GTIDs")
        return context.plan(steps)
    if changes_modes:
        steps += _end_anonymous_transactions_steps(context, members, readiness)
    # Also persist the mode where it is already ON, because an operator may have set it only until the next restart.
    members_to_switch = (
        member for member in members if has_gtid_mode and (member.gtid_mode != "ON" or readiness[member.key].persists)
    )
    steps += (
        change_step(member, "require GTIDs", SetGtidConsistency("ON"), SetGtidMode("ON"))
        for member in members_to_switch
    )
    steps += (
        step
        for replica, channel in channels_by_position
        for step in _switch_positioning_steps(context, replica, channel)
    )
    return context.plan(steps, notes=_list_notes(members, readiness) if changes_modes else ())


def _list_members(context: ChangeContext) -> list[Instance]:
    """Return all members, the primary first and each source before its replicas."""
    primary = context.instance
    members = []
    for member_as_known in context.snapshot.members(primary.cluster_id):
        try:
            members.append(context.get_responding(member_as_known.key))
        except Refused as refused:
            remedy = "every member must take part: start it, or forget it if it is permanently gone"
            raise Refused(refused.refusal, f"{refused.reason}; {remedy}") from None
        if not member_as_known.has_flavor_of(primary):
            raise Refused(
                ChangeRefusal.NO_GTID, f"GTIDs of {member_as_known.key} and {primary.key} are of different flavors"
            )
    return sorted(
        members, key=lambda member: (member.key != primary.key, len(context.list_sources_above(member.key)), member.key)
    )


def _list_channels_between_members(replica: Instance, members: Sequence[Instance]) -> list[ReplicationChannel]:
    keys = {member.key for member in members}
    return [channel for channel in replica.channels_in_use if channel.source in keys]


# Refusals.


def _check_replicates(
    context: ChangeContext, member: Instance, members: Sequence[Instance], *, must_catch_up: bool
) -> None:
    """Check that a member will apply every transaction without a GTID. A missed one could never be detected.

    Args:
        must_catch_up: `gtid_mode` changes, so every channel is checked. Otherwise only the channels that still use file
            and offset are checked.
    """
    channels = _list_channels_between_members(member, members)
    if must_catch_up and not channels and member.key != context.request.instance:
        raise Refused(
            ChangeRefusal.NOT_A_REPLICA,
            f"{member.key} replicates from no member, and would miss transactions without a GTID unnoticed:"
            f" attach it first, or forget it",
        )
    for channel in channels:
        if channel.gtid_positioning and not must_catch_up:
            continue
        if not channel.replicating:
            raise Refused(
                ChangeRefusal.NOT_A_REPLICA,
                f"{member.key} does not replicate from {channel.source}, and must catch up with it",
            )
        if channel.sql_delay >= context.request.timeout:
            raise Refused(
                ChangeRefusal.DELAYED,
                f"{member.key} applies changes only after {channel.sql_delay.total_seconds():g} s, and must catch up"
                " with its source: repeat with a longer --step-timeout",
            )


def _check_neighbours(context: ChangeContext, member: Instance, members: Sequence[Instance]) -> None:
    """Check that the mode of a MySQL member stops no replication from or to a server outside the cluster."""
    member_channels = _list_channels_between_members(member, members)
    for channel in (*member.upstreams, *member.channels_in_use):
        if channel not in member_channels and not channel.gtid_positioning:
            raise Refused(
                ChangeRefusal.NO_GTID,
                f"{member.key} has {described(channel)}, which would stop at its first transaction without a GTID:"
                " switch that channel to GTIDs first, or end it",
            )
    server_ids = {other.server_id for other in members}
    for report in () if context.request.ignore_other_replicas else member.replica_reports:
        if not report.idle and report.server_id not in server_ids:
            raise Refused(
                ChangeRefusal.UNKNOWN_REPLICA,
                f"{report.key} replicates from {member.key} and is not a member; with gtid_mode = OFF it would stop at"
                f" the first GTID: discover it, or prepare it and add --ignore-other-replicas",
            )


def _check_positioning(context: ChangeContext, replica: Instance, channel: ReplicationChannel) -> None:
    """Check that the GTIDs of a replica describe its place in the log of its source."""
    check_channel_settings(replica, channel)
    check_gtid_sets(context.snapshot, replica, context.get_responding(channel.source), channel.source)
    replica_gtids, gtid_state = replica.executed_gtids, replica.mariadb_gtid_state
    if not isinstance(replica_gtids, MariadbGtidSet) or gtid_state is None:
        return
    if len(replica.channels) > 1 or replica.upstreams:
        raise Refused(
            ChangeRefusal.CHANNEL_NOT_NAMED,
            f"{replica.key} has several channels, which share one GTID position: if each source has a gtid_domain_id"
            f" of its own, switch each channel to GTID separately",
        )
    if own_gtids := replica_gtids - replica.gtids_in(gtid_state.replica_position):
        raise Refused(
            ChangeRefusal.POSITION_UNKNOWN,
            f"gtid_slave_pos of {replica.key} lacks {own_gtids}, which it has written itself, so it would fetch"
            f" transactions again: repeat after the next write on {context.request.instance}",
        )


def _require_readiness(context: ChangeContext, members: Sequence[Instance]) -> Readiness:
    readiness = {}
    for member in members:
        member_readiness = context.gtid_readiness.get(member.key)
        if member_readiness is None or member.gtid_mode not in GTID_MODES:
            raise Refused(ChangeRefusal.UNREACHABLE, f"the GTID settings of {member.key} could not be read")
        if member_readiness.consistency != "ON" and member_readiness.violations:
            raise Refused(ChangeRefusal.UNSAFE_WORKLOAD, f"{member.key}: {member_readiness.why_unsafe}")
        readiness[member.key] = member_readiness
    return readiness


# Steps.


def _observe_workload_steps(
    context: ChangeContext, members: Sequence[Instance], readiness: Readiness
) -> Iterator[Step]:
    """Yield the steps that look for statements which `enforce_gtid_consistency` would reject."""
    lenient_members = [
        member for member in members if member.key in readiness and readiness[member.key].consistency != "ON"
    ]
    for member in lenient_members:
        if readiness[member.key].consistency != "WARN":
            yield change_step(member, "warn of statements that are unsafe with GTIDs", SetGtidConsistency("WARN"))
    period = context.request.observation_period
    for member in lenient_members if period else ():
        # All members count meanwhile, so one wait serves them all.
        wait = ObserveWorkload(timeout=period if member is lenient_members[0] else timedelta())
        purpose = f"watch its statements for {period.total_seconds():g} s" if wait.timeout else "check its statements"
        yield change_step(member, purpose, wait)


def _end_anonymous_transactions_steps(
    context: ChangeContext, members: Sequence[Instance], readiness: Readiness
) -> Iterator[Step]:
    """Yield the steps after which every new transaction gets a GTID, and all others are applied everywhere."""
    for member in members:
        if readiness[member.key].consistency != "ON":
            yield change_step(member, "reject statements that are unsafe with GTIDs", SetGtidConsistency("ON"))
    for mode, purpose in (("OFF_PERMISSIVE", "accept transactions with a GTID"), ("ON_PERMISSIVE", "assign GTIDs")):
        for member in members:
            if GTID_MODES.index(member.gtid_mode) < GTID_MODES.index(mode):
                yield change_step(member, purpose, SetGtidMode(mode))
    # Co-primaries log the transactions of each other, so both are waited for twice.
    timeout, source_keys = context.request.timeout, context.list_sources_above(context.request.instance)
    ring = [member for member in members if member.key in source_keys]
    for member in (*([members[0], *ring] if ring else ()), *members):
        catch_up_waits = (
            _wait_for_end_of_log(channel, timeout) for channel in _list_channels_between_members(member, members)
        )
        yield change_step(
            member, "finish the transactions without a GTID", *catch_up_waits, WaitForAnonymous(timeout=timeout)
        )


def _switch_positioning_steps(context: ChangeContext, replica: Instance, channel: ReplicationChannel) -> Iterator[Step]:
    """Yield the steps that switch a channel to GTID positioning.

    A MySQL source starts at the beginning of the file with the first missing GTID, and fails at a transaction without a
    GTID. So the replica must be past the last file with such a transaction. On both flavors, the replica must also have
    all of the source's GTIDs, or it would apply their transactions again.
    """
    timeout = context.request.timeout
    await_gtids = WaitForTransactions(channel.source, channel=channel.name, timeout=timeout)
    yield change_step(replica, f"catch up with {channel.source}", _wait_for_end_of_log(channel, timeout), await_gtids)
    change = ChangeSource.of(channel, channel.source)
    kept_stopped = context.cluster.get_threads_stopped_by_hand(replica, channel)
    yield replace(
        change_source_step(replica, channel, change, "switch to GTID auto-positioning", kept_stopped), undo=()
    )


def _wait_for_end_of_log(channel: ReplicationChannel, timeout: timedelta) -> WaitForPosition:
    return WaitForPosition(PositionOf(channel.source, own_log=True), channel=channel.name, timeout=timeout)


def _list_notes(members: Sequence[Instance], readiness: Readiness) -> Iterator[str]:
    if members_without_persist := [member for member in members if not readiness[member.key].persists]:
        yield (
            f"a restart would switch GTIDs off on {_join_keys(members_without_persist)}: add `gtid_mode = ON` and"
            " `enforce_gtid_consistency = ON` under [mysqld] in the option file"
        )
    yield "a server that is restored from an earlier backup cannot catch up by GTID: take a new backup afterwards"


def _join_keys(members: Sequence[Instance]) -> str:
    return ", ".join(str(member.key) for member in members)
