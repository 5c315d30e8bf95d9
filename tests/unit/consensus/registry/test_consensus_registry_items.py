"""The registry's tables: what each command writes, refuses and takes away, and what ends by machine time."""

import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from msgspec.structs import replace
from primacy.consensus.v1 import registry_pb2 as pb

from services.consensus.core.errors import AliasTaken, Contradiction, ItemUnknown
from services.consensus.core.state.commands import Command, EndDue, PublishPrimary, PutItem
from services.consensus.core.state.directory import PublishedPrimary
from services.consensus.core.state.machine import Machine, Mark
from services.consensus.core.state.registry import MAX_DOWNTIME_MS, MAX_ENDED, MAX_ITEMS, Item
from services.consensus.core.state.rows import ITEMS
from tests.support.machine_script import GRANT, Script, origin
from tests.support.registry_commands import (
    begin_downtime,
    delete_cluster_name,
    delete_pool,
    delete_promotion_rule,
    delete_setting,
    delete_tag,
    end_downtime,
    endpoint,
    set_cluster_name,
    set_pool,
    set_promotion_rule,
    set_setting,
    set_tag,
)

NOW_MS = 1_000_000
DB1 = "instance:db1:3306"


@pytest.fixture
def script() -> Script:
    """A blank machine."""
    return Script()


def downtime(
    request_id: str = "q1", *, begin_ms: int | None = None, end_ms: int | None = None, duration_ms: int = 500
) -> PutItem:
    return begin_downtime(origin(request_id), DB1, begin_ms, end_ms, duration_ms)


@pytest.mark.parametrize(
    ("command", "begin_ms", "end_ms"),
    [
        pytest.param(downtime(), NOW_MS, NOW_MS + 500, id="downtime-from-now"),
        pytest.param(downtime(begin_ms=NOW_MS + 9), NOW_MS + 9, NOW_MS + 509, id="downtime-from-then"),
        pytest.param(downtime(end_ms=NOW_MS + 7), NOW_MS, NOW_MS + 7, id="downtime-until-then"),
        pytest.param(set_promotion_rule(origin("q1"), "db1:3306", "prefer", 60), NOW_MS, NOW_MS + 60, id="rule"),
        pytest.param(set_tag(origin("q1"), "db1:3306", "rack"), NOW_MS, None, id="tag-without-end"),
    ],
)
def test_item_has_its_author_its_place_in_the_log_and_its_times(
    script: Script, command: PutItem, begin_ms: int, end_ms: int | None
) -> None:
    item = script.apply(command, stamp_ms=NOW_MS)
    place = (command.kind, command.key, command.data)
    assert item == Item(*place, begin_ms, end_ms, "ops", "because", 1, NOW_MS)


def test_message_has_what_the_log_adds(script: Script) -> None:
    held = script.apply(begin_downtime(origin("q1"), DB1, None, None, 500), stamp_ms=NOW_MS)
    assert isinstance(held, Item)
    written = pb.Written(owner="ops", reason="because", log_index=1, write_time=Timestamp(seconds=1_000))
    assert held.message.downtime == pb.Downtime(
        instance=endpoint("db1:3306"),
        begin_time=Timestamp(seconds=1_000),
        end_time=Timestamp(seconds=1_000, nanos=500_000_000),
        written=written,
        etag="1",
    )
    tag = script.apply(set_tag(origin("q2"), "db1:3306", "rack", "a7"))
    assert isinstance(tag, Item)
    written = pb.Written(owner="ops", reason="because", log_index=2, write_time=Timestamp(seconds=1_000))
    assert tag.value == pb.Tag(instance=endpoint("db1:3306"), name="rack", value="a7", written=written, etag="2")


@pytest.mark.parametrize(
    ("begin", "end"),
    [
        pytest.param(downtime(), end_downtime(origin("q2"), DB1), id="downtime"),
        pytest.param(
            set_promotion_rule(origin("q1"), "db1:3306", "prefer", None),
            delete_promotion_rule(origin("q2"), "db1:3306"),
            id="rule",
        ),
        pytest.param(
            set_tag(origin("q1"), "db1:3306", "rack", "a"), delete_tag(origin("q2"), "db1:3306", "rack"), id="tag"
        ),
        pytest.param(set_pool(origin("q1"), "readers", (), None), delete_pool(origin("q2"), "readers"), id="pool"),
        pytest.param(
            set_cluster_name(origin("q1"), "c1", "shop", ""), delete_cluster_name(origin("q2"), "c1"), id="name"
        ),
        pytest.param(set_setting(origin("q1"), "team", "dba"), delete_setting(origin("q2"), "team"), id="setting"),
    ],
)
def test_what_is_taken_away_is_told_once_more_and_then_unknown(script: Script, begin: Command, end: Command) -> None:
    item = script.apply(begin, stamp_ms=NOW_MS)
    assert script.apply(end, stamp_ms=NOW_MS) == item
    again = replace(end, origin=origin("q3"))
    assert isinstance(script.apply(again, stamp_ms=NOW_MS), ItemUnknown)


@pytest.mark.parametrize(
    "command",
    [
        pytest.param(downtime(end_ms=NOW_MS), id="ends-now"),
        pytest.param(downtime(begin_ms=NOW_MS + 9, end_ms=NOW_MS + 9), id="ends-as-it-begins"),
        pytest.param(downtime(begin_ms=NOW_MS - 900, duration_ms=500), id="is-over-already"),
        pytest.param(downtime(end_ms=NOW_MS + MAX_DOWNTIME_MS + 1), id="longer-than-a-year"),
    ],
)
def test_values_that_do_not_go_together_are_refused(script: Script, command: Command) -> None:
    assert isinstance(script.apply(command, stamp_ms=NOW_MS), Contradiction)


@pytest.mark.parametrize(
    ("first_ms", "second_ms", "kept"),
    [pytest.param(10, 900, True, id="longer"), pytest.param(900, 10, False, id="shorter")],
)
def test_second_downtime_of_an_instance_replaces_the_first(
    script: Script, first_ms: int, second_ms: int, kept: bool
) -> None:
    script.apply(downtime("q1", duration_ms=first_ms), stamp_ms=NOW_MS)
    script.apply(downtime("q2", duration_ms=second_ms), stamp_ms=NOW_MS)
    script.apply(EndDue(), stamp_ms=NOW_MS + 10)
    assert (script.machine.registry.get("downtime", DB1) is not None) is kept
    assert script.machine.registry.due_ms == (NOW_MS + 900 if kept else None)


def test_item_ends_with_the_first_entry_after_its_time(script: Script) -> None:
    script.apply(downtime(duration_ms=500), stamp_ms=NOW_MS)
    assert script.machine.registry.due_ms == NOW_MS + 500
    script.apply(None, stamp_ms=0)
    assert script.machine.registry.get("downtime", DB1) is not None
    script.apply(GRANT, stamp_ms=NOW_MS + 500)
    assert script.machine.registry.get("downtime", DB1) is None
    assert [change.row for change in script.changes if change.table == ITEMS] == [None]
    assert script.machine.registry.due_ms is None


def test_what_is_due_ends_before_the_command_of_the_same_entry(script: Script) -> None:
    script.apply(set_pool(origin("q1"), "readers", (), 500), stamp_ms=NOW_MS)
    deleted = script.apply(delete_pool(origin("q2"), "readers"), stamp_ms=NOW_MS + 500)
    assert deleted == ItemUnknown("pool", "readers")


def test_one_entry_ends_a_bounded_number_of_items(script: Script) -> None:
    for number in range(MAX_ENDED + 1):
        script.apply(set_pool(origin(f"q{number}"), f"p{number}", (), 500), stamp_ms=NOW_MS)
    script.apply(EndDue(), stamp_ms=NOW_MS + 500)
    assert len(script.machine.registry.all("pool")) == 1
    script.apply(EndDue(), stamp_ms=NOW_MS + 500)
    assert len(script.machine.registry.all("pool")) == 0


def test_alias_belongs_to_one_cluster_at_a_time(script: Script) -> None:
    script.apply(set_cluster_name(origin("q1"), "c1", "shop", ""))
    assert script.apply(set_cluster_name(origin("q2"), "c2", "shop", "")) == AliasTaken("shop", "c1")
    assert isinstance(script.apply(set_cluster_name(origin("q3"), "c1", "shop", "d")), Item)
    script.apply(delete_cluster_name(origin("q4"), "c1"))
    assert isinstance(script.apply(set_cluster_name(origin("q5"), "c2", "shop", "")), Item)


def test_primary_is_found_by_the_alias_its_cluster_was_given(script: Script) -> None:
    script.apply(GRANT)
    script.apply(PublishPrimary("q1", 1, "c1", "found", "db1", 3306, "u", ""))
    script.apply(set_cluster_name(origin("q2"), "c1", "shop", ""))
    found = [script.machine.find_primary(name) for name in ("c1", "found", "shop")]
    assert all(isinstance(primary, PublishedPrimary) and primary.host == "db1" for primary in found)
    assert script.machine.find_primary("sho") is None


def test_kind_of_a_newer_version_is_kept_but_not_sent(script: Script) -> None:
    newer = script.apply(PutItem(origin("q1"), "quota", "db1", b"\x0a\x01x"))
    assert isinstance(newer, Item)
    assert newer.message == pb.RegistryItem()
    assert script.restarted().machine.registry.get("quota", "db1") == newer


def test_full_registry_takes_changes_but_nothing_new() -> None:
    rows = [("pool", f"p{number}", b"", 1, None, "ops", "", 1, 1) for number in range(MAX_ITEMS)]
    full = Script(Machine(Mark(), {ITEMS: rows}))
    assert "limit" in str(full.apply(set_pool(origin("q1"), "new")))
    assert isinstance(full.apply(set_pool(origin("q2"), "p1", ["a:1"])), Item)
    assert isinstance(full.apply(set_tag(origin("q3"), "db1:3306", "rack")), Item), "each kind has its own limit"
