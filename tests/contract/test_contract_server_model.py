"""The simulator's model of a server does what real servers do. Where they differ, the model is wrong.

A history runs on the model first. Real servers must then reach the model's state after each of its actions.
"""

import asyncio
from collections.abc import AsyncIterator
from copy import replace
from datetime import timedelta
from typing import Any

import pytest
import pytest_asyncio

from services.recovery.core.model import operations as op
from services.shared.topology.server import Flavor
from services.shared.topology.version import parse_version
from tests.contract.server_model.history import (
    HEARTBEAT,
    HOUR,
    Action,
    Cause,
    Event,
    History,
    Send,
    Write,
    attach,
    change_source,
    promote,
    random_history,
    repoint,
    restart,
    send,
)
from tests.contract.server_model.on_model import states_on_model
from tests.contract.server_model.on_servers import RealServers, real_servers
from tests.simulation.model.differences import RELEASES, Release

pytestmark = pytest.mark.asyncio(loop_scope="module")

IO, SQL = op.Threads.IO, op.Threads.SQL
CLUSTER = (*attach("b", "a"), *attach("c", "a"), Write("a", 1))
WAIT_FOR_REPLICAS = op.SetSemiSync(source=True, timeout=HOUR, wait_point="AFTER_SYNC")
ACKNOWLEDGE = op.SetSemiSync(replica=True)
WAITING_COMMIT = (Send("a", WAIT_FOR_REPLICAS), Write("a", 1))


@pytest_asyncio.fixture(
    scope="module",
    loop_scope="module",
    params=[
        pytest.param(
            Flavor.MYSQL,
            id="mysql",
            marks=pytest.mark.mysql,
        ),
        pytest.param(Flavor.MARIADB, id="mariadb", marks=pytest.mark.mariadb),
    ],
)
async def servers(request: pytest.FixtureRequest) -> AsyncIterator[RealServers]:
    async with real_servers(request.param) as running:
        yield running


def release_of(servers: RealServers) -> Release:
    """Return the newest modelled series that is not newer than the servers, with their version."""
    older, newer = RELEASES[servers.flavor]
    is_newer = parse_version(servers.version)[:2] >= parse_version(newer.version)[:2]
    return replace(newer if is_newer else older, version=servers.version)


async def check(servers: RealServers, *actions: Action, **options: tuple[str, ...]) -> None:
    history = History(actions, **options)
    await servers.follow(history, await asyncio.to_thread(states_on_model, history, release_of(servers)))


async def check_difference(servers: RealServers, field: str, *actions: Action, **options: tuple[str, ...]) -> None:
    """Check a history, and that the model would fail it with the other flavor's value in a field of `Release`."""
    release, history = release_of(servers), History(actions, **options)
    (other,) = (releases[-1] for flavor, releases in RELEASES.items() if flavor is not servers.flavor)
    wrong: dict[str, Any] = {field: getattr(other, field)}
    states = await asyncio.to_thread(states_on_model, history, release)
    await servers.follow(history, states)
    assert states != await asyncio.to_thread(states_on_model, history, replace(release, **wrong))


# The fields of `Release`.


async def test_binds_administrators(servers: RealServers) -> None:
    await check_difference(
        servers,
        "binds_administrators",
        Send("a", op.SetReadOnly(True)),
        Write("a", 1),
        Write("a", 2, privileged=True),
        Send("a", op.SetReadOnly(True, administrators=False)),
        Write("a", 3),
        Write("a", 5, privileged=True),
    )


async def test_shows_waiting_commits(servers: RealServers) -> None:
    actions = *WAITING_COMMIT, Send("a", op.SetSemiSync(source=False))
    if servers.flavor is Flavor.MYSQL:
        await check_difference(servers, "shows_waiting_commits", *actions)
    else:  # Its position is the end of its binary log by definition.
        await check(servers, *actions)


async def test_kill_ends_wait(servers: RealServers) -> None:
    ending = Cause("a", Event.KILL_APPLICATIONS), Send("a", op.SetSemiSync(source=False))
    await check_difference(servers, "kill_ends_wait", *WAITING_COMMIT, *ending)


async def test_a_kill_by_primacy_ends_no_wait(servers: RealServers) -> None:
    ending = send("a", op.KillSessions(), op.SetSemiSync(source=False))
    await check(servers, *WAITING_COMMIT, *ending)


async def test_a_commit_waits_after_an_interruption_of_the_wait(servers: RealServers) -> None:
    await check(servers, *send("a", WAIT_FOR_REPLICAS, op.InterruptWait()), Write("a", 1))


async def test_shutdown_acknowledges(servers: RealServers) -> None:
    await check_difference(servers, "shutdown_acknowledges", *WAITING_COMMIT, *restart("a", Event.SHUT_DOWN))


async def test_source_changes_while_the_applier_runs(servers: RealServers) -> None:
    change = change_source("b").for_io_thread_only()
    moving = send("c", change, op.StopReplica(IO), change, op.StartReplica())
    await check_difference(servers, "keeps_relay_log", *CLUSTER, *moving, Write("a", 2))


async def test_keeps_relay_log(servers: RealServers) -> None:
    await check_difference(
        servers,
        "keeps_relay_log",
        *CLUSTER,
        *(Send(replica, op.StopReplica(SQL)) for replica in "bc"),
        Write("a", 2),
        Cause("a", Event.KILL),
        *send("b", op.StopReplica(IO), op.StartReplica(SQL)),
        *restart("c"),
        Cause("a", Event.START),
    )


async def test_logs_filtered(servers: RealServers) -> None:
    chain = (*attach("b", "a"), *attach("c", "b"))
    writes = Write("a", 1), Write("a", 4), *repoint("c", "a"), Write("a", 5), Write("a", 8), *repoint("c", "b")
    await check_difference(servers, "logs_filtered", *chain, *writes, Write("a", 9), filtered=("b",))


async def test_failed_set_counts(servers: RealServers) -> None:
    await check_difference(
        servers,
        "failed_set_counts",
        *restart("a"),
        *WAITING_COMMIT,
        Send("a", op.SetReadOnly(True)),
        Cause("a", Event.KILL_PENDING_OPERATIONS),
        *send("a", op.SetSemiSync(source=False), op.SetReadOnly(False)),
        also=("a.has_initial_read_only",),
    )


async def test_wait_point(servers: RealServers) -> None:
    enable = Send("a", op.SetSemiSync(source=True, timeout=HOUR))
    await check_difference(servers, "wait_point", enable, Write("a", 1), Send("a", op.SetSemiSync(source=False)))


async def test_retry_count(servers: RealServers) -> None:
    action = Send("b", change_source("a", retry_count=None))
    if servers.flavor is Flavor.MYSQL:
        await check_difference(servers, "retry_count", action, also=("b.retry_count",))
    else:  # It does not report the number.
        await check(servers, action, also=("b.retry_count",))


async def test_fatal_error(servers: RealServers) -> None:
    """The source has purged what one replica lacks, and not what the other one lacks."""
    await check_difference(
        servers,
        "fatal_error",
        *CLUSTER,
        Send("b", op.StopReplica()),
        Write("a", 2),
        Send("c", op.StopReplica()),
        Cause("a", Event.PURGE),
        Write("a", 3),
        *(Send(replica, op.StartReplica()) for replica in "bc"),
        *repoint("b", "c"),
    )


# Semi-synchronous replication.


async def test_commits_wait_until_a_replica_acknowledges(servers: RealServers) -> None:
    await check(
        servers,
        Send("b", ACKNOWLEDGE),
        *CLUSTER,
        Send("a", WAIT_FOR_REPLICAS),
        Write("a", 2),
        Send("b", op.StopReplica(IO)),
        Write("a", 3),
        Send("b", op.StartReplica(IO)),
        also=("a.commit_wait",),
    )


async def test_a_replica_does_not_acknowledge_what_it_received_before(servers: RealServers) -> None:
    await check(
        servers,
        *CLUSTER,
        Send("a", WAIT_FOR_REPLICAS),
        Write("a", 2),
        *send("b", ACKNOWLEDGE, op.StopReplica(IO), op.StartReplica(IO)),
        Send("a", op.ReleaseCommits()),
    )


async def test_several_commits_wait(servers: RealServers) -> None:
    """At the default wait point. Not modelled: with `AFTER_SYNC`, MariaDB's second commit blocks its binary log."""
    await check(
        servers,
        Send("a", op.SetSemiSync(source=True, timeout=HOUR)),
        *(Write("a", row) for row in (1, 2, 3)),
        Send("b", ACKNOWLEDGE),
        *attach("b", "a"),
    )


async def test_a_source_falls_back_and_returns(servers: RealServers) -> None:
    await check(
        servers,
        Send("a", op.SetSemiSync(source=True, timeout=timedelta(milliseconds=200))),
        Write("a", 1),
        Write("a", 2),
        Send("a", op.SetSemiSync(timeout=HOUR, waits_without_replicas=True)),
        Send("b", ACKNOWLEDGE),
        *attach("b", "a"),
        Write("a", 3),
    )


async def test_falls_back_at_once(servers: RealServers) -> None:
    await check_difference(
        servers,
        "falls_back_at_once",
        Send("b", ACKNOWLEDGE),
        *attach("b", "a"),
        *send("a", WAIT_FOR_REPLICAS, op.SetSemiSync(waits_without_replicas=False)),
        Write("a", 1),
        Send("b", op.StopReplica()),
        Write("a", 2),
        Send("a", op.SetSemiSync(waits_without_replicas=True)),
        Write("a", 3),
        Send("a", op.SetSemiSync(source=False)),
    )


async def test_a_crash_commits_what_no_replica_has(servers: RealServers) -> None:
    await check(
        servers,
        Send("b", ACKNOWLEDGE),
        *CLUSTER,
        Send("a", WAIT_FOR_REPLICAS),
        *(Send(replica, op.StopReplica(IO)) for replica in "bc"),
        Write("a", 2),
        Cause("a", Event.KILL),
        *promote("b"),
        Write("b", 3),
        *repoint("c", "b"),
        Cause("a", Event.START),
        *attach("a", "b", using_gtid="current_pos"),
        Write("b", 5),
    )


async def test_an_applier_waits_for_acknowledgements_too(servers: RealServers) -> None:
    await check(
        servers,
        *attach("b", "a"),
        Send("b", WAIT_FOR_REPLICAS),
        Write("a", 1),
        Send("b", op.SetSemiSync(source=False)),
    )


# Fences and locks.


async def test_a_fence_with_a_waiting_commit(servers: RealServers) -> None:
    if servers.flavor is Flavor.MYSQL:
        fence = (
            Send("a", op.SetReadOnly(True)),
            Write("a", 2),
            *send("a", op.KillSessions(), op.SetSemiSync(source=False)),
        )
    else:
        fence = send("a", op.RefuseAllWrites(), op.InterruptWait(), op.RefuseAllWrites())
    await check(servers, *WAITING_COMMIT, *fence, Write("a", 3), Write("a", 5, privileged=True))


async def test_a_fenced_server_becomes_a_replica(servers: RealServers) -> None:
    fence = op.SetOfflineMode(True) if servers.flavor is Flavor.MYSQL else op.RefuseAllWrites()
    await check(
        servers,
        *CLUSTER,
        Send("a", fence),
        Write("a", 2),
        *promote("b"),
        Write("b", 3),
        *attach("a", "b", using_gtid="current_pos"),
        Write("a", 5, privileged=True),
    )


async def test_read_only_transactions_bind_every_account(servers: RealServers) -> None:
    await check(
        servers,
        Send("a", op.RefuseWriteTransactions()),
        Write("a", 1),
        Write("a", 2, privileged=True),
        Send("a", op.AllowWriteTransactions()),
        Write("a", 3),
    )


async def test_the_read_lock_blocks_clients_and_the_applier(servers: RealServers) -> None:
    await check(
        servers,
        *CLUSTER,
        *(Send(server, op.SetReadLock(True)) for server in "ab"),
        Write("a", 2),
        *(Send(server, op.SetReadLock(False)) for server in "ab"),
    )


# Channels.


async def test_a_delay_holds_transactions_in_the_relay_log(servers: RealServers) -> None:
    is_mysql = servers.flavor is Flavor.MYSQL
    threads = SQL if is_mysql else op.Threads.BOTH

    def set_delay(delay: timedelta) -> tuple[Action, ...]:
        change = op.SetDelay("", delay, is_mysql, HEARTBEAT)
        return send("b", change, op.StopReplica(threads), change, op.StartReplica(threads))

    await check(
        servers,
        *CLUSTER,
        *set_delay(HOUR),
        Write("a", 2),
        Send("b", op.StopReplica(IO)),
        *repoint("b", "c"),
        *set_delay(timedelta()),
    )


async def test_a_replica_is_ahead_of_its_new_source(servers: RealServers) -> None:
    await check(
        servers,
        *CLUSTER,
        Send("b", op.StopReplica()),
        Write("a", 2),
        *promote("b"),
        *repoint("c", "b"),
        Write("b", 3),
        Write("b", 5),
        *repoint("c", "b"),
    )


async def test_a_source_lacks_its_own_domain(servers: RealServers) -> None:
    """MariaDB accepts the replica, and refuses it at the first transaction of that domain."""
    await check(
        servers, *attach("c", "a"), Write("a", 1), Send("b", op.SetReadOnly(False)), *repoint("c", "b"), Write("b", 2)
    )


async def test_a_source_lacks_another_domain(servers: RealServers) -> None:
    """MariaDB sends its own domain, and refuses the replica at the first transaction of the other one."""
    await check(
        servers,
        *(Send(server, op.SetReadOnly(False)) for server in "bc"),
        Write("c", 1),
        Write("b", 2),
        *attach("b", "a"),
        *attach("c", "b", using_gtid="current_pos"),
        Write("b", 3),
        Write("a", 5),
        other_domain=("a", "c"),
    )


async def test_a_duplicate_row_stops_the_applier(servers: RealServers) -> None:
    await check(
        servers,
        *CLUSTER,
        Send("b", op.SetReadOnly(False)),
        Write("b", 2),
        Write("b", 2),
        Write("a", 2),
        Write("a", 3),
        *send("b", op.StartReplica(), op.StopReplica()),
        *attach("b", "c"),
    )


async def test_half_a_transaction_is_not_received(servers: RealServers) -> None:
    is_mysql = servers.flavor is Flavor.MYSQL
    await check(
        servers,
        *attach("b", "a"),
        Write("a", 1),
        Write("a", 2, large=True),
        Cause("a", Event.KILL),
        Send("b", op.StopReplica(IO)),
        *([Cause("b", Event.KILL_APPLIER)] if is_mysql else []),
        *promote("b"),
        Write("b", 3),
        also=("b.has_half",),
    )


@pytest.mark.parametrize("seed", range(4))
async def test_a_random_history(servers: RealServers, seed: int) -> None:
    history = random_history(seed, servers.flavor)
    await check(servers, *history.actions, filtered=history.filtered)
