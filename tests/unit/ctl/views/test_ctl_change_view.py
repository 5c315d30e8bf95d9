import pytest
from primacy.recovery.v1 import change_pb2, recovery_pb2

from services.ctl.text import plain
from services.ctl.views.plan import change_lines
from services.ctl.views.recoveries import recovery_lines
from services.shared.narration.recoveries import summarize_change

A, B = "a:3306", "b:3306"


def test_record_of_a_change_says_what_was_asked_for_and_why() -> None:
    change = recovery_pb2.TopologyChange(
        kind=change_pb2.CHANGE_KIND_RELOCATE, instance=A, source=B, reason="a new disk", owner="ada"
    )
    recovery = recovery_pb2.Recovery(
        recovery_id="id", kind=recovery_pb2.RECOVERY_KIND_TOPOLOGY_CHANGE, instance=A, started_by="ada", change=change
    )
    told = [plain(each) for each in recovery_lines(recovery)]
    assert "move a:3306 below b:3306" in told[0]
    assert any("a new disk" in each for each in told)


def test_servers_changed_side_by_side_are_told_apart() -> None:
    steps = [recovery_pb2.Step(number=n, lane=n, instance=e, purpose="go") for n, e in ((1, A), (2, B))]
    change = recovery_pb2.TopologyChange(
        kind=change_pb2.CHANGE_KIND_TAKE_SIBLINGS,
        instance=A,
        source=A,
        steps=steps,
        state=recovery_pb2.TopologyChange.STATE_RUNNING,
    )
    told = [plain(each) for each in change_lines(change)]
    assert told == [
        "move the siblings of a:3306 below it: running",
        "steps",
        "  in parallel: a:3306",
        "   1 a:3306  go  not started",
        "  in parallel: b:3306",
        "   2 b:3306  go  not started",
    ]


@pytest.mark.parametrize("kind", change_pb2.ChangeKind.keys())
def test_title_of_a_change_has_no_internal_name(kind: str) -> None:
    steps = [recovery_pb2.Step(number=1, instance=A, purpose="make it writable")]
    title = summarize_change(recovery_pb2.TopologyChange(kind=kind, instance=A, source=B, steps=steps))
    verb = title.split()[0]
    assert verb.isalpha()
    assert A in title
    assert verb != "change" or title == "change a:3306: make it writable"
