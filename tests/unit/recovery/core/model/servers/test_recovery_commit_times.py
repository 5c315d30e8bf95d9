"""The position of a replica without GTIDs in another server's binary log, and each reason to refuse one."""

from collections.abc import Iterable
from copy import replace
from itertools import chain, count
from typing import Any

import pytest

from services.recovery.core.model.operations import ChangeSourceByCommitTimes
from services.recovery.core.model.servers.commit_times import Commit, NoMatch, SourceBehind, find_continuation
from services.shared.topology.channel import BinlogPosition, ChannelSettings, ReplicationFilters
from services.shared.topology.instance import Instance, PromotionRule
from services.shared.topology.server import Flavor, ServerSettings
from tests.support.recovery.topologies import entry, key, names, planned, primary, replica

_REPLICA_ID = 7


def _log(times: Iterable[int], own: int | None = None) -> list[Commit]:
    """Return a log, newest first, in which the nth transaction was logged in second 100 + n, and ends at offset n."""
    commits = [
        Commit(time * 10**6, _REPLICA_ID if time == own else 1, (100 + place) * 10**6, BinlogPosition("log.1", place))
        for place, time in enumerate(times, start=1)
    ]
    return commits[::-1]


@pytest.mark.parametrize(
    ("of_source", "offset"),
    [
        pytest.param([1, 2, 3, 4, 5, 6], 4, id="behind"),
        pytest.param([2, 3, 4], 3, id="level"),
        pytest.param([1, 2, 3, 4, 4], 4, id="two commits in one microsecond"),
        pytest.param([1, 2, 3, 4, 1], 4, id="the clock of the new primary is behind"),
    ],
)
def test_replica_continues_after_its_last_transaction(of_source: list[int], offset: int) -> None:
    assert find_continuation(_log([2, 3, 4]), _log(of_source), _REPLICA_ID).position == offset


@pytest.mark.parametrize(
    ("of_replica", "of_source", "reason"),
    [
        pytest.param([], [1, 2], "commit times", id="empty log"),
        pytest.param([0, 0], [0, 0, 3], "commit times", id="from MySQL 5.7"),
        pytest.param([2, 3, 4], [1, 2, 3, 5], "lacks", id="ahead of a primary that has written since"),
        pytest.param([2, 3, 4], [3, 4, 5], "purged", id="purged"),
        pytest.param([2, 4, 5], [2, 3, 4, 5, 6], "lacks", id="gap"),
        pytest.param([2, 3, 4], [3, 2, 4, 5], "lacks", id="other order"),
        pytest.param([2, 3, 4], [2, 3, 4, 5, 1, 2, 3, 4], "2 times", id="replay"),
    ],
)
def test_doubt_is_a_refusal(of_replica: list[int], of_source: list[int], reason: str) -> None:
    with pytest.raises(NoMatch, match=reason):
        find_continuation(_log(of_replica), _log(of_source), _REPLICA_ID)


def test_source_that_lags_can_be_awaited() -> None:
    with pytest.raises(SourceBehind):
        find_continuation(_log([2, 3, 4]), _log([1, 2, 3]), _REPLICA_ID)


def test_former_primary_that_has_lost_its_own_transaction_is_refused() -> None:
    assert find_continuation(_log([2, 3], own=3), _log([2, 3, 4], own=3), _REPLICA_ID).position == 2
    with pytest.raises(NoMatch, match="would skip"):
        find_continuation(_log([2, 3]), _log([2, 3, 4, 5], own=4), _REPLICA_ID)


def test_search_ends_before_the_start_of_the_log() -> None:
    older = (Commit(-time * 10**6, 1, -time * 10**6, BinlogPosition("log.0", 4)) for time in count())
    with pytest.raises(NoMatch):
        find_continuation(_log([2, 3]), chain(_log([4]), older), _REPLICA_ID)


def _by_position(name: str, offset: int, **changes: Any) -> Instance:
    position, ordered = BinlogPosition("binlog.000001", offset), ServerSettings(preserve_commit_order=True)
    server = replica(
        name, gtid_positioning=False, received_gtid_set="", read_position=position, executed_position=position
    )
    return replace(replace(server, gtid_mode="OFF", executed_gtid_set="", settings=ordered), **changes)


_PRIMARY = primary(gtid_mode="OFF", executed_gtid_set="")
_FILTERED = ChannelSettings(filters=ReplicationFilters(ignore_databases=("logs",)))


def test_failover_matches_only_the_replicas_that_are_behind() -> None:
    ahead = _by_position("ahead", 900, promotion_rule=PromotionRule.MUST_NOT)
    plan = planned(_PRIMARY, _by_position("a", 500), _by_position("level", 500), _by_position("behind", 400), ahead)
    assert (plan.successor, names(plan.lost_replicas)) == (key("a"), ["ahead"])
    assert [step.instance for step in plan.steps if step.get_operations(ChangeSourceByCommitTimes)] == [key("behind")]


@pytest.mark.parametrize("is_of_candidate", [False, True])
@pytest.mark.parametrize(
    "changes",
    [
        {"log_replica_updates": False},
        {"settings": None},
        {"settings": ServerSettings(parallel_workers=4, preserve_commit_order=False)},
        {"gtid_mode": "OFF_PERMISSIVE"},
    ],
    ids=str,
)
def test_replica_is_lost_if_a_log_may_be_incomplete(changes: dict[str, Any], *, is_of_candidate: bool) -> None:
    candidate = _by_position("a", 500, **(changes if is_of_candidate else {}))
    behind = _by_position("b", 400, promotion_rule=PromotionRule.MUST_NOT, **({} if is_of_candidate else changes))
    assert names(planned(_PRIMARY, candidate, behind).lost_replicas) == ["b"]


@pytest.mark.parametrize("changes", [{"version": "5.7.44"}, {"flavor": Flavor.MARIADB, "version": "10.11.6"}], ids=str)
def test_servers_without_commit_times_are_not_matched(changes: dict[str, Any]) -> None:
    plan = planned(replace(_PRIMARY, **changes), _by_position("a", 500, **changes), _by_position("b", 400, **changes))
    assert "is not MySQL 8.0 or later" in entry(plan, "b").reason


def test_filtered_replica_is_not_matched() -> None:
    behind = _by_position("b", 400)
    behind = replace(behind, channels=(replace(behind.channels[0], settings=_FILTERED),))
    assert "has replication filters" in entry(planned(_PRIMARY, _by_position("a", 500), behind), "b").reason
