from copy import replace
from datetime import timedelta

from services.recovery.core.model.servers.replicate_from import describe_changed_settings, list_unread_settings
from services.shared.topology.channel import ChannelSettings, ReplicationChannel
from services.shared.topology.key import InstanceKey

SETTINGS = ChannelSettings(user="repl", compression_algorithms="zstd,uncompressed", get_public_key=False)
BEFORE = ReplicationChannel(
    InstanceKey("db1", 3306), tls=True, heartbeat_period=timedelta(seconds=3.5), settings=SETTINGS
)


def test_changed_settings_are_named_and_unread_ones_are_not() -> None:
    after = replace(BEFORE, source=InstanceKey("db2", 1), heartbeat_period=timedelta(seconds=30))
    assert describe_changed_settings(BEFORE, BEFORE) == ()
    assert describe_changed_settings(BEFORE, after) == ("heartbeat period: 3.5 s -> 30 s",)
    lost = replace(BEFORE, settings=replace(SETTINGS, compression_algorithms="", get_public_key=None))
    assert describe_changed_settings(BEFORE, lost) == ("compression algorithms: zstd,uncompressed -> ",)
    assert describe_changed_settings(BEFORE, replace(BEFORE, settings=None)) == ()


def test_heartbeat_period_that_was_not_read_would_be_dropped() -> None:
    assert list_unread_settings(BEFORE) == ()
    assert list_unread_settings(replace(BEFORE, heartbeat_period=None)) == ("heartbeat period",)
