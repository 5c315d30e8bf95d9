"""A value that was not read proves nothing: "is" needs a reading, and "may" holds without one."""

import pytest

from services.shared.topology.channel import BinlogPosition, ChannelSettings, ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor, SemiSync

SOURCE, REPLICA = InstanceKey("db1", 3306), InstanceKey("db2", 3306)


def test_channel_in_an_unknown_state_may_receive_but_is_not_known_to_run() -> None:
    replica = Instance(REPLICA, channels=(ReplicationChannel(SOURCE),))
    assert replica.may_receive_from(SOURCE)
    assert not replica.receives_from(SOURCE)
    assert not replica.applies_from(SOURCE)
    assert not replica.channels[0].has_running_thread
    assert not replica.has_applied(SOURCE, BinlogPosition("binlog.000001", 4))
    assert replica.lag_behind(SOURCE) is None


def test_upstream_counts_as_an_applier_but_not_as_a_source_in_the_cluster() -> None:
    upstream = ReplicationChannel(SOURCE, "crm", io_state=ThreadState.ON, sql_state=ThreadState.ON)
    primary = Instance(REPLICA, upstreams=(upstream,))
    assert primary.channel_from(SOURCE) is primary.channel_named("crm") is upstream
    assert primary.has_running_applier
    assert not primary.is_receiving
    assert primary.channel_named(None) is None


@pytest.mark.parametrize("settings", [None, ChannelSettings()])
def test_unread_filters_are_not_absent(settings: ChannelSettings | None) -> None:
    assert Instance(REPLICA, channels=(ReplicationChannel(SOURCE, settings=settings),)).has_filters is None


@pytest.mark.parametrize(
    ("status", "blocks", "may_block"), [(True, True, True), (None, False, True), (False, False, False)]
)
def test_source_without_replicas_may_block_commits_until_it_has_fallen_back(
    *, status: bool | None, blocks: bool, may_block: bool
) -> None:
    semi_sync = SemiSync(source_enabled=True, source_status=status, clients=0)
    assert (semi_sync.blocks_commits, semi_sync.may_block_commits) == (blocks, may_block)


@pytest.mark.parametrize(
    ("flavor", "mode", "may_lack"),
    [
        (Flavor.MYSQL, "", True),
        (Flavor.MYSQL, "ON_PERMISSIVE", True),
        (Flavor.MYSQL, "on", False),
        (Flavor.MARIADB, "", False),
    ],
)
def test_unread_gtid_mode_is_not_on(flavor: Flavor, mode: str, *, may_lack: bool) -> None:
    assert Instance(REPLICA, flavor=flavor, gtid_mode=mode).may_lack_gtid_mode is may_lack
