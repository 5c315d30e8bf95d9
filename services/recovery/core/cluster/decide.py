"""The decision: when primacy does anything to a cluster. Pure.

`decide` compares the record of a cluster with the readings of its servers, by the table in `docs/concepts/roles.md`.
The functions below are its rows, in order. They return notes for the record and call for procedures; a procedure starts
if every gate is open and its dry run succeeds. The first one that can start wins, and each other one becomes a `Wait`.

While a procedure is open, it alone changes roles. Only fences run beside it.
"""

from __future__ import annotations

from collections.abc import Iterator
from dataclasses import dataclass, replace
from functools import partial

from services.recovery.core.cluster import remedies
from services.recovery.core.cluster.decision import Action, Decision, Row, Wait
from services.recovery.core.cluster.directory import importing_writer, sole_writer
from services.recovery.core.cluster.gates import blocked_by, first_blocker, gates_of
from services.recovery.core.cluster.member import Member
from services.recovery.core.cluster.members import DecisionInput, Members
from services.recovery.core.cluster.situation import instance_of
from services.recovery.core.cluster.standbys import standby_calls
from services.recovery.core.cluster.upstreams import upstream_calls, upstreams_to_record
from services.recovery.core.model.finding import BlockedFinding, BlockerKind
from services.recovery.core.model.plan import Plan, PlanRefusal
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.rebuild import rebuild_order
from services.recovery.core.safety.durability import awaited_servers
from services.recovery.core.servers.positions import has_own_transactions
from services.recovery.core.servers.replicate_from import why_out_of_order
from services.shared.registry.policy import Mode
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import REPLACED, Role


def decide(state: DecisionInput) -> Decision:
    """Return what to record and to do in a cluster now, and what is waited for."""
    members = Members(state)
    if (writer := _new_primary(members)) is not None:
        return Decision(rows=members.rows, publish=writer)
    if members.primary is not None:
        _note_members(members, members.primary)
    calls = list(_calls(members))
    members.end_back_offs(call.finding for call in calls if isinstance(call, Action))
    return _choose(members, calls)


# Row 1: the directory follows the servers only where primacy does not decide.


def _new_primary(members: Members) -> Instance | None:
    """Return the writer to publish in a new cluster, a group, or a cluster that primacy only watches."""
    state, primary = members.state, members.primary
    if state.open is not None or (primary is not None and primary.leads):
        return None
    writer = sole_writer(state.cluster.snapshot, state.cluster.cluster_id)
    if writer is None and primary is None:
        writer = importing_writer(state.cluster.snapshot, state.cluster.cluster_id)
    if writer is None or state.other_record(writer.server_uuid) is not None:
        return None
    if primary is None or (primary.instance is None and writer.server_uuid == primary.record.server_uuid):
        return writer
    server = members.by_uuid(writer.server_uuid)
    if server is None or server.reading is None or primary.is_outdated:
        return None
    is_watched = (
        state.cluster.policy.mode is not Mode.ACT
        and server.role not in REPLACED
        and members.is_deserted(primary, server)
    )
    if is_watched or server.is_in_group_of(primary):
        members.rows.add(Row.HANDS_OFF)
        return writer
    if server.role is Role.CLAIMED and primary.follows(server) and not (primary.surplus(server) or state.is_paused):
        members.rows.add(Row.ADOPT)  # An operator has done everything that a procedure would do.
        return writer
    return None


# Rows 2, 3, 12 and 15: notes.


def _note_members(members: Members, primary: Member) -> None:
    assert members.record is not None
    members.admit()
    for server in members.responding():
        _note_role(members, server, primary)
    for server in members.responding():
        if server.role is Role.REPLICA and members.role_of_source(server) in REPLACED:
            members.note(Row.STRANDED, server, role=Role.LEFT)
    for server in members.with_role(Role.DEPOSED, Role.FENCED, Role.LEFT, Role.REPLICA):
        if server.reading is None or primary.reading is None or (server.role is Role.REPLICA and server.replicates):
            continue
        if why_out_of_order(server.reading, primary.reading, members.cluster.snapshot, members.record.inherited):
            members.note(Row.REJOIN, server, role=Role.DIVERGED)
    for server in members.with_role(Role.CLAIMED):
        if server.is_silent and _outlasts_claim(primary, server):
            members.note(Row.CLAIM_ENDED, server, role=Role.DEPOSED)

    is_confirmed = primary.reading is not None and primary.reading.writable and not members.with_role(Role.CLAIMED)
    is_reset = primary.reading is not None and primary.reading.rewind is not None and members.lacks_position(primary)
    is_confirmed = is_confirmed and not (members.has_restored_channel(primary) or primary.is_partly_fenced)
    if is_confirmed and (is_reset or not primary.is_recorded_process) and members.has_kept_everything(primary):
        members.note(Row.RESTARTED, primary, process=primary.process, position=primary.position)


def _note_role(members: Members, server: Member, primary: Member) -> None:
    """Note what the reading of a member other than the primary shows."""
    reading = server.reading
    assert reading is not None
    follows = server.replicates and members.role_of_source(server) in (Role.PRIMARY, Role.REPLICA)
    match server.role:
        case _ if reading.group is not None or members.is_partner(server):  # It may be writable by design.
            members.note(Row.REJOIN, server, role=Role.REPLICA, process=0)
        case Role.REPLICA | Role.LEFT if server.is_promoted_by_hand:
            if _has_replaced(members, server, primary):
                members.note(Row.PROMOTED_BY_HAND, server, role=Role.CLAIMED)
            elif primary.takes_writes and not (
                primary.has_restarted or members.has_restarted_as_former_primary(server)
            ):
                members.note(Row.TWO_WRITERS, server, process=0)
        case Role.REPLICA | Role.LEFT if _was_promoted_unseen(members, server, primary):
            members.note(Row.PROMOTED_BY_HAND, server, role=Role.CLAIMED)
        case Role.REPLICA | Role.LEFT if not server.has_started_writable:
            process = server.process if reading.read_only else 0
            members.note(Row.REJOIN, server, role=Role.REPLICA if follows else server.role, process=process)
            if server.role is Role.LEFT and server.record.failures and server.cannot_apply(primary):
                members.note(Row.REJOIN, server, role=Role.DIVERGED)
        case Role.CLAIMED if follows or not (reading.takes_writes or _keeps_claim(server, primary)):
            members.note(Row.CLAIM_ENDED, server, role=Role.LEFT if reading.channels else Role.DEPOSED)
        case Role.FENCED | Role.DIVERGED | Role.COPYING if follows and not reading.takes_writes:
            members.note(Row.REJOIN, server, role=Role.REPLICA, process=server.process)
        case Role.FENCED if server.record.failures and server.cannot_apply(primary):
            members.note(Row.REJOIN, server, role=Role.DIVERGED)
        case Role.DEPOSED if follows and not reading.takes_writes and members.cluster.policy.mode is not Mode.ACT:
            members.note(Row.HANDS_OFF, server, role=Role.REPLICA, process=server.process)


def _has_replaced(members: Members, promoted: Member, primary: Member) -> bool:
    """Return whether a member was promoted by hand in place of the primary, and not beside it.

    Row 9 clears the process of a member that writes beside the primary. That may be a branch from long ago, and a
    process that is not recorded may have started without its data, so such a member must be known to lack nothing.
    """
    is_after_power_cut = primary.has_restarted or members.has_just_started(promoted)
    if is_after_power_cut and members.has_restarted_as_former_primary(promoted):
        return False  # A power cut can undo the last promotion on both servers, and either may return first.
    if members.takes_no_writes(primary):
        lacking = primary.surplus(promoted)
        return promoted.is_recorded_process or (lacking is not None and not lacking)
    if not (primary.has_restarted and promoted.is_recorded_process):
        return False
    # No node has read the member during the outage: that has only just ended, or the primary has no replica left.
    is_abandoned = members.are_read_since_restart(primary) and not members.receives_from(primary)
    return is_abandoned or members.has_just_started(primary)


def _was_promoted_unseen(members: Members, server: Member, primary: Member) -> bool:
    """Return whether a replica has taken writes during an outage, and has restarted before any node could read that."""
    if server.reading is None or primary.instance is None or not _keeps_claim(server, primary):
        return False
    if members.has_restarted_as_former_primary(server):  # Its transactions may be from its own time as the primary.
        return False
    return members.takes_no_writes(primary) and has_own_transactions(server.reading, primary.instance)


def _keeps_claim(claimed: Member, primary: Member) -> bool:
    """Return whether a claimed member is read-only after a restart, and may have more than the failed primary."""
    if claimed.reading is None or claimed.reading.channels or not (claimed.has_restarted and claimed.is_read_only):
        return False
    if primary.reading is None:  # Its last reading lacks its last transactions, so a surplus would prove nothing.
        return primary.instance is not None and has_own_transactions(claimed.reading, primary.instance)
    surplus = claimed.surplus(primary)
    return primary.has_restarted and (surplus is None or bool(surplus))


def _outlasts_claim(primary: Member, claimed: Member) -> bool:
    """Return whether the primary has kept its role although a claimed member has fallen silent."""
    if primary.takes_writes and not primary.has_restarted:
        return True
    return primary.has_restarted and claimed.has_ended and not claimed.was_writable


# Rows 4 to 18: procedures.


def _calls(members: Members) -> Iterator[Action | Wait]:
    """Yield what the rows call for, the most urgent first."""
    primary = members.primary
    if primary is None:
        yield from _findings(members)
        return
    yield from _fences(members, primary)
    yield from _two_writers(members, primary)
    yield from _without_replica(members, primary)
    if claimed := members.with_role(Role.CLAIMED):
        yield from _claims(members, primary, claimed)
    elif primary.other_server is not None:
        yield _replace(members, Row.FAILED, primary.other_server, "another server has the address of the primary")
    elif primary.reading is not None and (lost := members.lost_in_restart(primary)):
        yield _replace(members, Row.LOST_DATA, primary.reading, f"it has lost transactions in a restart: {lost}")
    else:
        yield from _restart(members, primary)
        yield from _findings(members)
        if members.is_demoted_without_successor(primary):
            yield members.wait(Row.READ_ONLY, primary.key, *remedies.of_demotion(primary))
    if primary.leads and not claimed:
        yield from upstream_calls(members, primary)
        yield from _returns(members, primary)
        if members.state.is_drifting:
            yield members.action(Row.DRIFT, RecoveryKind.RECONCILE, primary.key, "its durability differs from policy")
        yield from standby_calls(members, primary)


def _fences(members: Members, primary: Member) -> Iterator[Action]:
    """Rows 4 to 6: no member but the primary takes writes, unless an operator has promoted it."""
    compared_with = primary.key if primary.reading is not None else None
    for server in members.responding():
        if not server.takes_writes:
            continue
        # While the primary is silent, an operator may start a former one and make it the only writer.
        may_be_intended = primary.reading is None and not members.has_just_started(server)
        if server.role in REPLACED:
            row = Row.DEPOSED if server.role is Role.DEPOSED else Row.FENCE_LIFTED
            reason = f"it takes writes, but has the role `{server.role.value}`"
        elif server.has_started_writable or (members.has_restarted_as_former_primary(server) and not may_be_intended):
            row, reason = Row.STARTED_WRITABLE, "it is a replica, and has started writable"
        elif server.is_read_only and members.was_primary(server):
            row, reason = Row.FENCE_LIFTED, "privileged clients still write to this former primary"
        else:
            continue
        yield members.action(row, RecoveryKind.FORMER_PRIMARY, server.key, reason, compared_with)


def _two_writers(members: Members, primary: Member) -> Iterator[Wait]:
    """Row 9: only an operator can choose between two writers."""
    for server in members.responding() if primary.takes_writes else ():
        is_rival = server.role is Role.CLAIMED and not primary.has_restarted
        if is_rival or (server.role in (Role.REPLICA, Role.LEFT) and server.is_promoted_by_hand):
            yield members.wait(Row.TWO_WRITERS, server.key, *remedies.of_two_writers(members, primary, server))


def _without_replica(members: Members, primary: Member) -> Iterator[Wait]:
    """Rows 10 and 11: only an operator can replace the primary with a member that was not its replica."""
    if members.state.open is not None or members.with_role(Role.CLAIMED) or primary.takes_writes:
        return
    is_lost = members.lost_in_restart(primary) if primary.reading is not None else members.takes_no_writes(primary)
    if is_lost and (candidates := members.manual_candidates(primary)):
        yield members.wait(Row.FAILED, primary.key, *remedies.of_missing_replica(primary, candidates))


def _claims(members: Members, primary: Member, claimed: list[Member]) -> Iterator[Action | Wait]:
    """Rows 7 to 9: a member was promoted, but is not published."""
    successor, *others = claimed
    restarted = primary.other_server or (primary.reading if primary.has_restarted else None)
    if restarted is not None and restarted.takes_writes:
        reason = f"it has started writable after {successor.key} was promoted"
        compared_with = successor.key if successor.reading is not None else None
        yield members.action(
            Row.RESTARTED_BESIDE_CLAIM, RecoveryKind.FORMER_PRIMARY, primary.key, reason, compared_with
        )
    elif others or successor.is_silent:
        yield members.wait(Row.TWO_WRITERS, primary.key, *remedies.of_doubtful_claims(primary, claimed))
    elif _keeps_claim(successor, primary):
        yield members.wait(Row.TWO_WRITERS, primary.key, *remedies.of_restarted_claim(primary, successor))
    elif successor.reading is not None and members.takes_no_writes(primary):
        reason = f"the primary takes no writes, and {successor.key} was promoted by hand"
        adoption = members.action(Row.ADOPT, RecoveryKind.DEAD_PRIMARY, primary.key, reason, successor.key)
        if (failure := members.failure_of(primary)) is not None:
            yield replace(adoption, finding=failure, is_reported=True)
        elif primary.instance is None or primary.reading is not None or members.is_deserted(primary, successor):
            yield adoption
        else:  # Its replicas are witnesses, so analysis and the other nodes must confirm the failure.
            yield members.wait(Row.TWO_WRITERS, primary.key, *remedies.of_unconfirmed_failure(primary, successor))


def _replace(members: Members, row: Row, server: Instance, reason: str) -> Action:
    """Rows 10 and 11: the server at the primary's address lacks its data. The fence never waits for the failover."""
    kind = RecoveryKind.FORMER_PRIMARY if server.takes_writes else RecoveryKind.DEAD_PRIMARY
    return members.action(row, kind, server.key, reason)


def _restart(members: Members, primary: Member) -> Iterator[Action | Wait]:
    """Rows 11 and 12: a restart never changes a role, but a silent replica may have what the primary has lost."""
    replicas = members.unreachable_replicas(primary)
    if replicas and primary.takes_writes:
        yield members.action(Row.LOST_DATA, RecoveryKind.FORMER_PRIMARY, primary.key, "it has lost transactions")
    elif replicas:
        yield members.wait(Row.LOST_DATA, primary.key, *remedies.of_unreachable_replicas(primary, replicas))
    elif primary.has_restarted and (primary.is_read_only or primary.is_partly_fenced):
        yield members.action(Row.RESTARTED, RecoveryKind.RESTARTED_PRIMARY, primary.key, "it has restarted read-only")
    elif members.has_restored_channel(primary):
        reason = "it has restarted with the channel from its predecessor"
        yield members.action(Row.RESTARTED, RecoveryKind.RESTARTED_PRIMARY, primary.key, reason)


def _findings(members: Members) -> Iterator[Action]:
    """Rows 10, 13 and 14: what analysis has found."""
    for finding in members.state.findings:
        kind = finding.recovery
        row = Row.READ_ONLY if kind is RecoveryKind.READ_ONLY_PRIMARY else Row.FAILED
        yield Action(Row.DEAD_SOURCE if kind is not None and kind.about_replica else row, finding, is_reported=True)


def _returns(members: Members, primary: Member) -> Iterator[Action | Wait]:
    """Rows 4, 16 and 17: members return below a writable primary. A copy takes longest, so it comes last."""
    rebuilds: dict[InstanceKey, Action | Wait] = {}
    for server in members.responding():
        is_intact = server.role is Role.LEFT and not server.is_promoted_by_hand
        if not (server.is_read_only or is_intact) or server.role in (Role.REPLICA, Role.CLAIMED):
            continue
        policy, reason = members.state.policy_of(server.key), f"it has the role `{server.role.value}`"
        rejoin = members.action(Row.REJOIN, RecoveryKind.REJOIN, server.key, reason, primary.key)
        if server.role is Role.DEPOSED:  # A rejoin begins with the same fence and comparison.
            is_enough = policy.rejoin_automatically and _obstacle(members, rejoin) is None
            fence = members.action(Row.DEPOSED, RecoveryKind.FORMER_PRIMARY, server.key, reason, primary.key)
            yield rejoin if is_enough else fence
            continue
        may_rejoin = server.role in (Role.FENCED, Role.LEFT)
        if may_rejoin and policy.rejoin_automatically:
            yield rejoin
            obstacle = _obstacle(members, rejoin)
            may_rejoin = (
                obstacle is None or obstacle.plan is None or obstacle.plan.refusal is PlanRefusal.SUCCESSOR_LAGGING
            )
        if not may_rejoin and policy.rejoin_automatically and policy.rebuild_automatically:
            rebuilds[server.key] = members.action(Row.REBUILD, RecoveryKind.REBUILD, server.key, reason, primary.key)
        elif server.role in (Role.DIVERGED, Role.COPYING):
            rebuilds[server.key] = members.wait(Row.REBUILD, server.key, *remedies.of_rebuild(server))
    if not primary.has_restarted:  # Until row 12 has confirmed it, it may lack what a copy would delete.
        yield from (rebuilds[key] for key in sorted(rebuilds, key=partial(rebuild_order, members.cluster.snapshot)))
    for server in members.with_role(*REPLACED):
        if server.other_server is not None and not server.other_server.sources and members.was_primary(server):
            yield members.wait(Row.REBUILD, server.key, *remedies.of_other_server(server))


# The gates and the dry run.


@dataclass(frozen=True, slots=True)
class _Obstacle:
    """Why a procedure cannot start: a closed gate, a `plan` that is a refusal, or neither: an outdated reading."""

    blocked: BlockedFinding | None = None
    plan: Plan | None = None


def _blocker(state: DecisionInput, action: Action, *, despite: str = "") -> BlockedFinding | None:
    """Return the first closed gate of a call, apart from the one with this name."""
    gates = [gate for gate in gates_of(action) if gate.name != despite]
    return first_blocker(action.finding, state.gate_context(action.finding), gates)


def _obstacle(members: Members, action: Action) -> _Obstacle | None:
    """Return what keeps a procedure from starting, apart from another one that is open."""
    if (blocked := _blocker(members.state, action, despite="open_recovery")) is not None:
        return _Obstacle(blocked)
    if action.is_reported and not members.is_current(action.finding):
        return _Obstacle()
    if action.is_fence or (action.kind is not None and action.kind.reconciles):  # Nothing refuses these.
        return None
    plan = members.state.plan(action)
    if plan.successor is not None and (action.row is not Row.ADOPT or plan.successor == action.target):
        return None
    return _Obstacle(blocked_by(action.finding, remedies.of_refusal(members, action, plan)), plan)


def _choose(members: Members, calls: list[Action | Wait]) -> Decision:
    state = members.state
    decision = Decision(members.rows, is_settled=members.is_settled and not calls)
    if state.open is None:
        decision.notes, decision.removed = members.notes, members.removed
        decision.upstreams = upstreams_to_record(members)
        decision.is_settled &= decision.upstreams is None
    for call in calls:
        members.rows.add(call.row)
        if isinstance(call, Wait):
            decision.waits.append(call)
        elif state.open is not None:
            _beside(members, call, decision)
        elif (obstacle := _obstacle(members, call)) is not None:
            _wait(members, call, obstacle.blocked, decision)
        elif decision.procedure is None:
            decision.procedure = call
            if call.kind is not None and call.kind.counts_as_promotion:
                break  # Every further dry run would lengthen the outage.
    return decision


def _beside(members: Members, action: Action, decision: Decision) -> None:
    """Decide about a call while another procedure is open: a fence runs beside it, and an outage cancels it."""
    running = members.state.open
    assert running is not None
    is_own = running.failed == action.server and running.kind is action.kind
    is_due = (
        instance_of(members.cluster.snapshot, action.server).takes_writes
        if action.is_fence
        else not is_own and _is_urgent(members, action)
    )
    if is_due and _obstacle(members, action) is None:
        (decision.fences if action.is_fence else decision.cancels_repairs).append(action.server)
    if action.is_reported:
        blocked = _blocker(members.state, action)
        is_next = blocked is not None and blocked.blocker is BlockerKind.RECOVERY_OPEN
        # A change may be why a failover is refused. For any other recovery that is refused, it may be the repair.
        if is_next and action.kind and (action.kind.counts_as_promotion or _obstacle(members, action) is None):
            decision.cancels_changes.append(action.server)
        if running.failed != action.server:
            _wait(members, action, blocked, decision)


def _is_urgent(members: Members, action: Action) -> bool:
    """Return whether writes depend on a call more than on the open procedure."""
    running, primary = members.state.open, members.primary
    assert running is not None
    if not (running.kind.attaches or running.kind.reconciles or running.kind is RecoveryKind.TOPOLOGY_CHANGE):
        return False
    if action.kind is RecoveryKind.REJOIN and running.kind is RecoveryKind.REBUILD and primary is not None:
        awaited = awaited_servers(members.state.situation(primary.key))
        return action.server != running.failed and any(server.key == action.server for server in awaited)
    if action.kind is None or action.kind.counts_as_promotion:
        return action.kind is not None
    is_repaired_by_hand = running.change is not None and running.failed == action.server
    repairs = (RecoveryKind.RECONNECT, RecoveryKind.READ_ONLY_PRIMARY, RecoveryKind.RESTARTED_PRIMARY)
    return primary is not None and action.server == primary.key and action.kind in repairs and not is_repaired_by_hand


def _wait(members: Members, action: Action, blocked: BlockedFinding | None, decision: Decision) -> None:
    """Add why a call is not followed, unless it needs no recovery, or its server already waits for something."""
    finding = action.finding
    is_waiting = any(wait.blocked.instance == action.server for wait in decision.waits)
    if blocked is None or is_waiting or not finding.calls_for_recovery:
        return
    on_leader, mode = blocked, members.state.policy_of(action.server).mode
    if blocked.blocker is BlockerKind.NOT_LEADER:
        on_leader = _blocker(members.state, action, despite="lease") or blocked
    elif blocked.blocker is BlockerKind.POLICY and mode is Mode.ADVISE and action.is_reported:
        plan = members.state.plan(action) if finding.actionable and action.kind is not None else None
        on_leader = blocked = replace(blocked, reason=f"{blocked.reason}; {remedies.advice(plan)}")
    if blocked.blocker in (BlockerKind.POLICY, BlockerKind.PAUSED):
        members.rows.add(Row.HANDS_OFF)
    decision.waits.append(Wait(action.row, blocked, on_leader, action))
