"""A switchover leaves no XA transaction that the old primary could still commit, on real servers."""

import asyncio
import itertools
import threading
from contextlib import suppress
from copy import replace
from datetime import timedelta

import pymysql
import pytest

from lab import Flavor
from lab.eventually import eventually
from services.recovery.core.model.recovery import RecoveryOptions
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepKind
from services.shared.registry.policy import DEFAULT_POLICY
from tests.support.recovery.lab_world import LabWorld, is_writable, key_of, new_recovery, rows, told


@pytest.fixture(params=[pytest.param(f, marks=getattr(pytest.mark, f.value), id=f.value) for f in Flavor])
async def world(request, lab):
    world = await LabWorld.of(await lab.deploy("p -> r1", flavor=request.param, semi_sync=True))
    yield world
    world.executor.stop()


def preparation(number):
    write = f"INSERT INTO app.writes (id) VALUES ({number})"
    return f"XA START 'x{number}'", write, f"XA END 'x{number}'", f"XA PREPARE 'x{number}'"


async def test_prepared_transaction_prevents_a_switchover_until_it_has_ended(world):
    p, r1 = world.fleet
    await p.execute(*preparation(1))
    refused = await world.switch_over(RecoveryOptions(key_of(r1)))
    assert "prepared XA transactions (1)" in refused.error, told(refused)
    assert refused.last_step(StepKind.BLOCK) is None
    await p.execute("XA COMMIT 'x1'")

    # This one begins after the first check, and its session stays open.
    with p.connect(account=world.fleet.credentials.app) as manager:

        async def prepare():
            for statement in preparation(2):
                await asyncio.to_thread(manager.query, statement)

        world.after[StepKind.AWAIT_WRITES] = prepare
        rolled_back = await world.switch_over(RecoveryOptions(key_of(r1)))
    assert "prepared XA transactions (1)" in rolled_back.error, told(rolled_back)
    assert (await is_writable(p), await is_writable(r1)) == (True, False)
    await p.execute("XA COMMIT 'x2'")

    world.after.clear()
    finished = await world.switch_over(RecoveryOptions(key_of(r1)))
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    assert await rows(r1) == [1, 2]


async def test_busy_transaction_managers_finish_their_commits_before_the_promotion(world):
    p, r1 = world.fleet
    numbers, committed, stop = itertools.count(1), [], threading.Event()

    def manage():
        """Like a client of a router, which holds new connections back until the promotion."""
        with suppress(pymysql.MySQLError), p.connect(account=world.fleet.credentials.app) as session:
            while not stop.wait(0.05):
                number = next(numbers)
                for statement in preparation(number):
                    session.query(statement)
                stop.wait(0.1)  # The other participants prepare.
                session.query(f"XA COMMIT 'x{number}'")
                committed.append(number)

    managers = [threading.Thread(target=manage) for _ in range(8)]
    for manager in managers:
        manager.start()
    try:
        await eventually(lambda: len(committed) > 16, within=20)
        finished = await world.switch_over(RecoveryOptions(key_of(r1)))
    finally:
        stop.set()
        await asyncio.gather(*(asyncio.to_thread(manager.join) for manager in managers))
    assert finished.state is RecoveryState.SUCCEEDED, told(finished)
    assert not await p.query("XA RECOVER")
    assert await rows(r1) == sorted(committed)


async def test_open_transaction_cannot_be_prepared_after_a_switchover_without_a_drain(world):
    p, r1 = world.fleet
    *beginning, prepare = preparation(1)
    recovery = replace(new_recovery(key_of(p), 7, RecoveryKind.SWITCHOVER), options=RecoveryOptions(key_of(r1)))
    with p.connect(account=world.fleet.credentials.app) as manager:
        for statement in beginning:
            manager.query(statement)
        await world.look()
        finished = await world.execute(recovery, replace(DEFAULT_POLICY, client_drain_timeout=timedelta()))
        assert finished.state is RecoveryState.SUCCEEDED, told(finished)
        with pytest.raises(pymysql.MySQLError):
            manager.query(prepare)
