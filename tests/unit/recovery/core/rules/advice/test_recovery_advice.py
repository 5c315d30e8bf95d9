"""The advice for the problems of analysis: no request comes first that would be refused."""

import asyncio
from collections.abc import Callable
from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from lab.eventually import eventually
from services.recovery.controller.loop import RecoveryApp
from services.recovery.core.model import advised
from services.recovery.core.model.cluster.errant import ErrantContent, has_only_harmless_errant
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.rules.advice.problem import Problem
from services.recovery.jobs.errant import ErrantTransactions
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
    ByHand,
    Cost,
    Request,
    RunSql,
    StartServer,
    StopClients,
    Upgrade,
    WaitUntil,
    by_hand,
)
from services.shared.advice.convert import advice_from_proto, advice_to_proto
from services.shared.registry.policy import Durability, Mode, Policy
from services.shared.topology.channel import ApplierWorker, ThreadState, Upstream, UpstreamState
from services.shared.topology.drift import Cause, Drift
from services.shared.topology.findings import FindingKind as K
from services.shared.topology.instance import Instance, Setback
from services.shared.topology.reading import FailureKind
from services.shared.topology.role import Role
from services.shared.topology.server import MariadbGtidState
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.node import Node
from tests.support.recovery.topologies import (
    ACKER,
    CLUSTER,
    NOW,
    READ,
    SEMI_SYNC,
    UNREADABLE,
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

UP = primary(reading=READ)
A, B = replica("a", io_state=ThreadState.ON), replica("b", io_state=ThreadState.ON)
DETACHED = replica("a", channels=())
AHEAD = f"{gtids(100)},{A.server_uuid}:1-5"
START = Advice.of(StartServer(A.key, with_data=True))
IMPORT = replace(A.channels[0].from_source(key("legacy")), name="import")


def advice(
    kind: K,
    *servers: Instance,
    role: Role = Role.REPLICA,
    about: str = "a",
    manual: Advice = NO_ADVICE,
    channel: str = "",
    mode: Mode = Mode.ACT,
    has_account: bool = True,
    upstreams: tuple[Upstream, ...] = (),
    **policy: Any,
) -> Advice:
    """Return the advice in a cluster whose first server is the primary, and whose second one has a role."""
    first, second, *others = servers
    node = Node(FakeFleet(*servers), mode, planning=Policy(**policy))
    node.publish(replace(record_of(first, *others, **{str(role): second}), upstreams=upstreams))
    decisions = RecoveryApp(replace(node.app.node, has_replication_account=has_account)).decisions
    return decisions.advice_for(CLUSTER, [Problem(kind, key(about), channel, manual)], ())[0]


def steps(given: Advice) -> list[object]:
    """Return the recommended steps: a request as the words of its command, any other as its class."""
    return [
        step.command.replace(":3306", "").replace(CLUSTER, "ID") if isinstance(step, Request) else type(step)
        for step in given.options[0].steps
    ]


def test_switchover_is_advised_only_if_its_dry_run_passes() -> None:
    servers = UP, *(replica(name, io_state=ThreadState.ON, lag=timedelta()) for name in "ab")
    manual = by_hand("check its disks")
    assert steps(advice(K.GREY_FAILURE, *servers, about="p", manual=manual)) == ["switchover p --choose"]
    assert advice(K.GREY_FAILURE, *servers, about="p", manual=manual, promotion_ignore_hosts=(".",)) == manual


def test_silent_primary_is_waited_for_only_if_its_failover_would_be_allowed() -> None:
    servers = primary(), replica("a")
    assert steps(advice(K.UNREACHABLE_PRIMARY, *servers, about="p")) == [WaitUntil]
    barred = advice(K.UNREACHABLE_PRIMARY, *servers, about="p", mode=Mode.OBSERVE)
    refused = advice(K.UNREACHABLE_PRIMARY, *servers, about="p", promotion_ignore_hosts=(".",))
    for given in (barred, refused):
        assert [[type(step) for step in option.steps] for option in given.options] == [[StartServer]]


def test_advice_survives_its_message() -> None:
    value = (
        START
        | Advice.of(Upgrade(A.key, "8.4"), RunSql(A.key, ("DO 1",)), advised.adopt(A.key), WaitUntil("it ends", NOW))
        | Advice.of(StopClients(A.key), ByHand("check it", A.key), when="it helps")
    )
    assert advice_from_proto(advice_to_proto(value)) == value
    assert value.text == (
        "start mysqld at a:3306 (keep its data directory); or "
        "upgrade a:3306 to version 8.4, because a replica must not be older than its primary;"
        " then run `DO 1` on a:3306; then `primacy adopt a:3306"
        " --accept-loss` makes that server the primary, and gives up the writes that only other servers have;"
        " then wait until it ends; if it helps:"
        " stop the privileged clients that write to a:3306 despite read_only; then check it"
    )


def test_options_are_ordered_by_their_cost_unless_they_have_a_condition() -> None:
    data, time = Advice.of(advised.adopt(A.key)), Advice.of(advised.rebuild(A.key))
    protection, conditional = time.after(ByHand("lower it", cost=Cost.PROTECTION)), START.when("it exists")
    expected = (START, time, conditional, protection, data)
    assert (data | protection | conditional | time | START).options == tuple(part.options[0] for part in expected)


def test_step_of_a_later_version_makes_its_option_work_by_hand() -> None:
    message = advice_to_proto(START)
    message.options[0].steps.add()
    assert advice_from_proto(message) == by_hand(START.text)


RETURNS = {
    "same data": (UP, DETACHED, ["server rejoin a"]),
    "more data": (UP, replace(DETACHED, executed_gtid_set=AHEAD), ["server rebuild a"]),
    "purged": (replace(UP, purged_gtid_set=gtids(90)), replica("a", 80, channels=()), ["server rebuild a"]),
    "own data lost": (replace(UP, executed_gtid_set=AHEAD), DETACHED, ["server rebuild a"]),
    "too old": (UP, replace(DETACHED, version="8.0.40"), [Upgrade, "server rejoin a"]),
    "too old, with more": (
        UP, replace(DETACHED, version="8.0.40", executed_gtid_set=AHEAD), [Upgrade, "server rebuild a"],
    ),
    "no GTIDs": (UP, replace(DETACHED, gtid_mode="OFF"), [ByHand]),
    "primary is read-only": (replace(UP, read_only=True), DETACHED, [WaitUntil, "server rejoin a"]),
    "clients write": (
        UP, replace(DETACHED, executed_gtid_set=AHEAD, read_only_write_time=NOW), [StopClients, "server rebuild a"],
    ),
    "no hook": (
        mariadb_primary(reading=READ), mariadb_replica("a", 101, channels=()), [ByHand, ByHand],
    ),
}  # fmt: skip


@pytest.mark.parametrize(("top", "server", "expected"), RETURNS.values(), ids=RETURNS)
def test_return_begins_with_what_removes_its_obstacle(top: Instance, server: Instance, expected: list[object]) -> None:
    assert steps(advice(K.CAN_REJOIN, top, server, role=Role.FENCED)) == expected


def test_request_follows_the_change_of_a_mode_that_refuses_it() -> None:
    assert steps(advice(K.CAN_REJOIN, UP, DETACHED, role=Role.FENCED, mode=Mode.ADVISE)) == [
        ByHand,
        "server rejoin a",
    ]


def test_rebuild_of_the_only_replica_that_acknowledges_lets_the_primary_degrade_first() -> None:
    servers = replace(UP, semi_sync=SEMI_SYNC), replace(A, semi_sync=ACKER, executed_gtid_set=AHEAD)

    assert steps(advice(K.ERRANT_TRANSACTIONS, *servers, durability=Durability.STRICT)) == [
        "server errant export a",
        "policy set ID --degrade-after 5s --reason WHY",
        "server rebuild a",
    ]


def test_former_primary_that_has_only_imported_more_waits_for_the_import() -> None:
    former = replace(DETACHED, executed_gtid_set=f"{gtids(100)},{uuid(77)}:1-9")
    given = advice(K.CAN_REJOIN, UP, former, role=Role.DIVERGED, upstreams=(Upstream(IMPORT, UpstreamState.ACCEPTED),))
    assert given.text.startswith(
        "wait until p:3306 has caught up with it on the external source's transactions; "
        "then `primacy server rejoin a:3306`; if replication from the external source"
    )


REFUSED: dict[str, Any] = {"io_state": ThreadState.OFF, "io_errno": 13114}
CHANNELS = {
    "stopped": (K.REPLICA_NOT_RECEIVING, UP, replica("a", io_state=ThreadState.OFF), ["server replication start a"]),
    "refused, and can be served": (
        K.REPLICA_BROKEN, replace(UP, purged_gtid_set=gtids(80)), replica("a", 80, **REFUSED),
        [ByHand, "server replication start a"],
    ),
    "purged": (
        K.REPLICA_BROKEN, replace(UP, purged_gtid_set=gtids(81)), replica("a", 80, **REFUSED), ["server rebuild a"],
    ),
    "purged while it was stopped": (
        K.REPLICA_NOT_RECEIVING, replace(UP, purged_gtid_set=gtids(81)), replica("a", 80, io_state=ThreadState.OFF),
        ["server rebuild a"],
    ),
    "relay log is ahead": (
        K.REPLICA_BROKEN, UP, replica("a", 105, executed=90, sql_delay=timedelta(hours=1), **REFUSED),
        [RunSql, "server rejoin a"],
    ),
}  # fmt: skip


@pytest.mark.parametrize(("code", "top", "server", "expected"), CHANNELS.values(), ids=CHANNELS)
def test_start_is_advised_only_if_the_source_can_serve(
    code: K, top: Instance, server: Instance, expected: list[object]
) -> None:
    assert steps(advice(code, top, server)) == expected


def test_replica_that_a_copy_of_it_has_disconnected_is_not_rebuilt() -> None:
    original = replica("a", 80, **REFUSED)
    copy = replica("b", io_state=ThreadState.ON, server_id=original.server_id)
    text = advice(K.REPLICA_BROKEN, UP, original, copy).text
    assert text.startswith("give a:3306 its own server_id")
    assert "because b:3306 has the same" in text
    assert "rebuild" not in text


def test_replica_that_keeps_reconnecting_with_the_id_of_its_sibling_needs_no_other_network() -> None:
    twin = replica("a", io_state=ThreadState.CONNECTING, server_id=B.server_id)
    given = advice(K.REPLICA_NOT_RECEIVING, UP, twin, B, manual=by_hand("check the network"))
    assert given.text.startswith("give a:3306 its own server_id")


@pytest.mark.parametrize(
    ("sibling", "first_step"),
    [
        pytest.param(B, "server relocate a --below b", id="has them"),
        pytest.param(replace(B, purged_gtid_set=gtids(90)), "server rebuild a", id="has purged them too"),
        pytest.param(replace(B, reading=UNREADABLE), "server rebuild a", id="is down"),
        pytest.param(replica("b", io_state=ThreadState.OFF), "server rebuild a", id="is stopped"),
    ],
)
def test_purged_transactions_are_fetched_from_a_sibling_that_can_send_them(sibling: Instance, first_step: str) -> None:
    behind = replica("a", 80, heartbeat_period=timedelta(seconds=1), **REFUSED)
    given = advice(K.REPLICA_BROKEN, replace(UP, purged_gtid_set=gtids(90)), behind, sibling)
    assert steps(given)[0] == first_step
    assert "server rebuild a" in given.text


def test_replica_with_errant_transactions_is_rebuilt_although_a_sibling_has_the_purged_ones() -> None:
    errant = f"{A.server_uuid}:1-5"
    behind = replica("a", 80, heartbeat_period=timedelta(seconds=1), **REFUSED)
    behind = replace(behind, executed_gtid_set=f"{gtids(80)},{errant}", errant_gtid_set=errant)
    assert "relocate" not in advice(K.REPLICA_BROKEN, replace(UP, purged_gtid_set=gtids(90)), behind, B).text


def test_replica_that_its_intermediate_source_would_refuse_is_sent_to_the_primary() -> None:
    source = replace(B, purged_gtid_set=gtids(81))
    assert steps(advice(K.REPLICA_BROKEN, UP, replica("a", 80, source=B.key, **REFUSED), source)) == ["server rejoin a"]


def test_replica_that_still_follows_a_replaced_primary_rejoins() -> None:
    gone, left = replace(DETACHED, reading=UNREADABLE), replica("b", source=A.key)
    assert steps(advice(K.REPLICA_NOT_RECEIVING, UP, gone, left, role=Role.DEPOSED, about="b")) == ["server rejoin b"]


def test_primary_is_not_advised_to_rejoin_because_of_its_co_primary() -> None:
    top = replace(UP, channels=replica("p", source=A.key, io_state=ThreadState.OFF).channels, co_primary=True)
    read_later = replace(A, executed_gtid_set=gtids(101), purged_gtid_set=gtids(101), co_primary=True)
    assert steps(advice(K.REPLICA_NOT_RECEIVING, top, read_later, about="p")) == ["server replication start p"]


def test_failed_transaction_may_be_skipped() -> None:
    failed = replica("a", io_state=ThreadState.ON, sql_state=ThreadState.OFF, sql_errno=1062)
    assert "; or `primacy server replication skip a:3306` gives up" in advice(K.REPLICA_BROKEN, UP, failed).text


@pytest.mark.parametrize("server", [replica, mariadb_replica])
@pytest.mark.parametrize(("error", "worker_error"), [(1114, 0), (1021, 0), (3, 0), (1030, 0), (1026, 0), (1964, 1114)])
def test_applier_with_a_full_disk_needs_only_space(
    server: Callable[..., Instance], error: int, worker_error: int
) -> None:
    failed = server("a", io_state=ThreadState.ON, sql_state=ThreadState.OFF, sql_errno=error)
    workers = (ApplierWorker(1, worker_error, ""),) if worker_error else ()
    failed = replace(failed, channels=(replace(failed.channels[0], failed_workers=workers),))
    given = advice(K.REPLICA_BROKEN, UP if server is replica else mariadb_primary(reading=READ), failed)
    assert (len(given.options), steps(given)[1:]) == (1, ["server replication start a"])
    assert "disk space on a:3306" in given.text


@pytest.mark.parametrize("error", [1205, 1290, 1594])
def test_transaction_that_has_no_conflict_is_not_skipped(error: int) -> None:
    failed = replica("a", io_state=ThreadState.ON, sql_state=ThreadState.OFF, sql_errno=error)
    assert "replication skip" not in advice(K.REPLICA_BROKEN, UP, failed).text


@pytest.mark.parametrize("received", [90, 100, 120])
@pytest.mark.parametrize("kind", [K.REPLICA_BROKEN, K.ERRANT_TRANSACTIONS, K.REPLICA_LAGS, K.REPLICA_UNFIT])
def test_write_on_a_replica_has_one_advice_whichever_server_was_read_last(kind: K, received: int) -> None:
    errant = f"{A.server_uuid}:1-100000"  # Too many to be read.
    channel = replace(A.channels[0], sql_state=ThreadState.OFF, sql_errno=1062, received_gtid_set=gtids(received))
    broken = replace(A, executed_gtid_set=f"{gtids(80)},{errant}", errant_gtid_set=errant, channels=(channel,))

    assert steps(advice(kind, UP, broken, B)) == ["server errant export a", "server rebuild a"]


def test_relay_log_that_only_a_replica_has_is_applied_after_the_repair_of_its_applier() -> None:
    channel = replace(
        A.channels[0], io_state=ThreadState.OFF, sql_state=ThreadState.OFF, sql_errno=1062, received_gtid_set=gtids(120)
    )
    errant = f"{A.server_uuid}:1-100000"
    broken = replace(A, executed_gtid_set=f"{gtids(100)},{errant}", errant_gtid_set=errant, channels=(channel,))

    assert steps(advice(K.ERRANT_TRANSACTIONS, UP, broken, B))[1:] == [ByHand, RunSql, "server rebuild a"]


def test_missing_table_is_restored_with_its_rows_and_verified() -> None:
    failed = replica("a", io_state=ThreadState.ON, sql_state=ThreadState.OFF, sql_errno=1146)
    given = advice(K.REPLICA_BROKEN, UP, failed)
    assert steps(given) == [ByHand, "server replication start a", "verify a"]
    assert "they were in a temporary table: `primacy server rebuild a:3306`" in given.text


STOPPED_APPLIER: dict[str, Any] = {"sql_state": ThreadState.OFF, "heartbeat_period": timedelta(seconds=1)}


@pytest.mark.parametrize("error", [1594, 13121])
def test_damaged_relay_log_is_fetched_again(error: int) -> None:
    failed = replica("a", executed=90, io_state=ThreadState.ON, sql_errno=error, **STOPPED_APPLIER)
    assert steps(advice(K.REPLICA_BROKEN, UP, failed)) == ["server replication repoint a"]


def test_damaged_relay_log_is_kept_if_it_is_the_only_copy() -> None:
    failed = replica("a", 120, executed=90, io_state=ThreadState.OFF, sql_errno=1594, **STOPPED_APPLIER)
    assert "repoint" not in advice(K.REPLICA_BROKEN, UP, failed).text


@pytest.mark.parametrize("error", [1114, 1317, 13121])
def test_skip_is_not_advised_if_the_transaction_is_not_the_cause(error: int) -> None:
    failed = replica("a", io_state=ThreadState.ON, sql_state=ThreadState.OFF, sql_errno=error)
    assert "skip" not in advice(K.REPLICA_BROKEN, UP, failed).text


@pytest.mark.parametrize(("has_account", "work"), [(True, "current password"), (False, "set mysql.replication_user")])
def test_refused_password_is_renewed_on_all_replicas(has_account: bool, work: str) -> None:
    refused = replica("a", io_errno=1045)
    given = advice(K.REPLICA_NOT_RECEIVING, UP, refused, manual=by_hand("store it"), has_account=has_account)
    assert steps(given) == [ByHand, "server replication set-password p"]
    assert work in given.steps[0].text
    assert given.options[1].steps[-1] == advised.restart_replication(refused.key)


def test_writes_are_not_advised_on_a_primary_that_has_lost_transactions() -> None:
    closed = replace(UP, read_only=True, super_read_only=True)
    set_back = replace(closed, executed_gtid_set=gtids(90), setback=Setback(NOW, f"{uuid(1)}:91-100"))

    assert steps(advice(K.NO_WRITABLE_PRIMARY, closed, A, about="p")) == ["server read-only p off"]
    for code in (K.NO_WRITABLE_PRIMARY, K.PRIMARY_SET_BACK):
        assert steps(advice(code, set_back, A, about="p")) == ["failover p"]


def test_set_back_server_that_is_not_the_primary_is_saved_and_rebuilt() -> None:
    set_back = replace(DETACHED, setback=Setback(NOW, f"{uuid(1)}:5-9"))
    assert steps(advice(K.PRIMARY_SET_BACK, UP, set_back, role=Role.FENCED)) == [ByHand, "server rebuild a"]


@pytest.mark.parametrize(("error", "remedy"), [(1045, "current password"), (1129, "host_cache"), (3159, "TLS")])
def test_commits_that_wait_name_a_refused_login_before_a_server_that_is_down(error: int, remedy: str) -> None:
    refused = replica("b", io_state=ThreadState.CONNECTING, io_errno=error)
    given = advice(K.NO_WRITABLE_PRIMARY, UP, replace(A, reading=UNREADABLE), refused, about="p")
    assert steps(given) == [ByHand, f"server replication {'set-password p' if error == 1045 else 'restart b'}"]
    assert remedy in given.recommended.text


@pytest.mark.parametrize(
    ("applier", "remedy"), [(ThreadState.ON, "end the lock"), (ThreadState.OFF, "replication start")]
)
def test_commits_that_wait_for_full_relay_logs_get_the_remedy_of_the_applier(applier: ThreadState, remedy: str) -> None:
    full = replica("a", io_state=ThreadState.ON, sql_state=applier, is_relay_log_full=True)
    assert remedy in advice(K.NO_WRITABLE_PRIMARY, UP, full, about="p").recommended.text
    assert remedy not in advice(K.NO_WRITABLE_PRIMARY, UP, full, B, about="p").text


def test_commits_that_wait_name_the_replica_that_is_down() -> None:
    given = advice(K.NO_WRITABLE_PRIMARY, UP, replace(A, reading=UNREADABLE), about="p")
    assert given.text.startswith("start mysqld at a:3306; or `primacy policy set")


@pytest.mark.parametrize(("role", "needs_copy"), [(Role.DIVERGED, True), (Role.FENCED, False)])
def test_commits_that_wait_only_for_diverged_members_need_a_rebuild(role: Role, needs_copy: bool) -> None:
    servers = replace(UP, semi_sync=replace(SEMI_SYNC, clients=0)), replace(DETACHED, semi_sync=ACKER)
    given = advice(K.NO_WRITABLE_PRIMARY, *servers, role=role, about="p", durability=Durability.STRICT)
    assert ("server rebuild a" in steps(given)) is needs_copy


SILENT = replace(UNREADABLE, failure_kind=FailureKind.UNREACHABLE)
DOWN = replace(DETACHED, reading=SILENT, read_only=False)
MARIADB = mariadb_primary(reading=READ), mariadb_replica("a", channels=(), reading=SILENT)
PROMISES: dict[str, tuple[tuple[Instance, ...], dict[str, Any], list[object]]] = {
    "kept": ((UP, DOWN), {}, [StartServer]),
    "too old": ((UP, replace(DOWN, version="8.0.40")), {}, [Upgrade, StartServer, "server rejoin a"]),
    "not by policy": ((UP, DOWN), {"rejoin_automatically": False}, [StartServer, "server rejoin a"]),
    "not in this mode": ((UP, DOWN), {"mode": Mode.ADVISE}, [StartServer, "server rejoin a"]),
    "MariaDB": (MARIADB, {}, [StartServer]),
    "MariaDB without an account": (MARIADB, {"has_account": False}, [StartServer, ByHand, "server rejoin a"]),
}


@pytest.mark.parametrize(("servers", "given", "expected"), PROMISES.values(), ids=PROMISES)
def test_rejoin_is_promised_only_if_it_would_happen(
    servers: tuple[Instance, ...], given: dict[str, Any], expected: list[object]
) -> None:
    assert steps(advice(K.SERVER_DOWN, *servers, role=Role.DEPOSED, **given)) == expected


def test_upstream_is_accepted_by_its_name() -> None:
    importer, found = replace(UP, upstreams=(IMPORT,)), (Upstream(IMPORT, UpstreamState.FOUND),)
    given = advice(K.UPSTREAM_NOT_ACCEPTED, importer, A, about="p", channel="import", upstreams=found)
    assert steps(given) == ["cluster upstream accept shop --channel import"]


@pytest.mark.parametrize("code", [K.UPSTREAM_NOT_ACCEPTED, K.CAN_REJOIN, K.ERRANT_TRANSACTIONS])
def test_import_that_cannot_move_from_a_former_primary_is_corrected_or_removed(code: K) -> None:
    channel = replace(IMPORT, gtid_positioning=False)
    former, found = replace(DETACHED, upstreams=(channel,)), (Upstream(channel, UpstreamState.FOUND),)
    given = advice(code, UP, former, role=Role.FENCED, channel="import", upstreams=found)
    assert steps(given)[-2:] == [ByHand, "cluster upstream accept shop --channel import"]
    assert "set SOURCE_AUTO_POSITION = 1; then" in given.text
    assert "primacy cluster upstream remove shop --channel import" in given.options[1].text


@pytest.mark.parametrize("kind", [K.ERRANT_TRANSACTIONS, K.CAN_REJOIN, K.TRANSACTIONS_LOST, K.DATA_DRIFT])
def test_primary_is_never_advised_a_rebuild_or_a_rejoin(kind: K) -> None:
    options = advice(kind, UP, A, B, about="p").options
    methods = {step.method for option in options for step in option.steps if isinstance(step, Request)}
    assert options
    assert methods.isdisjoint((advised.rebuild(UP.key).method, advised.rejoin(UP.key).method))


@pytest.mark.parametrize(
    ("content", "facts", "expected"),
    [
        pytest.param(ErrantContent.NO_DATA, {}, True, id="flush"),
        pytest.param(ErrantContent.DATA, {}, False, id="rows"),
        pytest.param(ErrantContent.UNREADABLE, {}, False, id="purged"),
        pytest.param(ErrantContent.NO_DATA, {"errant_gtid_set": f"{B.server_uuid}:1"}, False, id="skip"),
        pytest.param(ErrantContent.NO_DATA, {"drift": (Drift(Cause.SKIPPED, ""),)}, False, id="drift"),
    ],
)
def test_only_own_transactions_without_data_are_harmless(
    content: ErrantContent, facts: dict[str, Any], expected: bool
) -> None:
    flushed = replace(A, role=Role.REPLICA, errant_gtid_set=f"{A.server_uuid}:1")
    assert has_only_harmless_errant(replace(flushed, **facts), content) is expected


def test_no_rebuild_is_advised_for_errant_transactions_before_they_are_read() -> None:
    flushed = replace(A, role=Role.REPLICA, errant_gtid_set=f"{A.server_uuid}:1")
    assert steps(advice(K.ERRANT_TRANSACTIONS, UP, flushed, B)) == [WaitUntil]


async def test_late_report_of_injected_transactions_leads_to_no_rebuild() -> None:
    flushed = replace(A, role=Role.REPLICA, errant_gtid_set=f"{A.server_uuid}:1")
    node = Node(FakeFleet(UP, flushed, B), Mode.OBSERVE)
    node.publish(record_of(UP, A, B))
    node.node_state.errant_contents = {(A.server_uuid, flushed.errant_gtid_set): ErrantContent.NO_DATA}
    reader = asyncio.create_task(ErrantTransactions(node.app).run())
    try:
        await eventually(lambda: node.node_state.errant_content(A), within=5)
    finally:
        reader.cancel()
    node.fleet.servers[A.key] = replace(flushed, errant_gtid_set="")
    node.probe()
    (advised_later,) = node.app.decisions.advice_for(
        CLUSTER, [Problem(K.ERRANT_TRANSACTIONS, A.key, "", NO_ADVICE)], ()
    )
    assert steps(advised_later) == [WaitUntil]


def _discard_statements(own: str, applied: str, known: str, *below: Instance, **channel: Any) -> tuple[str, ...]:
    """Return the SQL that is recommended for a MariaDB replica with the server ID 2 and a write of its own."""
    writer = mariadb_primary(reading=READ, mariadb_gtid_state=MariadbGtidState(binlog_state=known))
    state = MariadbGtidState(binlog_state=own, replica_position=applied)
    flushed = mariadb_replica("a", server_id=2, mariadb_gtid_state=state, **{"io_state": ThreadState.ON, **channel})
    node = Node(FakeFleet(writer, flushed, *below), Mode.ACT)
    node.publish(with_facts(record_of(writer, flushed, *below), flushed, drift=(Drift(Cause.WRITE_ON_REPLICA),)))
    (given,) = node.app.decisions.advice_for(CLUSTER, [Problem(K.DATA_DRIFT, flushed.key)], ())
    return next((step.statements for step in given.steps if isinstance(step, RunSql)), ())


def test_drift_of_a_replica_that_does_not_respond_is_no_reason_for_a_rebuild_yet() -> None:
    assert steps(advice(K.DATA_DRIFT, UP, replace(A, reading=UNREADABLE), B)) == [WaitUntil]


def test_reset_of_a_binary_log_keeps_the_last_gtid_of_each_former_primary() -> None:
    statements = _discard_statements("0-7-20,0-1-100,0-2-101", "0-1-100", "0-7-20,0-2-50,0-1-105")
    assert "SET @state = CONCAT('0-2-50,0-7-20,', @@gtid_slave_pos)" in statements


def test_reset_of_a_binary_log_is_not_advised_if_it_could_do_harm() -> None:
    states = "0-1-100,0-2-101", "0-1-100", "0-1-105"
    assert "RESET MASTER" in _discard_statements(*states)
    assert not _discard_statements(*states, io_state=ThreadState.OFF)
    assert not _discard_statements(*states, mariadb_replica("b", source=key("a")))
    assert not _discard_statements("0-1-40,0-2-101", "0-1-40", "0-2-100,0-1-105"), "it has applied nothing since"


@pytest.mark.parametrize(
    ("facts", "policy", "waits"),
    [
        pytest.param({"owes_writes": True}, {}, True, id="pending rollback"),
        pytest.param({"process": 1}, {}, True, id="restarted"),
        pytest.param({"process": 1}, {"reopen_restarted_primary": False}, False, id="disabled"),
        pytest.param({"owes_writes": True, "failed_kind": RecoveryKind.READ_ONLY_PRIMARY}, {}, False, id="failed"),
        pytest.param({}, {}, False, id="by an operator"),
    ],
)
def test_no_request_is_advised_that_a_reopening_would_overtake(
    facts: dict[str, Any], policy: dict[str, Any], waits: bool
) -> None:
    closed = replace(UP, read_only=True, process=2)
    node = Node(FakeFleet(closed, A), Mode.ACT, planning=Policy(**policy))
    node.publish(with_facts(record_of(closed, A), closed, **facts))
    (given,) = node.app.decisions.advice_for(CLUSTER, [Problem(K.NO_WRITABLE_PRIMARY, closed.key)], ())
    assert steps(given) == ([WaitUntil] if waits else ["server read-only p off"])
