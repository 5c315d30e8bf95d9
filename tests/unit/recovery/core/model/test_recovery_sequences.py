"""A statement without a channel name applies to all channels, also to an upstream that an operator has stopped."""

from collections.abc import Callable
from copy import replace

import pytest

from services.recovery.core.model import sequences
from services.recovery.core.model.operations import Operations, StartReplica, StopReplica
from services.recovery.core.model.steps.reconnect import reconnect_step
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from tests.support.recovery.topologies import P, key, replica

STOPPED_IMPORT = ReplicationChannel(key("legacy"), name="legacy", io_state=ThreadState.OFF, sql_state=ThreadState.OFF)
SEQUENCES: dict[str, Callable[[Instance], Operations]] = {
    "stop receiving": lambda server: sequences.stop_receiving(server, P),
    "stop applying": lambda server: (sequences.stop_applying(server, P),),
    "apply": lambda server: sequences.apply_received(server, P),
    "resume": lambda server: sequences.resume_replication(server, P),
    "re-point": lambda server: sequences.repoint(server, P, key("b")),
    "acknowledge": lambda server: sequences.set_acknowledging(server, True),
    "reconnect": lambda server: reconnect_step(server, P).operations,
}


@pytest.mark.parametrize("name", SEQUENCES)
@pytest.mark.parametrize(("upstreams", "channel"), [((), None), ((STOPPED_IMPORT,), "")], ids=["alone", "importing"])
def test_threads_of_an_upstream_are_left_alone(
    name: str, upstreams: tuple[ReplicationChannel, ...], channel: str | None
) -> None:
    co_primary = replace(replica("a", io_state=ThreadState.ON), upstreams=upstreams)
    switches = (step for step in SEQUENCES[name](co_primary) if isinstance(step, StartReplica | StopReplica))
    assert {switch.channel for switch in switches} == {channel}
