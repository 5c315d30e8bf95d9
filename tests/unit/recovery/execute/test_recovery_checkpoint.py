"""When the applier of a replica without GTID is stopped to tell where it is."""

from services.recovery.execute.applier import as_if_applied
from services.shared.topology.channel import BinlogPosition, ReplicationChannel
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

PRIMARY = InstanceKey("db1", 3306)


def test_applier_that_may_have_applied_everything_is_not_there_before_everything_has_arrived() -> None:
    told, arrived, last = (BinlogPosition("bin.1", offset) for offset in (100, 200, 300))
    channel = ReplicationChannel(PRIMARY, read_position=arrived, executed_position=told)
    replica = Instance(InstanceKey("db2", 3306), channels=(channel,))

    at_best = as_if_applied(replica, channel)

    assert at_best.has_applied(PRIMARY, arrived)
    assert not at_best.has_applied(PRIMARY, last)
