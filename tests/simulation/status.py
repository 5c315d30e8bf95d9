"""Adds what `primacy status` shows to the timeline of a round."""

from primacy.recovery.v1 import health_pb2

from tests.simulation.fleet import Fleet
from tests.simulation.promises import health_of


def note_status(fleet: Fleet) -> None:
    """Note the verdict on the first cluster and its story, as one entry with a line for each sentence."""
    health = health_of(fleet)
    if not health.verdict:
        return
    story, verdict = health.story, health_pb2.Verdict.Name(health.verdict).removeprefix("VERDICT_").lower()
    to_do, earlier = story.action and f"To do: {story.action}", story.earlier and f"Earlier: {story.earlier}"
    fleet.world.note("\n    ".join(filter(None, (f"  status {verdict}: {story.now}", *story.why, to_do, earlier))))
