"""Failovers, rejoins and moves without GTIDs, under load; the test itself compares all rows after each."""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from functools import partial
from pathlib import Path

import pytest

from lab import Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import Operator, named_shop, suite_of
from lab.nodes.suite import Suite
from lab.replication import fail_receiver, is_replicating, switch_gtid_off
from lab.writer import Writer

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(400)]

_OPTIONS = ("--max-binlog-size=65536", "--replica-parallel-workers=4", "--replica-preserve-commit-order=ON")
_WITHOUT_GTIDS = ("--gtid-mode=OFF", "--read-only=ON")


@contextmanager
def _load(primary: LabInstance, first_id: int) -> Iterator[list[Writer]]:
    """Run three writers, so that transactions are committed in groups, and applied in parallel."""
    with ExitStack() as stack:
        starts = range(first_id, first_id + 300_000, 100_000)
        yield [stack.enter_context(Writer([primary], first_id=start, pause_s=0.01)) for start in starts]


async def _write_more(writers: list[Writer]) -> None:
    count = sum(writer.count for writer in writers)
    await eventually(lambda: sum(writer.count for writer in writers) > count + 250, within=60)


async def _rows(server: LabInstance) -> list[int]:
    return [row["id"] for row in await server.query("SELECT id FROM app.writes ORDER BY id")]


async def _await_equal_rows(primary: LabInstance, *replicas: LabInstance) -> None:
    async def has_all(replica: LabInstance) -> bool:
        return await _rows(replica) == await _rows(primary) and await is_replicating(replica)

    for replica in replicas:
        await eventually(partial(has_all, replica), within=60)


async def _source_port(replica: LabInstance) -> int:
    return int((await replica.query("SHOW REPLICA STATUS"))[0]["Source_Port"])


async def _await_drift(suite: Suite, *servers: LabInstance) -> None:
    async def has_only_these() -> bool:
        members = (await suite.node(1).health("shop")).clusters[0].members
        return {member.endpoint for member in members if member.drift} == {server.endpoint for server in servers}

    await eventually(has_only_these, within=60, message=suite.logs)


async def _shop_without_gtids(suite: Suite, fleet: Fleet) -> Operator:
    operator = await named_shop(suite, fleet)
    await switch_gtid_off(*fleet)
    await suite.caught_up()
    return operator


async def test_failover_keeps_a_chain_that_is_behind_and_refuses_servers_that_are_ahead(
    lab: Lab, tmp_path: Path
) -> None:
    p, new, ahead, behind, below = fleet = await lab.deploy("p -> new ahead behind(below)", options=_OPTIONS)
    # Not the default: it protects no cluster without GTIDs.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator = await _shop_without_gtids(suite, fleet)
        await operator.run("server rule set {ahead} must-not")
        await operator.run("policy set shop --no-verify-drift --reason test")
        with _load(p, 1) as writers:
            for replica in (behind, new):
                await _write_more(writers)
                await fail_receiver(replica, p)
                await new.execute("FLUSH LOCAL BINARY LOGS")
            await _write_more(writers)
            await suite.caught_up()
            p.kill()

        roles = {"p": "deposed", "new": "primary", "ahead": "diverged", "behind": "replica", "below": "replica"}
        await operator.await_roles("shop", roles)
        with _load(new, 1_000_000) as writers:
            await _write_more(writers)
        await _await_equal_rows(new, behind, below)
        failover = next(recovery for recovery in await suite.node(1).recoveries() if recovery.epoch == 2)
        assert list(failover.lost_replicas) == [ahead.endpoint]
        assert failover.loss.state == failover.loss.STATE_UNKNOWN

        await _await_drift(suite, behind)
        await operator.run("policy set shop --verify-drift --reason test")
        await _await_drift(suite)

        await p.start(*_WITHOUT_GTIDS)
        await operator.await_roles("shop", roles | {"p": "diverged"})
        for server in (p, ahead):
            rows = await _rows(server)
            assert set(rows) - set(await _rows(new))
            assert rows[-1] < 1_000_000
        assert "by commit times" in " ".join((await operator.run("server rejoin {ahead}", code=1)).split())


async def test_replica_moves_anywhere_and_a_former_primary_rejoins(lab: Lab, tmp_path: Path) -> None:
    p, a, c, b = fleet = await lab.deploy("p -> a(c) b", options=_OPTIONS)
    # Not the default: it protects no cluster without GTIDs.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator = await _shop_without_gtids(suite, fleet)
        await operator.run("server rule set {a} prefer")
        with _load(p, 1) as writers:
            await _write_more(writers)

            # Discovery may not have read the setting yet, so the step checks it again.
            await b.execute("STOP REPLICA", "SET GLOBAL replica_preserve_commit_order = OFF", "START REPLICA")
            await operator.run("server relocate {c} --below {b}", code=1)
            assert (await _source_port(c), await is_replicating(c)) == (a.port, True)
            await b.execute("STOP REPLICA", "SET GLOBAL replica_preserve_commit_order = ON", "START REPLICA")
            await _await_drift(suite)

            async def is_planned() -> bool:
                return "commit times" in await operator.run("server relocate {c} --below {b} --plan", code=None)

            await eventually(is_planned, within=90)
            await operator.run("server relocate {c} --below {b}")
            assert await _source_port(c) == b.port
            await _write_more(writers)
            await _await_drift(suite, c)

            async def is_below_other_source() -> bool:
                return await _source_port(c) != b.port and await is_replicating(c)

            await suite.caught_up()
            b.kill()
            await eventually(is_below_other_source, within=60, message=suite.logs)
            await _write_more(writers)
        await _await_equal_rows(p, a, c)

        p.kill()
        await operator.await_roles("shop", {"p": "deposed", "a": "primary", "b": "left", "c": "replica"})
        with _load(a, 1_000_000) as writers:
            await _write_more(writers)
            await p.start("--gtid-mode=OFF")  # It starts writable, and is fenced first.
            # Otherwise a replica that has crashed can fetch events twice: its stored file position is not up to date.
            await b.start(*_WITHOUT_GTIDS, "--relay-log-recovery=ON")
            await operator.await_roles("shop", {"p": "replica", "a": "primary", "b": "replica", "c": "replica"})
            await _write_more(writers)
        await _await_equal_rows(a, p, b, c)
