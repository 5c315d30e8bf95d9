"""What a recovery reads again before it decides who follows whom."""

import asyncio
from copy import replace
from datetime import timedelta

from services.recovery.controller.current_readings import CurrentReadings
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.model.steps.freeze import FreezeCommand
from services.recovery.core.procedures.engine.machine import RecoveryMachine
from services.shared.topology.instance import Instance
from services.shared.topology.reading import Reading, Suspicion
from tests.support.recovery.executor import FakeExecutor
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import CLUSTER, NOW, P, key, names, primary, replica, snapshot


class CountingExecutor(FakeExecutor):
    """Reads a server as it is now; notes whom it was asked for."""

    def __init__(self, *servers: Instance) -> None:
        super().__init__(FakeFleet(*servers))
        self.read_hosts: list[str] = []

    async def read(self, instance: Instance, *, settings: bool = False) -> Instance:
        self.read_hosts.append(instance.key.host)
        found = await super().read(instance, settings=settings)
        return replace(found, reading=read_at(5)) if found.reading.last_check_valid else found


def read_at(milliseconds: float) -> Reading:
    """Return a good reading, so long after the primary became suspect."""
    when = NOW + timedelta(milliseconds=milliseconds)
    return Reading(last_checked_time=when, last_seen_time=when, last_check_valid=True)


def of_kind(kind: RecoveryKind) -> Recovery:
    return Recovery("r", kind, CLUSTER, P)


def test_only_what_was_not_read_since_the_primary_became_suspect_is_read_again() -> None:
    suspect = primary(suspicion=Suspicion(NOW))
    seen = (
        replica("fresh", reading=read_at(1)),
        replica("old", reading=read_at(-1)),
        replica("moved", source=key("old"), reading=read_at(-4000)),
        replica("dead", reading=read_at(-1)),
        replica("elsewhere", source=key("x"), cluster_id="another", reading=read_at(-4000)),
        replica("reported", source=key("x"), cluster_id="another", reading=read_at(-4000)),
    )
    suspect = replace(suspect, reported_replicas=(key("reported"),))
    moved, reported = replica("moved"), replica("reported", cluster_id="another")
    executor = CountingExecutor(*seen[:2], moved, seen[3], reported)
    executor.fleet.dead.add(key("dead"))
    known = snapshot(suspect, *seen)
    newest = CurrentReadings(lambda: known, executor)

    now = NOW + timedelta(milliseconds=10)

    asyncio.run(newest.renew(of_kind(RecoveryKind.DEAD_PRIMARY), now))
    assert sorted(executor.read_hosts) == ["moved", "reported"], "the freeze reads those that are known to follow it"
    asyncio.run(newest.renew(of_kind(RecoveryKind.SWITCHOVER), now))

    assert sorted(executor.read_hosts[2:]) == ["dead", "moved", "old", "reported"]
    followers = names([each.key for each in newest.snapshot().direct_replicas(P)])
    assert followers == ["dead", "fresh", "moved", "old", "reported"], "who does not respond stays as last seen"
    known = known.with_instances([replica("moved", source=key("fresh"), reading=read_at(6))])
    assert key("moved") not in {each.key for each in newest.snapshot().direct_replicas(P)}, "discovery read it later"


def test_readings_are_old_a_while_after_the_suspicion_began() -> None:
    executor = CountingExecutor(replica("a"))
    known = snapshot(primary(suspicion=Suspicion(NOW)), replica("a", reading=read_at(1)))
    newest = CurrentReadings(lambda: known, executor)
    asyncio.run(newest.renew(of_kind(RecoveryKind.SWITCHOVER), NOW + timedelta(milliseconds=900)))
    assert executor.read_hosts == []
    asyncio.run(newest.renew(of_kind(RecoveryKind.SWITCHOVER), NOW + timedelta(seconds=70)))
    assert executor.read_hosts == ["a"]


def test_freeze_reads_a_replica_first_unless_it_was_read_since_the_primary_became_suspect() -> None:
    servers = primary(suspicion=Suspicion(NOW)), replica("a", reading=read_at(1)), replica("b", reading=read_at(-1))
    machine = RecoveryMachine(replace(of_kind(RecoveryKind.DEAD_PRIMARY), start_time=NOW))
    commands = machine.start(snapshot(*servers), NOW + timedelta(milliseconds=9)).commands
    current = {str(each.step.instance): each.current for each in commands if isinstance(each, FreezeCommand)}
    assert current == {str(key("a")): True, str(key("b")): False}
