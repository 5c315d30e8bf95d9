"""Who leads although it has channels: what the servers do decides, and where that does not, the directory."""

import pytest

from services.discovery.core.model import DirectoryEntry, ProbeFailure, ProbeLimits
from services.discovery.core.topology.topology import Topology
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role
from tests.unit.discovery.fleets import REFUSED, at, instance, key, recorded, result, uuid

STOPPED = instance("n", "p", io=ThreadState.OFF, read_only=False)
"""Takes writes, and still has the channel from its time as a replica of `p`."""
TRYING = instance("n", "p", io=ThreadState.CONNECTING, read_only=False)
RUNNING = instance("n", "p", read_only=False)
P, DEMOTED, R = instance("p"), instance("p", "n"), instance("r", "n")


def seen(*probed: Instance | str, published: str = "") -> Topology:
    """Return what is known after some probes; a name alone stands for a server that does not respond."""
    topology = Topology(ProbeLimits())
    for number, one in enumerate(probed):
        outcome: Instance | ProbeFailure = one if isinstance(one, Instance) else REFUSED
        topology.apply(result(outcome, of=one if isinstance(one, str) else "", at_s=number))
    if published:
        members = recorded(**{published: Role.PRIMARY})
        entry = DirectoryEntry(topology.instances[key("n")].cluster_id, "", uuid(published), 1, members)
        topology.set_directory([entry], at(len(probed)))
    return topology


LEADS = [
    pytest.param((DEMOTED, R, STOPPED), "", id="its former source follows it"),
    pytest.param((instance("p", read_only=True), R, STOPPED), "", id="its former source takes no writes"),
    pytest.param(("p", R, STOPPED), "", id="its former source is gone"),
    pytest.param((STOPPED, R, P, "p"), "", id="its former source died a moment ago, and nobody else waits for it"),
    pytest.param((R, TRYING, "p"), "", id="it tries to reach a source that nobody here ever read"),
    pytest.param((P, STOPPED), "n", id="the directory names it, and its former source came back writable"),
    pytest.param(
        (P, instance("p", read_only=True), RUNNING), "n", id="its channel started by itself, and brings nothing"
    ),
]


@pytest.mark.parametrize(("probed", "published"), LEADS)
def test_server_with_a_left_over_channel_leads_when(probed: tuple[Instance | str, ...], published: str) -> None:
    topology = seen(*probed, published=published)
    leading = topology.instances[key("n")]
    assert (leading.channels_left_over, leading.sources, leading.depth) == (True, (), 0)
    assert leading.channels, "what the server shows is kept"
    assert topology.clusters[leading.cluster_id].primary == key("n")
    assert not any(one.co_primary for one in topology.instances.values())


FOLLOWS = [
    pytest.param((P, R, STOPPED), "", id="its sourceaccepts writes: it was stopped for maintenance"),
    pytest.param((instance("p", read_only=True), STOPPED), "", id="nobody follows it"),
    pytest.param((P, R, STOPPED, instance("x", "p"), "p"), "", id="others wait for its dead source, too"),
    pytest.param(
        (P, instance("s", "p"), R, instance("n", "s", io=ThreadState.OFF, read_only=False)),
        "",
        id="its top takes writes",
    ),
    pytest.param((P, R, TRYING, "p"), "p", id="its source, the published primary, has just died"),
    pytest.param((P, R, RUNNING), "n", id="it was made to follow another primary"),
    pytest.param((instance("p", read_only=True), R, RUNNING), "", id="it receives from its source"),
    pytest.param((DEMOTED, R, RUNNING), "n", id="it is one of a pair"),
    pytest.param((DEMOTED, R, instance("n", "p", io=ThreadState.OFF)), "", id="it takes no writes"),
]


@pytest.mark.parametrize(("probed", "published"), FOLLOWS)
def test_server_with_a_channel_is_a_replica_when(probed: tuple[Instance | str, ...], published: str) -> None:
    assert not seen(*probed, published=published).instances[key("n")].channels_left_over


def test_role_is_decided_anew_whenever_anybody_does_something_else() -> None:
    topology = seen(P, R, STOPPED)
    steps = [(DEMOTED, True), (P, False), ("p", True), (DEMOTED, True), (RUNNING, False), (STOPPED, True)]
    for number, (probed, leads) in enumerate(steps, start=10):
        outcome: Instance | ProbeFailure = probed if isinstance(probed, Instance) else REFUSED
        delta = topology.apply(result(outcome, of="p", at_s=number))
        assert topology.instances[key("n")].channels_left_over is leads, number
        assert {one.host for one in delta.changed} >= {"n"} or leads, number
    topology.forget(key("n"), at(30))
    assert topology.instances.keys() == {key("p"), key("r")}
