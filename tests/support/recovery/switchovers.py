"""A switchover of three servers, as values."""

from datetime import timedelta
from typing import Any, Final

from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.step import RecoveryKind
from services.shared.topology.channel import ChannelSettings, ReplicationFilters, ThreadState
from services.shared.topology.instance import Instance
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import CLUSTER, NOW, READ, P, key, primary, replica, uuid

TO_A: Final = RecoveryOptions(successor=key("a"))
UNFILTERED: Final = ChannelSettings(filters=ReplicationFilters())


def healthy(name: str, received: int = 100, **facts: Any) -> Instance:
    return replica(name, received, **{"io_state": ThreadState.ON, "lag": timedelta(), **facts})


def fleet_of_three(**facts: Any) -> FakeFleet:
    return FakeFleet(primary(**{"reading": READ, **facts}), healthy("a", settings=UNFILTERED), healthy("b"))


def recovery(options: RecoveryOptions = TO_A) -> Recovery:
    kind = RecoveryKind.SWITCHOVER
    return Recovery(
        "r-1", kind, CLUSTER, P, failed_server_uuid=uuid(1), start_time=NOW, fencing_token=7, options=options
    )
