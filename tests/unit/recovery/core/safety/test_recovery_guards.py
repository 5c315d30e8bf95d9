"""The two guards, clause by clause; `make mutants` checks that no clause can be broken without a failure here."""

from copy import replace
from datetime import timedelta
from typing import Any

import pytest
from primacy.consensus.v1.registry_pb2 import DurabilityState

from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.plan import Loss, LossState
from services.recovery.core.model.sequences import NOT_YET_KNOWN
from services.recovery.core.model.step import RecoveryKind, Step, StepKind, StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.fence import FenceResult
from services.recovery.core.safety.loss_rule import why_wait_for_replicas
from services.recovery.core.safety.no_avoidable_loss import (
    find_abandoned,
    find_fetchable,
    find_hidden_by_own_writes,
    is_connected_to_current_process,
    why_abandons,
)
from services.recovery.core.safety.relay_logs import why_not_reconnect, why_only_copy
from services.recovery.core.safety.single_writer import (
    Waiver,
    find_possible_writers,
    why_never_writable,
    why_second_writer,
)
from services.shared.registry.policy import Durability, LossRule, Policy
from services.shared.topology.channel import BinlogPosition, ChannelSettings, ReplicationFilters, ThreadState, Upstream
from services.shared.topology.convert import key_to_proto
from services.shared.topology.drift import Cause, Drift
from services.shared.topology.instance import Instance, PromotionRule, Setback
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading
from services.shared.topology.server import (
    CommitWait,
    GroupMemberState,
    GroupState,
    MariadbGtidState,
    SemiSync,
    WaitCause,
)
from tests.support.recovery.topologies import (
    NOW,
    PROCESS,
    READ,
    SEEN,
    UNREADABLE,
    P,
    cluster_of,
    gtids,
    key,
    mariadb_primary,
    mariadb_replica,
    primary,
    record_of,
    replica,
    uuid,
    with_facts,
)


def recorded(position: str = "", *, imports: bool = False, **by_role: Instance) -> dict[str, Any]:
    """Return the field `record`, with the primary `p` at a position."""
    record = record_of(primary(), **by_role)
    members = replace(record.members[0], position=position), *record.members[1:]
    upstreams = (Upstream(replica("p", source=key("x")).channels[0]),) if imports else ()
    return {"record": replace(record, members=members, upstreams=upstreams)}


A, B = key("a"), key("b")
FORBIDS, NO_WRITER = None, "no writer"
FENCE_REQUIRED = {"policy": Policy(fence_required=True)}
FORCED = {"kind": RecoveryKind.FORCED_FAILOVER}
REFUSED = {"fence": FenceResult(1, StepState.FAILED, refused=True)}
ENDED = {"maybe_promoted": {B}, "ended": {B}}
HANDS_OFF = {"hands_off": {B: "observed"}}
BUSY = {"steps": [Step(1, StepKind.MAKE_READ_ONLY, B, state=StepState.FAILED)]}
OWN = f"{gtids(100)},{replica('b').server_uuid}:1"
WRITABLE = replica("b", read_only=False)
PROMOTED = replica("b", read_only=False, channels=())
SILENT = replica("b", reading=UNREADABLE)
FENCED = {"fence": StepResult(1, StepState.DONE)}
LOCKED_OUT = {"fence": FenceResult(1, StepState.FAILED, locked_out=True)}
REPLACED = recorded(deposed=replica("b"))
STALLED = primary(reading=READ, commit_wait=CommitWait(NOW, WaitCause.STORAGE))
STALLED_FORMER = replace(PROMOTED, commit_wait=STALLED.commit_wait, tx_read_only=True)
REINSTALLED = replace(PROMOTED, server_uuid=uuid(77), executed_gtid_set=f"{uuid(77)}:1-5")
WAS_REPLICA = recorded(replica=replica("b"))
CO_PRIMARY = primary(channels=replica("p", source=B).channels)


def silent(server: Instance) -> Instance:
    return replace(server, reading=UNREADABLE)


def situation(*servers: Instance, **facts: Any) -> Situation:
    """Return the dead primary `p` with its replica `a`, and further or other servers, with fields of either class."""
    known = {name: facts.pop(name) for name in ("record", "policy", "hands_off", "remembered") if name in facts}
    return Situation(cluster_of(primary(), replica("a"), *servers, **(recorded() | known)), P, NOW, **facts)


WRITERS: dict[str, tuple[Instance, dict[str, Any], object]] = {
    "the target itself": (replica("a", read_only=False), {}, NO_WRITER),
    "dead primary": (primary(), {}, Waiver.FAILED_PRIMARY),
    "dead primary, last seen read-only": (primary(read_only=True), {}, Waiver.FAILED_PRIMARY),
    "fence required": (primary(), FENCE_REQUIRED, FORBIDS),
    "fenced by a hook": (primary(), {**FENCE_REQUIRED, "fence": StepResult(1, StepState.DONE)}, NO_WRITER),
    "primary is read-only": (primary(reading=READ, read_only=True), {}, NO_WRITER),
    "primary is back": (primary(reading=READ), {}, FORBIDS),
    "primary refuses the fence": (primary(), REFUSED, FORBIDS),
    "forced": (primary(), {**REFUSED, **FORCED}, Waiver.OVERRIDE),
    "forced, fence required": (primary(), {**FENCE_REQUIRED, **FORCED}, FORBIDS),
    "switchover loses its primary": (primary(), {"kind": RecoveryKind.SWITCHOVER}, FORBIDS),
    "fenced, and writable again": (primary(reading=READ), FENCED, FORBIDS),
    "stalled": (STALLED, {}, FORBIDS),
    "stalled and read-only": (replace(STALLED, read_only=True), {}, NO_WRITER),
    "stalled, fenced by a hook": (STALLED, FENCED, NO_WRITER),
    "stalled and locked out": (STALLED, LOCKED_OUT, Waiver.STALLED_PRIMARY),
    "the same in a switchover": (STALLED, {**LOCKED_OUT, "kind": RecoveryKind.SWITCHOVER}, FORBIDS),
    "stalled former primary": (STALLED_FORMER, {**REPLACED, **FENCED}, Waiver.STALLED_PRIMARY),
    "stalled, not locked out": (replace(STALLED_FORMER, tx_read_only=False), REPLACED, FORBIDS),
    "its disk works again": (replace(STALLED_FORMER, commit_wait=None), REPLACED, FORBIDS),
    "stalled, then silent": (silent(STALLED_FORMER), REPLACED, Waiver.FORMER_PRIMARY),
    "stalled, never replaced": (STALLED_FORMER, {"record": None}, FORBIDS),
    "read-only replica": (replica("b"), {}, NO_WRITER),
    "setting not known": (replica("b", read_only=None), {}, FORBIDS),
    "writable replica": (WRITABLE, {}, FORBIDS),
    "writable replica under `observe`": (WRITABLE, HANDS_OFF, Waiver.OVERRIDE),
    "could not be made read-only": (WRITABLE, BUSY, Waiver.BUSY_REPLICA),
    "the same, then promoted": (PROMOTED, BUSY, FORBIDS),
    "broken and errant, then silent": (
        silent(replica("b", read_only=False, sql_state=ThreadState.OFF, sql_errno=1062, executed_gtid_set=OWN)),
        {},
        Waiver.SILENT_REPLICA,
    ),
    "reinstalled replica": (REINSTALLED, WAS_REPLICA, Waiver.UNRELATED_SERVER),
    "reinstalled, and empty": (replace(REINSTALLED, executed_gtid_set=""), WAS_REPLICA, Waiver.UNRELATED_SERVER),
    "reinstalled, then silent": (silent(REINSTALLED), WAS_REPLICA, Waiver.UNRELATED_SERVER),
    "restored, then silent": (silent(replace(REINSTALLED, executed_gtid_set=gtids(50))), WAS_REPLICA, FORBIDS),
    "reset log, then silent": (silent(replace(PROMOTED, executed_gtid_set="")), WAS_REPLICA, FORBIDS),
    "restored from a backup": (replace(REINSTALLED, executed_gtid_set=gtids(50)), WAS_REPLICA, FORBIDS),
    "reinstalled without GTIDs": (replace(REINSTALLED, gtid_mode="OFF"), WAS_REPLICA, FORBIDS),
    "reinstalled, GTIDs not understood": (replace(REINSTALLED, executed_gtid_set="?"), WAS_REPLICA, FORBIDS),
    "reinstalled, with a channel": (replace(REINSTALLED, channels=WRITABLE.channels), WAS_REPLICA, FORBIDS),
    "reinstalled before a failover": (REINSTALLED, recorded(left=replica("b")), Waiver.UNRELATED_SERVER),
    "at the address of the primary": (REINSTALLED, {"record": record_of(replica("b"))}, FORBIDS),
    "reinstalled former primary": (REINSTALLED, REPLACED, FORBIDS),
    "moved former primary": (silent(REINSTALLED), recorded(deposed=replace(REINSTALLED, key=key("c"))), FORBIDS),
    "at the address of no member": (REINSTALLED, {}, FORBIDS),
    "replica with a reset log": (replace(PROMOTED, executed_gtid_set=""), WAS_REPLICA, FORBIDS),
    "promoted by hand": (PROMOTED, {}, FORBIDS),
    "promoted by hand, forced": (PROMOTED, FORCED, FORBIDS),
    "promoted by hand under `observe`": (PROMOTED, HANDS_OFF, FORBIDS),
    "promoted by hand, then silent": (silent(PROMOTED), {}, FORBIDS),
    "the same with its channel": (
        silent(replica("b", read_only=False, sql_state=ThreadState.OFF, executed_gtid_set=OWN)),
        {},
        FORBIDS,
    ),
    "the same, forced": (silent(PROMOTED), FORCED, Waiver.OVERRIDE),
    "former primary": (silent(PROMOTED), REPLACED, Waiver.FORMER_PRIMARY),
    "no directory": (silent(PROMOTED), {"record": None}, Waiver.FORMER_PRIMARY),
    "former primary is back": (PROMOTED, REPLACED, FORBIDS),
    "silent read-only replica": (SILENT, {}, NO_WRITER),
    "silent replica without the setting": (silent(WRITABLE), {}, Waiver.SILENT_REPLICA),
    "silent rival": (silent(WRITABLE), recorded(rival=WRITABLE), FORBIDS),
    "silent rival, forced": (silent(WRITABLE), {**recorded(rival=WRITABLE), **FORCED}, Waiver.OVERRIDE),
    "claimed before this recovery": (silent(WRITABLE), recorded(claimed=WRITABLE), FORBIDS),
    "never read": (replica("b", read_only=None, channels=(), reading=Reading()), {}, Waiver.SILENT_REPLICA),
    "promotion without an answer": (SILENT, {"maybe_promoted": {B}}, FORBIDS),
    "its process ended": (SILENT, ENDED, Waiver.ENDED_CANDIDATE),
    "and is back": (PROMOTED, ENDED, FORBIDS),
    "perhaps promoted, under `observe`": (WRITABLE, {**HANDS_OFF, "maybe_promoted": {B}}, FORBIDS),
    "ended, lossless": (SILENT, {**ENDED, "policy": Policy(loss_rule=LossRule.LOSSLESS)}, FORBIDS),
    "ended, fence required": (SILENT, {**ENDED, **FENCE_REQUIRED}, FORBIDS),
    "group member": (replace(silent(PROMOTED), group=GroupState(name="g")), {}, Waiver.GROUP_MEMBER),
    "plugin without a group": (replace(silent(PROMOTED), group=GroupState(name="")), {}, FORBIDS),
}


@pytest.mark.parametrize(("server", "facts", "expected"), WRITERS.values(), ids=WRITERS)
def test_single_writer(server: Instance, facts: dict[str, Any], expected: object) -> None:
    writers = [
        writer for writer in find_possible_writers(situation(server, **facts), A) if writer.instance == server.key
    ]
    assert [writer.waiver for writer in writers] == ([] if expected is NO_WRITER else [expected])
    assert (
        (f"could accept writes, because {server.key}" in why_second_writer(writers))
        == bool(why_second_writer(writers))
        == (expected is FORBIDS)
    )
    assert ("make that server read-only" in why_second_writer(writers)) == (expected is FORBIDS)
    assert "make that server" not in why_second_writer(writers, automatic=True)


@pytest.mark.parametrize(
    "other",
    [replica("c", source=B), primary(executed_gtid_set=""), mariadb_primary()],
    ids=["it has a replica", "the primary has no GTIDs", "the primary runs MariaDB"],
)
def test_reinstalled_replica_is_not_known_to_be_unrelated(other: Instance) -> None:
    writers = find_possible_writers(situation(REINSTALLED, other, **WAS_REPLICA), A)
    assert [writer.waiver for writer in writers if writer.instance == B] == [FORBIDS]


@pytest.mark.parametrize(
    ("facts", "text"),
    [
        ({}, f"p:3306 may still be writable (timed out): {Waiver.FAILED_PRIMARY.value}"),
        (REFUSED, "p:3306 is alive and cannot be made read-only (timed out)"),
        (FENCE_REQUIRED, "policy requires a fence"),
    ],
)
def test_writer_is_named_with_its_evidence(facts: dict[str, Any], text: str) -> None:
    assert text in str(find_possible_writers(situation(**facts), A)[0])


def test_old_primary_is_not_reopened_beside_a_candidate_that_may_have_been_promoted() -> None:
    assert why_second_writer(find_possible_writers(situation(SILENT, **ENDED), P))


def test_writable_co_primary_allows_no_other_promotion() -> None:
    pair = situation(CO_PRIMARY, WRITABLE)
    assert not why_second_writer(find_possible_writers(pair, None))
    assert why_second_writer(find_possible_writers(pair, A))
    demoted = situation(CO_PRIMARY, WRITABLE, steps=[Step(1, StepKind.DEMOTE, P)])
    for no_pair in (situation(WRITABLE), situation(CO_PRIMARY, PROMOTED), demoted):
        assert why_second_writer(find_possible_writers(no_pair, None))


MORE, THIRD = f"{uuid(1)}:101-110", f"{uuid(9)}:1"
MARIADB = mariadb_primary(), mariadb_replica("a")
WROTE_ON = mariadb_replica("a", executed_gtid_set="0-7-120", mariadb_gtid_state=MariadbGtidState("0-1-100", "0-7-120"))
ABANDONED: dict[str, tuple[list[Instance], str]] = {
    "nothing": ([replica("b", 90)], ""),
    "executed": ([replica("b", 110)], MORE),
    "only received": ([replica("b", 110, executed=90)], MORE),
    "own relay log": ([replica("a", 110, executed=100)], ""),
    "unreachable": ([silent(replica("b", 110))], ""),
    "on the primary": ([primary(reading=READ, executed_gtid_set=gtids(110))], MORE),
    "on a server without a channel": ([replica("b", 110, channels=())], MORE),
    "reported as errant": ([replica("b", 110, errant_gtid_set=MORE)], MORE),
    "errant": ([replica("b", executed_gtid_set=OWN)], ""),
    "of an earlier primary": ([replica("b", executed_gtid_set=THIRD)], THIRD),
    "lost in an earlier failover": ([replica("b", executed_gtid_set=THIRD, channels=())], ""),
    "primary never read": ([primary(flavor=None), replica("b", 110, channels=())], MORE),
    "other flavor": ([mariadb_replica("b", 110)], ""),
    "other flavor than MariaDB": ([*MARIADB, replica("b", 110)], ""),
    "MariaDB, equal": ([*MARIADB, mariadb_replica("b")], ""),
    "MariaDB, only received": ([*MARIADB, mariadb_replica("b", 110, executed=90)], "0-1-101-110"),
    "MariaDB, no channel": ([*MARIADB, mariadb_replica("b", 110, channels=())], "0-1-101-110"),
    "MariaDB, hidden by own writes": ([*MARIADB, WROTE_ON, mariadb_replica("b", 110)], "0-1-101-110"),
    "MariaDB, errant": ([*MARIADB, mariadb_replica("b", server_id=8, executed_gtid_set="0-8-110")], ""),
    "MariaDB, other domain": ([*MARIADB, mariadb_replica("b", executed_gtid_set="5-9-3")], "5-9-3"),
    "MariaDB, on the primary": ([*MARIADB, mariadb_primary(reading=READ, executed_gtid_set="5-9-3")], "5-9-3"),
    "MariaDB, lost earlier": ([*MARIADB, mariadb_replica("b", executed_gtid_set="0-9-110", channels=())], ""),
    "MariaDB, older writer": ([*MARIADB, mariadb_replica("b", 0, executed_gtid_set="0-9-50")], ""),
}


@pytest.mark.parametrize(("servers", "expected"), ABANDONED.values(), ids=ABANDONED)
def test_abandoned_transactions(servers: list[Instance], expected: str) -> None:
    cluster = situation(*servers)
    assert list(map(str, find_abandoned(cluster, cluster.snapshot.instances[A]).values())) == (
        [expected] if expected else []
    )


def with_log(server: Instance, position: str, replicated: str, logged: str) -> Instance:
    return replace(server, executed_gtid_set=position, mariadb_gtid_state=MariadbGtidState(replicated, logged))


FORMER, RUNNING = replica("a", 90, channels=()), primary(reading=READ)
MARIADB_FORMER = mariadb_replica("a", server_id=7, channels=())
CHANNELS = mariadb_replica("x", 0, source=A, io_state=ThreadState.ON, received_gtid_set="").channels
FOLLOWING = mariadb_primary(reading=READ, channels=CHANNELS)
FOLLOWING = with_log(FOLLOWING, "0-7-120", "0-7-120", "0-1-100,0-7-120")
DIVERGED = with_log(MARIADB_FORMER, "0-7-120", "", "0-1-90,0-7-120")
OUTDATED: dict[str, tuple[list[Instance], bool]] = {
    "both positions hide the difference": ([FOLLOWING, with_log(MARIADB_FORMER, "0-7-120", "", "0-7-120")], True),
    "MariaDB has everything": ([FOLLOWING, with_log(MARIADB_FORMER, "0-7-120", "", "0-1-100,0-7-120")], False),
    "the log of the primary is unknown": ([replace(FOLLOWING, mariadb_gtid_state=None), DIVERGED], False),
    "only an old log of a primary has more": ([replace(FOLLOWING, channels=()), DIVERGED], False),
    "only the log of a replica has more": (
        [with_log(FOLLOWING, "0-7-120", "", "5-9-5,0-7-120"), replace(FOLLOWING, key=B, server_id=8), DIVERGED],
        False,
    ),
    "it was made from a backup": ([FOLLOWING, with_log(MARIADB_FORMER, "0-7-120", "0-7-110", "0-7-120")], False),
}


@pytest.mark.parametrize(("servers", "expected"), OUTDATED.values(), ids=OUTDATED)
def test_former_mariadb_primary_is_compared_by_its_log(servers: list[Instance], expected: bool) -> None:
    assert bool(why_abandons(Situation(cluster_of(*servers), P, NOW), servers[-1])) is expected


CONFIRMED = DurabilityState(primary=key_to_proto(P), strict=True)
CONFIRMED.read_time.FromDatetime(NOW - timedelta(minutes=1))
STRICT = {"policy": Policy(durability=Durability.STRICT), "remembered": CONFIRMED}
AFTER_99 = BinlogPosition("binlog.000001", 990)
FROZEN = mariadb_primary(reading=READ, commit_wait=STALLED.commit_wait, semi_sync=SemiSync(committed_position=AFTER_99))
BEHIND = mariadb_replica("a", 99, read_position=AFTER_99)
LAST_COMMIT: dict[str, tuple[list[Instance], dict[str, Any], bool]] = {
    "it waits, and cannot be sent": ([FROZEN, BEHIND], {}, False),
    "the primary can send it": ([replace(FROZEN, commit_wait=None), BEHIND], {}, True),
    "the replica lacks a completed commit": ([FROZEN, mariadb_replica("a", 98)], {}, True),
    "a replica has it": ([FROZEN, BEHIND, mariadb_replica("b", 100)], {}, True),
    "durability is not strict": ([FROZEN, BEHIND], {"policy": Policy()}, True),
    "a restarted replica may have lost it": ([FROZEN, replace(BEHIND, uptime=timedelta(seconds=1))], {}, True),
    "the fence has completed it": ([FROZEN, BEHIND], {"fence": FenceResult(1, StepState.DONE, reading=FROZEN)}, True),
    "MySQL shows only completed commits": (
        [replace(STALLED, semi_sync=FROZEN.semi_sync), replica("a", 99, read_position=AFTER_99)],
        {},
        True,
    ),
}


@pytest.mark.parametrize(("servers", "facts", "objects"), LAST_COMMIT.values(), ids=LAST_COMMIT)
def test_last_commit_of_a_stalled_primary(servers: list[Instance], facts: dict[str, Any], objects: bool) -> None:
    assert bool(why_abandons(situation(*servers, **(STRICT | facts)), servers[1])) is objects


@pytest.mark.parametrize(
    ("stated", "objects"), [(None, True), (MORE, False), (f"{uuid(1)}:101-109", True), ("…", True)]
)
def test_only_the_stated_loss_is_allowed(stated: str | None, objects: bool) -> None:
    loss = None if stated is None else Loss(LossState.BOUNDED, stated)
    assert bool(why_abandons(situation(replica("b", 110, executed=100)), replica("a"), loss)) is objects


def test_no_stated_loss_covers_what_a_replica_has_executed_and_can_hand_over() -> None:
    failed_applier = situation(replica("b", 110, executed=105, sql_errno=1062, sql_state=ThreadState.OFF))
    stated = Loss(LossState.BOUNDED, MORE)
    assert why_abandons(failed_applier, replica("a"), stated) == f"b:3306 has {uuid(1)}:101-105, which a:3306 lacks"
    assert not why_abandons(failed_applier, replica("a", 105), stated)


def earlier(kind: StepKind, server: InstanceKey, state: StepState, source: InstanceKey | None = None) -> dict[str, Any]:
    return {"steps": (Step(1, kind, server, source=source, state=state),)}


BANNED = {"promotion_rule": PromotionRule.MUST_NOT}
ERRANT = {"executed_gtid_set": f"{gtids(105)},{replica('b').server_uuid}:1"}
FILTERS = ChannelSettings(filters=ReplicationFilters(do_databases=("shop",)))
DONORS: dict[str, tuple[dict[str, Any], dict[str, Any], dict[str, Any], bool]] = {
    "delayed": ({"sql_delay": timedelta(hours=1)}, {}, {}, True),
    "never promoted": (BANNED, {}, {}, True),
    "errant": (ERRANT, {}, {}, True),
    "errant, never promoted": (ERRANT | BANNED, {}, {}, False),
    "reported as errant, never promoted": ({"errant_gtid_set": gtids(1, of=777), **BANNED}, {}, {}, False),
    "not ahead": ({"executed_gtid_set": gtids(100)}, {}, {}, False),
    "position unknown": ({"executed_gtid_set": "…"}, {}, {}, False),
    "silent": ({"reading": UNREADABLE}, {}, {}, False),
    "another source": ({"source": key("c")}, {}, {}, False),
    "without GTID": ({"gtid_positioning": False}, {}, {}, False),
    "filters": ({"settings": FILTERS}, {}, {}, False),
    "logs no replicated changes": ({"log_replica_updates": False}, {}, {}, False),
    "has purged them": ({"purged_gtid_set": gtids(101)}, {}, {}, False),
    "under `observe`": ({}, {}, HANDS_OFF, False),
    "could not be promoted": ({}, {}, earlier(StepKind.PROMOTE, B, StepState.FAILED), False),
    "its promotion never began": ({}, {}, earlier(StepKind.PROMOTE, B, StepState.SKIPPED), True),
    "candidate's position unknown": ({}, {"executed_gtid_set": "…"}, {}, False),
    "candidate without a channel": ({}, {"channels": ()}, {}, False),
    "candidate was passed over": ({}, {}, {"passed_over": {A}}, False),
    "catch-up failed": ({}, {}, earlier(StepKind.CATCH_UP, A, StepState.FAILED, B), False),
    "catch-up announced": ({}, {}, earlier(StepKind.CATCH_UP, A, StepState.RUNNING, B), True),
    "catch-up skipped": ({}, {}, earlier(StepKind.CATCH_UP, A, StepState.SKIPPED, B), True),
    "catch-up from the primary failed": ({}, {}, earlier(StepKind.CATCH_UP, A, StepState.FAILED, P), True),
}


@pytest.mark.parametrize(("donor", "candidate", "facts", "hands_over"), DONORS.values(), ids=DONORS)
def test_donor(donor: dict[str, Any], candidate: dict[str, Any], facts: dict[str, Any], hands_over: bool) -> None:
    fleet = situation(replica("b", 110, executed=105, **donor), **facts)
    assert str(find_fetchable(fleet, replica("a", **candidate), B) or "") == (
        f"{uuid(1)}:101-105" if hands_over else ""
    )


IMPORTS = recorded(imports=True)
WITH_IMPORT: dict[str, Any] = {"executed_gtid_set": f"{gtids(100)},{THIRD}"}
FILTERED, DETACHED = replica("a", settings=FILTERS), replica("b", channels=())
ORIGINALS: dict[str, tuple[list[Instance], dict[str, Any], bool]] = {
    "a replaced primary": ([FILTERED, DETACHED], REPLACED, True),
    "no filters": ([replica("a"), DETACHED], REPLACED, False),
    "an operator has asked": ([FILTERED, DETACHED], {**REPLACED, "automatic": False}, False),
    "it was never the primary": ([FILTERED, DETACHED], {}, False),
    "the cluster has no record": ([FILTERED, DETACHED], {"record": None}, False),
    "it does not respond": ([FILTERED, silent(DETACHED)], REPLACED, False),
    "it has rejoined": ([FILTERED, replica("b")], REPLACED, False),
    "it has less": ([FILTERED, replica("b", 90, channels=())], REPLACED, False),
    "it lacks only imports": (
        [replace(FILTERED, **WITH_IMPORT), DETACHED],
        recorded(imports=True, deposed=DETACHED),
        True,
    ),
    "the primary was set back": ([FILTERED, RUNNING], recorded(gtids(110)), True),
    "the primary has lost nothing": ([FILTERED, RUNNING], recorded(gtids(100)), False),
}


@pytest.mark.parametrize(("servers", "facts", "objects"), ORIGINALS.values(), ids=ORIGINALS)
def test_replica_with_filters_is_not_promoted_beside_a_server_with_all_rows(
    servers: list[Instance], facts: dict[str, Any], objects: bool
) -> None:
    cluster = situation(*servers, **{"automatic": True, **facts})
    assert bool(why_abandons(cluster, servers[0], Loss(LossState.UNKNOWN))) is objects
    assert not why_abandons(cluster, servers[0]), "only a promotion is judged by this"


FULLER = replica("b", 110, channels=())
INCOMPARABLE = with_facts(recorded(deposed=FULLER)["record"], FULLER, drift=(Drift(Cause.REUSED_GTIDS),))
FORMER_PRIMARIES: dict[str, tuple[list[Instance], dict[str, Any], bool]] = {
    "it has more": ([replica("a"), FULLER], REPLACED, True),
    "it has diverged": ([replica("a"), FULLER], recorded(diverged=FULLER), True),
    "the replica has it too": ([replica("a", 110), FULLER], REPLACED, False),
    "an operator has asked": ([replica("a"), FULLER], {**REPLACED, "automatic": False}, False),
    "it does not respond": ([replica("a"), silent(FULLER)], REPLACED, False),
    "it has a channel": ([replica("a"), replica("b", 110, source=A)], REPLACED, False),
    "it has reused GTIDs": ([replica("a"), FULLER], {"record": INCOMPARABLE}, False),
    "its copy is incomplete": ([replica("a"), FULLER], recorded(copying=FULLER), False),
}


@pytest.mark.parametrize(("servers", "facts", "objects"), FORMER_PRIMARIES.values(), ids=FORMER_PRIMARIES)
def test_allowed_loss_does_not_cover_what_a_replaced_primary_has(
    servers: list[Instance], facts: dict[str, Any], objects: bool
) -> None:
    cluster = situation(*servers, **{"automatic": True, **facts})
    assert bool(why_abandons(cluster, servers[0], Loss(LossState.UNKNOWN, f"{uuid(1)}:101-110"))) is objects


EMPTY = primary(reading=READ, server_uuid=uuid(8), executed_gtid_set="")
INHERITED = replica("b", executed_gtid_set=THIRD, channels=())
IMPORTING = primary(reading=READ, **WITH_IMPORT)
RESTORED = with_log(FOLLOWING, "0-1-100", "0-1-100", "0-1-90")
BY_RECORD: dict[str, tuple[InstanceKey, list[Instance], dict[str, Any], str]] = {
    "the primary has a new UUID": (A, [EMPTY, replica("b", 110, channels=())], {}, MORE),
    "the cluster has no record": (A, [replica("b", 110, channels=())], {"record": None}, MORE),
    "the primary had inherited them": (A, [INHERITED], recorded(THIRD), THIRD),
    "the primary never had them": (A, [INHERITED], recorded(gtids(100)), ""),
    "the position in the record is unreadable": (A, [INHERITED], recorded("…"), ""),
    "a holder has another flavor": (A, [mariadb_replica("b", 110)], recorded(THIRD, imports=True), ""),
    "a holder has an unknown position": (A, [replica("b", flavor=None)], recorded(THIRD), ""),
    "the primary has imported more": (A, [IMPORTING], IMPORTS, ""),
    "a replica has imported more": (A, [replica("b", **WITH_IMPORT)], IMPORTS, THIRD),
    "the primary will import them": (P, [RUNNING, replica("b", **WITH_IMPORT)], IMPORTS, ""),
    "a restored channel has skipped them": (P, [RESTORED, mariadb_replica("a")], {}, "0-1-91-100"),
    "a primary without a channel skips nothing": (P, [replace(RESTORED, channels=()), mariadb_replica("a")], {}, ""),
    "it counts by its position": (P, [with_log(mariadb_primary(), "0-1-100", "", ""), mariadb_replica("a")], {}, ""),
    "its log is unknown": (P, [replace(RESTORED, mariadb_gtid_state=None), mariadb_replica("a")], {}, ""),
    "a replica counts by its position": (A, [RESTORED, with_log(mariadb_replica("a"), "0-1-100", "", "")], {}, ""),
}


@pytest.mark.parametrize(("target", "servers", "facts", "expected"), BY_RECORD.values(), ids=BY_RECORD)
def test_abandoned_transactions_after_a_restart_or_with_an_import(
    target: InstanceKey, servers: list[Instance], facts: dict[str, Any], expected: str
) -> None:
    cluster = situation(*servers, **facts)
    assert ",".join(map(str, find_abandoned(cluster, cluster.snapshot.instances[target]).values())) == expected


def test_imported_transactions_count_on_request() -> None:
    assert str(find_abandoned(situation(IMPORTING, **IMPORTS), replica("a"), with_imports=True)[P]) == THIRD


def at(name: str, read: int | None, applied: int = 4) -> Instance:
    position = None if read is None else BinlogPosition("log.1", read)
    return replica(
        name,
        0,
        gtid_positioning=False,
        read_position=position,
        executed_position=position and BinlogPosition("log.1", applied),
    )


BEHIND = replica("a", 110, executed=100)
MARIADB_BEHIND = mariadb_replica("a", 110, executed=100)
FORKED, CONTINUED = (
    mariadb_replica("b", executed_gtid_set="0-7-900", mariadb_gtid_state=MariadbGtidState("", f"0-1-{last},0-7-900"))
    for last in (100, 110)
)
RELAY_LOGS: dict[str, tuple[Instance, list[Instance], str]] = {
    "applied": (replica("a"), [], ""),
    "only copy": (BEHIND, [replica("b")], MORE),
    "another server has it": (BEHIND, [replica("b", 110)], ""),
    "which does not respond": (BEHIND, [silent(replica("b", 110))], MORE),
    "the source has lost it": (BEHIND, [primary(reading=READ)], MORE),
    "not comparable": (BEHIND, [mariadb_replica("b", 110), replica("c", flavor=None)], MORE),
    "another writer has used its numbers": (MARIADB_BEHIND, [FORKED], "0-1-101-110"),
    "it has nothing of that writer": (
        MARIADB_BEHIND,
        [mariadb_replica("b", executed_gtid_set="0-7-900"), replica("c"), replica("d", flavor=None)],
        "0-1-101-110",
    ),
    "another writer has continued after it": (MARIADB_BEHIND, [CONTINUED], ""),
    "unknown": (replica("a", received_gtid_set="?"), [replica("b")], "changes"),
    "by position, only copy": (at("a", 900), [at("b", 800)], "changes"),
    "by position, on the source": (at("a", 900), [primary(reading=READ)], ""),
    "by position, on a sibling": (at("a", 900), [at("b", 900)], ""),
    "by position, never started": (at("a", None), [], ""),
    "demoted": (replica("a", gtid_positioning=False, read_position=NOT_YET_KNOWN), [], ""),
}


@pytest.mark.parametrize(("server", "others", "kept"), RELAY_LOGS.values(), ids=RELAY_LOGS)
def test_relay_log_with_the_only_copy_is_kept(server: Instance, others: list[Instance], kept: str) -> None:
    refusal = why_only_copy(server, P, [server, *others])
    assert refusal.startswith(f"a:3306 has {kept} in") if kept else not refusal


AHEAD = silent(replica("b", 110))
LONG_AGO = replace(UNREADABLE, last_seen_time=SEEN - timedelta(minutes=10))
WAITS: dict[str, tuple[list[Instance], bool]] = {
    "ahead": ([AHEAD], True),
    "ahead, and responds": ([replica("b", 110)], False),
    "was receiving": ([silent(replica("b", io_state=ThreadState.ON))], True),
    "was stopped": ([SILENT], False),
    "dead for long": ([replica("b", io_state=ThreadState.ON, reading=LONG_AGO)], False),
    "never read": ([replica("b", 0, io_state=ThreadState.ON, reading=Reading())], False),
    "position unknown": ([silent(replica("b", flavor=None))], False),
    "primary never read": ([AHEAD, primary(reading=Reading())], False),
    "waited enough": ([AHEAD, primary(reading=LONG_AGO)], False),
    "uptime unknown": ([AHEAD, replica("a", uptime=None)], True),
    "candidate never read": ([AHEAD, replica("a", reading=Reading(last_check_valid=True))], True),
    "after a power cut": ([AHEAD, primary(reading=LONG_AGO), replica("a", uptime=timedelta(seconds=5))], True),
}


@pytest.mark.parametrize(("servers", "waits"), WAITS.values(), ids=WAITS)
def test_known_loss_waits_for_replicas(servers: list[Instance], waits: bool) -> None:
    cluster, loss = situation(*servers, automatic=True), Loss(LossState.UNKNOWN, MORE)
    candidate = cluster.snapshot.instances[A]
    assert bool(why_wait_for_replicas(cluster, candidate, loss)) is waits
    assert not why_wait_for_replicas(replace(cluster, automatic=False), candidate, loss)
    assert not why_wait_for_replicas(cluster, candidate, Loss(LossState.UNKNOWN))


def test_io_thread_is_not_restarted_if_that_deletes_unapplied_transactions() -> None:
    stopped = mariadb_replica("a", 110, sql_state=ThreadState.OFF)
    assert "would delete its relay log" in why_not_reconnect(replace(stopped, executed_gtid_set="0-1-100"), P)
    assert not why_not_reconnect(stopped, P)
    assert not why_not_reconnect(replace(mariadb_replica("a", 110), executed_gtid_set="0-1-100"), P)
    assert "no longer replicates" in why_not_reconnect(PROMOTED, P)


@pytest.mark.parametrize("state", GroupMemberState)
def test_a_member_outside_its_group_is_never_writable(state: GroupMemberState) -> None:
    member = replace(primary(), group=GroupState("g", state=state))
    assert bool(why_never_writable(member)) is (state is GroupMemberState.OFFLINE)


REUSED = Setback(NOW, f"{uuid(1)}:91-95", reused=True, process=PROCESS + 1)
OLD_FILE, NEW_FILE = BinlogPosition("binlog.000001", 900), BinlogPosition("binlog.000002", 400)
SET_BACK = primary(reading=READ, read_only=True, process=PROCESS + 1, setback=REUSED, binlog_position=NEW_FILE)
FED = replica("a", 92, io_state=ThreadState.ON, read_position=NEW_FILE)
SEEMS_FED = replica("a", 92, io_state=ThreadState.ON, read_position=OLD_FILE)

SETBACKS: dict[str, tuple[Instance, Instance, bool]] = {
    "the replica is cut off": (SET_BACK, replica("a", 92), True),
    "it still reports the ended process": (SET_BACK, SEEMS_FED, True),
    "it receives from the new process": (SET_BACK, FED, False),
    "it has none of the lost ones": (SET_BACK, replica("a", 90), False),
    "it is silent": (SET_BACK, silent(replica("a", 92)), False),
    "it has reused GTIDs itself": (SET_BACK, replica("a", 92, setback=REUSED, process=PROCESS + 1), False),
    "no setback": (replace(SET_BACK, setback=None), replica("a", 92), False),
    "the lost ones are not known": (replace(SET_BACK, setback=replace(REUSED, gtid_set="?")), replica("a", 92), False),
}


@pytest.mark.parametrize(("restarted", "holder", "is_refused"), SETBACKS.values(), ids=SETBACKS)
def test_reused_gtids_hide_no_lost_transactions(restarted: Instance, holder: Instance, is_refused: bool) -> None:
    problem = f"{A} has {uuid(1)}:91-92, which {P} has lost"
    assert why_abandons(situation(restarted, holder), restarted) == (problem if is_refused else "")


def test_setback_of_a_candidate_is_left_to_the_choice() -> None:
    candidate = replica("b", setback=REUSED, process=PROCESS + 1)
    assert why_abandons(situation(candidate), candidate) == ""


def test_connected_replica_is_fed_unless_it_reads_a_file_from_before_a_setback() -> None:
    assert not is_connected_to_current_process(SEEMS_FED, SET_BACK)
    assert is_connected_to_current_process(SEEMS_FED, replace(SET_BACK, setback=None))
    assert is_connected_to_current_process(SEEMS_FED, replace(SET_BACK, binlog_position=None))
    assert is_connected_to_current_process(replica("a", io_state=ThreadState.ON), SET_BACK)


AT_105 = mariadb_primary(executed_gtid_set="0-1-105")
WRITER = replace(WROTE_ON, server_id=7)
HIDDEN: dict[str, tuple[list[Instance], str]] = {
    "its own write has a higher number": ([AT_105, WRITER], "0-1-101-105"),
    "a reachable server has them": ([AT_105, WRITER, mariadb_replica("b", 105)], ""),
    "it has not written": ([AT_105, mariadb_replica("a")], ""),
    "the primary's position is unreadable": ([replace(AT_105, executed_gtid_set="0-1-105,?"), WRITER], ""),
    "MySQL": ([primary(executed_gtid_set=gtids(105)), replica("a", executed_gtid_set=OWN)], ""),
}


@pytest.mark.parametrize(("servers", "expected"), HIDDEN.values(), ids=HIDDEN)
def test_own_writes_hide_only_what_no_reachable_server_has(servers: list[Instance], expected: str) -> None:
    hidden = find_hidden_by_own_writes(situation(*servers), servers[1])
    assert (hidden.is_known, str(hidden)) == (True, expected)
