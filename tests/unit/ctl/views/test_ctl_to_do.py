"""The steps that `primacy status` prints."""

from datetime import UTC, datetime

from primacy.recovery.v1 import health_pb2 as pb

from services.ctl.text import plain
from services.ctl.views.status import health_lines
from services.recovery.core.model import advised
from services.shared.advice.advice import Advice, ByHand
from services.shared.advice.convert import advice_to_proto
from services.shared.topology.key import InstanceKey

A, B = InstanceKey("a", 3306), InstanceKey("b" * 70, 3306)


def status(advice: Advice, *, full: bool = False) -> list[str]:
    story = pb.Story(
        writes=pb.Story.WRITES_FAIL, now="writes FAIL.", action=advice.text, advice=advice_to_proto(advice)
    )
    cluster = pb.ClusterHealth(
        name="former:3306", primary="p:3306", verdict=pb.VERDICT_CRITICAL, story=story, rebuild_obstacle="no plugin"
    )
    lines = health_lines(pb.GetHealthResponse(clusters=[cluster]), datetime.now(UTC), of_cluster=True, full=full)
    return list(map(plain, lines))


def test_outage_shows_the_present_primary_and_one_option_with_unbroken_commands() -> None:
    advice = Advice.of(ByHand("back it up"), advised.adopt(B)) | Advice.of(advised.forget(A))
    assert status(advice) == [
        "CRITICAL: p:3306: writes FAIL.",
        "  To do:",
        "    1. back it up",
        f"    2. primacy adopt {B} --accept-loss",
        "       This makes that server the primary, and gives up the writes that only",
        "         other servers have.",
        "  Alternatives are shown with --full.",
    ]
    assert status(advice, full=True)[6:9] == [
        "  Or:",
        "    1. primacy server forget a:3306",
        "  a rebuild would fail: no plugin",
    ]


def test_choice_that_only_a_person_can_make_is_shown_whole() -> None:
    advice = Advice.of(advised.split(A), when="it is a shard") | Advice.of(advised.forget(A), when="it is not")
    assert status(advice)[1:] == [
        "  To do, if it is a shard:",
        "    1. primacy cluster split a:3306 --name NEW",
        "       This keeps it as a cluster of its own.",
        "  Or, if it is not:",
        "    1. primacy server forget a:3306",
    ]
