"""What happens to a cluster in an ordinary month: common failures, and the routine work of a DBA. Pure."""

from typing import Final

from tests.faults.plan import Action, Fault


def _of_replica(action: Action) -> Fault:
    return Fault(action, secondary=True)


FAILURES: Final = {
    Fault(Action.KILL): 12,
    Fault(Action.KILL_AND_RESTART): 6,
    Fault(Action.KILL_IN_TRANSACTION): 2,
    Fault(Action.REBOOT): 4,
    Fault(Action.POWER_LOSS): 4,
    Fault(Action.VANISH): 6,
    Fault(Action.HANG): 2,
    Fault(Action.BLIP): 4,
    Fault(Action.FILL_DISK): 2,
    Fault(Action.FREEZE_DISK): 1,
    Fault(Action.CUT_SITE): 1,
    Fault(Action.KILL_NODE): 1,
    _of_replica(Action.KILL): 4,
    _of_replica(Action.REBOOT): 2,
    _of_replica(Action.VANISH): 2,
    _of_replica(Action.STALL_LINK): 2,
    _of_replica(Action.FILL_DISK): 2,
    _of_replica(Action.APPLIER_TIMEOUT): 2,
}
"""With their weights. A fault of a node or a site is seldom drawn, because three nodes triple the cost of a month."""
PLANNED_WORK: Final = {
    _of_replica(Action.SWITCHOVER): 8,
    Fault(Action.ROLL): 2,
    Fault(Action.DRAIN): 2,
    _of_replica(Action.DRAIN): 2,
    Fault(Action.ADD_REPLICA): 2,
    Fault(Action.PURGE_LOGS): 2,
}
"""Work that is no reason for a critical verdict."""
WORK: Final = PLANNED_WORK | {
    Fault(Action.SHUT_DOWN): 2,
    _of_replica(Action.SHUT_DOWN): 4,
    _of_replica(Action.RETURN_FROM_SNAPSHOT): 4,
    _of_replica(Action.PAUSE_REPLICATION): 4,
    _of_replica(Action.DUMP): 4,
    _of_replica(Action.READ_LOCK): 2,
    _of_replica(Action.BLOCKED_DDL): 2,
    _of_replica(Action.LONG_STATEMENT): 2,
    _of_replica(Action.STRAY_WRITE): 3,
    _of_replica(Action.MEND_APPLIER): 2,
    _of_replica(Action.SKIP_TRANSACTION): 3,
    _of_replica(Action.SKIP_BY_SQL): 1,
}
COMPARED: Final = (_of_replica(Action.DROP_ACCOUNT), _of_replica(Action.EXPIRE_CERTIFICATE))
"""What only a comparison with the primary shows."""
HAZARDS: Final = {
    **dict.fromkeys(COMPARED, 70),
    _of_replica(Action.FILL_RELAY_DISK): 25,
    _of_replica(Action.USE_UP_ATTEMPTS): 10,
    _of_replica(Action.DUMP): 10,
    _of_replica(Action.DOWNTIME): 2,
    Fault(Action.FLUSH_PRIVILEGES): 10,
}
"""What does no harm until the primary fails, with the seconds in which primacy must notice it."""
