"""Every other change: its statements, or why it is refused."""

from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from services.recovery.core.model.change import ChangeKind, ChangePlan, ChangeRefusal, ChangeRequest, ServerFix
from services.recovery.core.model.operations import ExpectSource, WaitForReplication
from services.recovery.core.model.servers.record import MemberRecord, StopCause
from services.recovery.core.procedures.changes.context import ChangeContext, QuerySession, ServerDetails
from services.recovery.core.procedures.changes.procedure import plan_change
from services.shared.topology.channel import ChannelSettings, ThreadState
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.role import Role
from services.shared.topology.server import SemiSync, ServerSettings
from tests.support.recovery.topologies import (
    READ,
    UNREADABLE,
    P,
    cluster_of,
    gtids,
    key,
    mariadb_replica,
    primary,
    record_of,
    replica,
    uuid,
)

ON, OFF = ThreadState.ON, ThreadState.OFF
PERIOD = timedelta(seconds=1)
ALIVE = primary(reading=READ)
SOURCE = "CHANGE REPLICATION SOURCE TO SOURCE_HOST = "


def running(name: str = "a", received: int = 100, **changes: Any) -> Instance:
    return replica(name, received, **{"io_state": ON, "heartbeat_period": PERIOD, **changes})


def stopped(**changes: Any) -> Instance:
    return running(**{"io_state": OFF, "sql_state": OFF, **changes})


def planned(
    kind: ChangeKind, *instances: Instance, of: str = "a", details: ServerDetails | None = None, **facts: Any
) -> ChangePlan:
    context = ChangeContext(
        cluster_of(ALIVE, *instances, record=record_of(ALIVE)), ChangeRequest(kind, key(of), **facts)
    )
    return plan_change(replace(context, details=details or ServerDetails()))


def sent(plan: ChangePlan) -> list[str]:
    assert plan.refusal is None, plan.refusal_reason
    return [statement for step in plan.steps for statement in step.statements]


K, R = ChangeKind, ChangeRefusal
ACKER = SemiSync(replica_enabled=True)
STATEMENTS = [
    pytest.param(planned(K.START_REPLICATION, stopped()), ["START REPLICA"], id="start"),
    pytest.param(
        planned(K.START_REPLICATION, running(io_state=ThreadState.CONNECTING)),
        ["STOP REPLICA IO_THREAD", "START REPLICA"],
        id="start one that waits for its next attempt to connect",
    ),
    pytest.param(
        planned(K.START_REPLICATION, mariadb_replica("a", executed=90, io_state=ThreadState.CONNECTING, sql_state=OFF)),
        ["START ALL SLAVES"],
        id="start one that would lose its relay log with a new connection",
    ),
    pytest.param(
        planned(K.START_REPLICATION, stopped(semi_sync=SemiSync(True, replica_enabled=False, priority=1))),
        [
            "SET GLOBAL rpl_semi_sync_source_enabled = OFF",
            "SET GLOBAL rpl_semi_sync_replica_enabled = ON",
            "START REPLICA",
        ],
        id="start one that is to acknowledge",
    ),
    pytest.param(
        planned(
            K.START_REPLICATION,
            stopped(semi_sync=SemiSync(replica_enabled=True, priority=1), promotion_rule=PromotionRule.MUST_NOT),
        ),
        ["SET GLOBAL rpl_semi_sync_replica_enabled = OFF", "START REPLICA"],
        id="start one that must not be promoted",
    ),
    pytest.param(
        planned(K.START_REPLICATION, stopped(semi_sync=SemiSync(replica_enabled=False, priority=0))),
        ["START REPLICA"],
        id="start one without a priority",
    ),
    pytest.param(planned(K.STOP_REPLICATION, running()), ["STOP REPLICA"], id="stop"),
    pytest.param(
        planned(K.STOP_REPLICATION, running(), nicely=True),
        ["STOP REPLICA IO_THREAD", "START REPLICA SQL_THREAD", "STOP REPLICA"],
        id="stop nicely",
    ),
    pytest.param(planned(K.RESTART_REPLICATION, running()), ["STOP REPLICA", "START REPLICA"], id="restart"),
    pytest.param(planned(K.RESET_REPLICA, running()), ["STOP REPLICA", "RESET REPLICA ALL FOR CHANNEL ''"], id="reset"),
    pytest.param(
        planned(K.DETACH, running()),
        [
            "STOP REPLICA",
            f"{SOURCE}'//p', SOURCE_PORT = 3306, SOURCE_HEARTBEAT_PERIOD = 1.000 FOR CHANNEL ''",
        ],
        id="detach",
    ),
    pytest.param(
        planned(K.DETACH, running(gtid_positioning=False)),
        [
            "STOP REPLICA",
            f"{SOURCE}'//p', SOURCE_PORT = 3306, SOURCE_LOG_FILE = '<file>', SOURCE_LOG_POS = <position>,"
            " SOURCE_AUTO_POSITION = 0, SOURCE_HEARTBEAT_PERIOD = 1.000 FOR CHANNEL ''",
        ],
        id="detach by file and offset",
    ),
    pytest.param(
        planned(K.CHANGE_DELAY, running(), delay=timedelta(seconds=7)),
        [
            "STOP REPLICA SQL_THREAD",
            "CHANGE REPLICATION SOURCE TO SOURCE_DELAY = 7 FOR CHANNEL ''",
            "START REPLICA SQL_THREAD",
        ],
        id="delay",
    ),
    pytest.param(
        planned(
            K.SKIP_TRANSACTION,
            running(sql_state=OFF, sql_errno=1062),
            details=ServerDetails(failed_transaction=f"{uuid(1)}:7"),
        ),
        [
            "STOP REPLICA",
            f"SET gtid_next = '{uuid(1)}:7'",
            "BEGIN",
            "COMMIT",
            "SET gtid_next = 'AUTOMATIC'",
            "START REPLICA",
        ],
        id="skip",
    ),
    pytest.param(
        planned(K.SKIP_TRANSACTION, running(sql_state=OFF, sql_errno=1062, gtid_positioning=False)),
        ["STOP REPLICA", "SET GLOBAL sql_replica_skip_counter = 1", "START REPLICA"],
        id="skip by file and offset",
    ),
    pytest.param(
        planned(K.INJECT_EMPTY, running(executed_gtid_set=f"{gtids(100)},{uuid(9)}:3-4"), force=True),
        [
            statement
            for number in (3, 4)
            for statement in (
                f"SET gtid_next = '{uuid(9)}:{number}'",
                "BEGIN",
                "COMMIT",
                "SET gtid_next = 'AUTOMATIC'",
            )
        ],
        id="inject",
    ),
    pytest.param(
        planned(K.SET_READ_ONLY, of="p"),
        ["SET GLOBAL super_read_only = ON"],
        id="read-only",
    ),
    pytest.param(
        planned(K.SET_READ_ONLY, replace(ALIVE, read_only=True), running(), of="p", read_only=False),
        ["SET GLOBAL read_only = OFF"],
        id="writable",
    ),
    pytest.param(
        planned(K.SET_READ_ONLY, replace(ALIVE, settings=ServerSettings(offline_mode=True)), of="p", read_only=False),
        ["SET GLOBAL read_only = OFF", "SET GLOBAL offline_mode = OFF"],
        id="writable after half a fence",
    ),
    pytest.param(
        planned(K.KILL_QUERY, connection_id=7, of="p", details=ServerDetails(session=QuerySession(7, "app", "Query"))),
        ["KILL QUERY 7"],
        id="kill",
    ),
    pytest.param(
        planned(K.SET_SEMI_SYNC, running(semi_sync=SemiSync(replica_enabled=False)), replica_side=True),
        ["SET GLOBAL rpl_semi_sync_replica_enabled = ON", "STOP REPLICA IO_THREAD", "START REPLICA IO_THREAD"],
        id="acknowledge",
    ),
    pytest.param(
        planned(K.SET_SEMI_SYNC, running(semi_sync=ACKER, channels=()), replica_side=False),
        ["SET GLOBAL rpl_semi_sync_replica_enabled = OFF"],
        id="no longer acknowledge, without a channel",
    ),
]


@pytest.mark.parametrize(("plan", "statements"), STATEMENTS)
def test_change_consists_of_these_statements(plan: ChangePlan, statements: list[str]) -> None:
    assert sent(plan) == statements


ACKERS = SemiSync(source_enabled=True, wait_for_replica_count=1)
REFUSED = [
    pytest.param(planned(K.START_REPLICATION, running()), R.NOTHING_TO_DO, id="it runs"),
    pytest.param(planned(K.START_REPLICATION, stopped(source=key("//p"))), R.DETACHED, id="start detached"),
    pytest.param(planned(K.DETACH, stopped(source=key("//p"))), R.NOTHING_TO_DO, id="detached already"),
    pytest.param(planned(K.REATTACH, running()), R.NOTHING_TO_DO, id="attached already"),
    pytest.param(planned(K.REATTACH, stopped()), R.NOT_DETACHED, id="not detached"),
    pytest.param(planned(K.DETACH, running(heartbeat_period=None)), R.SETTING_LOST, id="heartbeat not read"),
    pytest.param(
        planned(K.STOP_REPLICATION, running(sql_delay=timedelta(hours=1)), nicely=True), R.DELAYED, id="delayed"
    ),
    pytest.param(planned(K.STOP_REPLICATION, stopped()), R.NOTHING_TO_DO, id="stands still"),
    pytest.param(planned(K.SKIP_TRANSACTION, running()), R.NOT_FAILED, id="nothing failed"),
    pytest.param(
        planned(K.SKIP_TRANSACTION, running(sql_state=OFF, sql_errno=1)), R.UNKNOWN_TRANSACTION, id="which is not told"
    ),
    pytest.param(planned(K.CHANGE_DELAY, running()), R.NOTHING_TO_DO, id="the same delay"),
    pytest.param(
        planned(K.CHANGE_DELAY, stopped(), delay=timedelta(seconds=7)), R.NOT_A_REPLICA, id="relay logs at stake"
    ),
    pytest.param(planned(K.ENABLE_GTID, running()), R.NOTHING_TO_DO, id="GTID already"),
    pytest.param(planned(K.ENABLE_GTID, running(gtid_positioning=False, gtid_mode="OFF")), R.NO_GTID, id="GTID off"),
    pytest.param(planned(K.DISABLE_GTID, running(settings=ChannelSettings(gtid_only=True))), R.NO_GTID, id="GTID only"),
    pytest.param(planned(K.INJECT_EMPTY, running()), R.NOTHING_TO_DO, id="nothing errant"),
    pytest.param(
        planned(K.INJECT_EMPTY, running(executed_gtid_set=f"{gtids(100)},{uuid(9)}:1-201")), R.TOO_MANY, id="too many"
    ),
    pytest.param(
        planned(K.INJECT_EMPTY, running(), gtid_set=f"{uuid(9)}:1"), R.NOT_ERRANT, id="not errant, though named"
    ),
    pytest.param(planned(K.INJECT_EMPTY, running(), gtid_set="x"), R.NOT_ERRANT, id="no set"),
    pytest.param(planned(K.SET_READ_ONLY, running()), R.NOTHING_TO_DO, id="read-only already"),
    pytest.param(planned(K.SET_READ_ONLY, running(), read_only=False), R.SECOND_WRITER, id="a replica"),
    pytest.param(
        planned(K.SET_READ_ONLY, running(channels=()), read_only=False), R.SECOND_WRITER, id="not the primary"
    ),
    pytest.param(
        planned(K.SET_READ_ONLY, replace(ALIVE, read_only=True), running(read_only=None), of="p", read_only=False),
        R.SECOND_WRITER,
        id="another one may be writable",
    ),
    pytest.param(
        planned(
            K.SET_READ_ONLY,
            replace(ALIVE, read_only=True),
            running(channels=(), reading=UNREADABLE, read_only=False),
            of="p",
            read_only=False,
        ),
        R.SECOND_WRITER,
        id="a writable server does not respond",
    ),
    pytest.param(planned(K.KILL_QUERY, connection_id=7, of="p"), R.NO_SUCH_SESSION, id="no session"),
    *(
        pytest.param(
            planned(K.KILL_QUERY, connection_id=7, of="p", details=ServerDetails(session=session)),
            R.PROTECTED_SESSION,
            id=f"session of {session.user or 'ours'}",
        )
        for session in (
            QuerySession(7, "system user", "Query"),
            QuerySession(7, "repl", "Binlog Dump GTID"),
            QuerySession(7, "primacy", "Sleep", ours=True),
        )
    ),
    pytest.param(
        planned(K.SET_SEMI_SYNC, replace(ALIVE, semi_sync=ACKERS), running(semi_sync=ACKER), replica_side=False),
        R.TOO_FEW_ACKNOWLEDGE,
        id="the last one that acknowledges",
    ),
    pytest.param(
        planned(
            K.SET_SEMI_SYNC,
            replace(ALIVE, semi_sync=SemiSync(source_enabled=False, wait_for_replica_count=1)),
            running(),
            of="p",
            source_side=True,
        ),
        R.TOO_FEW_ACKNOWLEDGE,
        id="nobody would acknowledge",
    ),
    pytest.param(planned(K.SET_SEMI_SYNC, running(), replica_side=True), R.UNSUPPORTED, id="no plugin"),
    pytest.param(planned(K.MAKE_CO_PRIMARY, running()), R.NO_CREDENTIALS, id="no account"),
    pytest.param(planned(K.MAKE_CO_PRIMARY, running(read_only=False)), R.WRITABLE, id="a second writer"),
    pytest.param(
        planned(K.MAKE_CO_PRIMARY, running(source=key("b")), running("b")), R.SOURCE_IS_REPLICA, id="not at the top"
    ),
]


@pytest.mark.parametrize(("plan", "refusal"), REFUSED)
def test_change_that_must_not_be_is_refused_by_name(plan: ChangePlan, refusal: ChangeRefusal) -> None:
    assert (plan.refusal, plan.steps) == (refusal, ()), plan.refusal_reason


def test_second_direction_of_a_pair_has_the_settings_of_the_first() -> None:
    settings = ChannelSettings(user="repl", connect_retry=timedelta(seconds=7), get_public_key=True)
    plan = planned(K.MAKE_CO_PRIMARY, running(settings=settings), details=ServerDetails(replication_user="other"))
    (step,) = plan.steps
    assert step.instance == P
    assert step.statements[0] == (
        f"{SOURCE}'a', SOURCE_PORT = 3306, SOURCE_AUTO_POSITION = 1, SOURCE_USER = 'other', SOURCE_PASSWORD = '***',"
        " SOURCE_HEARTBEAT_PERIOD = 1.000, SOURCE_SSL = 0, SOURCE_CONNECT_RETRY = 7, GET_SOURCE_PUBLIC_KEY = 1"
        " FOR CHANNEL ''"
    )
    assert step.undo_statements[-1] == "RESET REPLICA ALL FOR CHANNEL ''"


def test_step_that_expects_a_source_names_the_one_it_leads_to() -> None:
    """Tried again after its connection broke, it finds the channel there, and takes that for its own doing."""
    plans = [planned(K.DETACH, running()), planned(K.REATTACH, stopped(source=key("//p"))),
             planned(K.DISABLE_GTID, running()), planned(K.REPOINT, running())]  # fmt: skip
    for plan in plans:
        assert [(not step.get_operations(ExpectSource), step.source is None) for step in plan.steps] == [(False, False)]


def test_every_kind_of_change_has_a_planner() -> None:
    for kind in ChangeKind:
        planned(kind, running(), running("b"), target=key("b"))


def test_instance_that_is_not_known_is_not_changed() -> None:
    assert planned(K.START_REPLICATION, of="nobody").refusal is R.UNREACHABLE


@pytest.mark.parametrize(
    ("role", "cause", "statements"),
    [
        (Role.REPLICA, StopCause.RESTART, ["STOP REPLICA"]),
        (Role.LEFT, StopCause.PERMANENT, ["STOP REPLICA"]),
        (Role.REPLICA, StopCause.PERMANENT, ["STOP REPLICA"]),
        (Role.REPLICA, StopCause.OPERATOR, []),
    ],
)
def test_stopped_replica_is_stopped_again_if_primacy_would_start_it(
    role: Role, cause: StopCause, statements: list[str]
) -> None:
    server, record = stopped(never_started=True), record_of(ALIVE)
    member = MemberRecord(server.server_uuid, server.key, role, server.process, stop_cause=cause)
    cluster = cluster_of(ALIVE, server, record=replace(record, members=(*record.members, member)))
    plan = plan_change(ChangeContext(cluster, ChangeRequest(K.STOP_REPLICATION, server.key, nicely=True)))
    assert [statement for step in plan.steps for statement in step.statements] == statements


@pytest.mark.parametrize("variables", [{"init_connect": "1"}, {"read_only": "OFF"}, {"sync_binlog": "1, x = 1"}])
def test_only_what_a_preflight_asks_for_is_persisted(variables: dict[str, str]) -> None:
    assert planned(K.CONFIGURE_SERVERS, running(), fixes={key("a"): ServerFix(variables)}).refusal is R.UNSUPPORTED


def test_fixes_do_not_reach_another_cluster() -> None:
    other, fixes = replace(running(), cluster_id="other"), {key("a"): ServerFix({"sync_binlog": "1"})}
    assert planned(K.CONFIGURE_SERVERS, other, of="p", fixes=fixes).refusal is R.UNSUPPORTED


def test_fixes_start_no_stopped_channel_and_do_not_close_the_primary() -> None:
    fixes = {
        key("a"): ServerFix({"replica_net_timeout": "10"}, channel_timers=True),
        key("p"): ServerFix({"read_only": "ON"}, super_read_only=True),
    }
    assert sent(planned(K.CONFIGURE_SERVERS, stopped(), fixes=fixes)) == ["SET PERSIST_ONLY read_only = ON"]


@pytest.mark.parametrize("kind", [K.START_REPLICATION, K.RESTART_REPLICATION])
@pytest.mark.parametrize("source", [ALIVE, primary()], ids=["up", "down"])
def test_start_does_not_wait_for_a_source_that_is_down(kind: ChangeKind, source: Instance) -> None:
    cluster = cluster_of(source, stopped(), record=record_of(source))
    (step,) = plan_change(ChangeContext(cluster, ChangeRequest(kind, key("a")))).steps
    assert isinstance(step.operations[-1], WaitForReplication) is (source is ALIVE)


@pytest.mark.parametrize(("is_same_server", "refusal"), [(True, R.NOT_A_REPLICA), (False, None)])
def test_primary_is_recognised_while_discovery_lists_it_under_another_name(is_same_server: bool, refusal) -> None:
    listed = replace(ALIVE if is_same_server else running(), other_endpoints=(key("alias"),))
    cluster = cluster_of(ALIVE, listed, record=record_of(replace(ALIVE, key=key("alias"))))
    request = ChangeRequest(K.DRAIN_CLIENTS, listed.key, timeout=timedelta(seconds=1))
    assert plan_change(ChangeContext(cluster, request)).refusal is refusal


REPL = ServerDetails(replication_user="repl")


def test_new_password_goes_to_refused_replicas_first_and_only_to_channels_of_that_account() -> None:
    refused = running("c", io_state=ThreadState.CONNECTING, io_errno=1045)
    other_account, down = running("b", settings=ChannelSettings(user="backup")), running("d", reading=UNREADABLE)
    plan = planned(K.SET_PASSWORD, running(), other_account, refused, down, of="p", details=REPL)
    assert [(step.instance, step.lane) for step in plan.steps] == [(key("c"), 1), (key("a"), 1)]
    assert [left.instance for left in plan.left_out] == [key("d")]


@pytest.mark.parametrize(
    ("server", "starts"),
    [
        (running(), ["START REPLICA IO_THREAD"]),
        (running(sql_state=OFF), ["START REPLICA IO_THREAD"]),
        (stopped(), []),
        (running(io_state=OFF, io_errno=1045), ["START REPLICA IO_THREAD"]),
        (mariadb_replica("a", io_state=ON), ["START ALL SLAVES"]),
    ],
)
def test_new_password_starts_no_thread_that_an_operator_has_stopped(server: Instance, starts: list[str]) -> None:
    statements = sent(planned(K.SET_PASSWORD, server, details=REPL))
    assert [statement for statement in statements if statement.startswith("START")] == starts


@pytest.mark.parametrize("details", [ServerDetails(), replace(REPL, has_other_password=True)])
def test_password_that_the_leader_lacks_is_given_to_no_replica(details: ServerDetails) -> None:
    assert planned(K.SET_PASSWORD, running(), of="p", details=details).refusal is R.NO_CREDENTIALS
