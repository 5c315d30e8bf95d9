"""A failover of three servers, as values."""

from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind
from tests.support.recovery.fleet import FakeFleet
from tests.support.recovery.topologies import CLUSTER, NOW, P, primary, replica, uuid


def recovery(kind: RecoveryKind = RecoveryKind.DEAD_PRIMARY) -> Recovery:
    return Recovery("r-1", kind, CLUSTER, P, failed_server_uuid=uuid(1), start_time=NOW, fencing_token=7)


def fleet_of_three() -> FakeFleet:
    fleet = FakeFleet(primary(), replica("a", 110), replica("b", 90, executed=85), replica("c", 100))
    fleet.dead.add(P)
    return fleet
