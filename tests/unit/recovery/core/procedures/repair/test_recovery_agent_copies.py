"""When a MariaDB server `b` is copied by agents, and from which donor."""

from copy import replace
from typing import Any

import pytest

from services.recovery.core.model.cluster.means import Means
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.hooks import HookPoint, Hooks
from services.recovery.core.model.plan import Plan
from services.recovery.core.model.servers.copies import (
    BY_AGENTS,
    CopyHost,
    format_copy_progress,
    list_earlier_primaries_gtids,
    why_files_unusable,
)
from services.recovery.core.procedures.repair.rebuild import plan_rebuild
from services.shared.registry.policy import Policy
from services.shared.topology.channel import ChannelSettings, ReplicationFilters, ThreadState
from services.shared.topology.server import Flavor, MariadbGtidState, ServerSettings
from tests.support.recovery import side_effect_handlers
from tests.support.recovery.topologies import NOW, READ, P, cluster_of, key, primary, replica, snapshot

READY = CopyHost(tool_version="10.11.9", data_bytes=10 << 30, free_bytes=20 << 30)
HOOK = "rebuild/restore"
WITH_HOOK = Means(Hooks((side_effect_handlers.hook(HookPoint.REBUILD, "restore"),)))


def planned(
    hook: str = "", version: str = "10.11.6", by_hook: bool = False, feature: str = "", **hosts: CopyHost | None
) -> Plan:
    facts: dict[str, Any] = {"flavor": Flavor.MARIADB, "version": "10.11.6-MariaDB", "executed_gtid_set": "0-1-100"}
    settings = ChannelSettings(filters=ReplicationFilters())
    donor = replica("a", io_state=ThreadState.ON, received_gtid_set="0-1-100", settings=settings, **facts)
    recipient = replica("b", channels=(), **facts | {"version": version})
    recipient = replace(recipient, settings=ServerSettings(storage_features=(feature,))) if feature else recipient
    servers = snapshot(primary(reading=READ, **facts), donor, recipient)
    cluster = replace(cluster_of(), snapshot=servers, policy=Policy(rebuild_by_hook=by_hook))
    by_key = {key(name): hosts.get(name, READY) for name in "pab"}
    means = replace(WITH_HOOK if hook else Means(), copy_hosts=by_key.get)
    return plan_rebuild(Situation(replace(cluster, means=means), key("b"), NOW, target=P))


@pytest.mark.parametrize(
    ("given", "donor", "means"),
    [
        pytest.param({}, "a", BY_AGENTS, id="agents precede the hook"),
        pytest.param({"a": None}, "p", BY_AGENTS, id="replica without such an agent"),
        pytest.param({"b": CopyHost("no mbstream")}, "a", HOOK, id="obstacle"),
        pytest.param({"feature": "encryption"}, "a", HOOK, id="encryption"),
        pytest.param({"by_hook": True}, "a", HOOK, id="policy"),
    ],
)
def test_donor_and_means(given: dict[str, Any], donor: str, means: str) -> None:
    copy = planned(HOOK, **given).steps[-1]
    assert (copy.source, copy.subject) == (key(donor), means)


@pytest.mark.parametrize(
    ("given", "reason"),
    [
        ({"a": None, "b": None, "p": None}, "hook or agents that allow copies"),
        ({"feature": "MyRocks"}, "agents cannot copy a server with MyRocks: configure a `rebuild` hook"),
        ({"b": None}, "b:3306 has no agent that allows copies"),
        ({"a": None, "p": CopyHost("no mbstream")}, "on p, no mbstream"),
        ({"b": replace(READY, free_bytes=10 << 30)}, "needs 11.0 GiB"),
        ({"version": "11.8.2"}, "has mariadb-backup 10.11.9; install that of 11.8"),
        ({"version": "11.8.2", "b": replace(READY, tool_version="11.8.2")}, "needs MariaDB 10.11"),
    ],
)
def test_refusal_names_the_obstacle(given: dict[str, Any], reason: str) -> None:
    assert reason in planned(**given).refusal_reason


@pytest.mark.parametrize(
    ("donor_gtids", "donor"),
    [
        pytest.param("0-7-90", "p", id="lacks writes of b"),
        pytest.param("0-7-100", "a", id="lacks only later writes"),
        pytest.param("0-7-100,0-1-105", "a", id="has a part of the later writes"),
    ],
)
def test_donor_has_all_writes_of_a_former_primary(donor_gtids: str, donor: str) -> None:
    def having(gtids: str) -> dict[str, Any]:
        position = gtids.rpartition(",")[2]
        state = MariadbGtidState(replica_position=position, binlog_state=gtids)
        return {"flavor": Flavor.MARIADB, "executed_gtid_set": position, "mariadb_gtid_state": state}

    settings = ChannelSettings(filters=ReplicationFilters())
    servers = snapshot(
        primary(reading=READ, server_id=1, **having("0-7-100,0-1-110")),
        replica("a", io_state=ThreadState.ON, settings=settings, server_id=2, **having(donor_gtids)),
        replica("b", channels=(), server_id=7, **having("0-7-103")),
    )
    situation = Situation(replace(cluster_of(), snapshot=servers, means=WITH_HOOK), key("b"), NOW, target=P)
    assert plan_rebuild(situation).steps[-1].source == key(donor)


def test_files_of_another_format_and_encrypted_ones_are_refused() -> None:
    usual = {"innodb_page_size": "16384", "binlog_storage_engine": ""}
    assert not why_files_unusable(usual, usual)
    assert "innodb_page_size = 4096" in why_files_unusable(usual, {"innodb_page_size": "4096"})
    assert "encryption" in why_files_unusable(usual, usual | {"file_key_management_filename": "/keys"})


def test_history_has_only_earlier_writers() -> None:
    assert list_earlier_primaries_gtids("0-2-9,3-7-1", "0-1-5,0-2-8,3-7-1") == ["0-1-5"]


def test_progress_has_bytes_rate_and_time_left() -> None:
    assert format_copy_progress(1 << 30, 31 << 30, 8) == "copied 1.0 GiB of 31.0 GiB at 128.0 MiB/s, about 4 min left"
