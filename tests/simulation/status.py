"""Adds what `primacy status` shows to the timeline of a round."""

from __future__ import annotations

from primacy.recovery.v1 import health_pb2

from tests.simulation.fleet import Fleet
from tests.simulation.promises import health_of


def note_status(fleet: Fleet) -> None:
    """Note the verdict on the first cluster, its headline and the recommended action."""
    health = health_of(fleet)
    verdict = health_pb2.Verdict.Name(health.verdict).removeprefix("VERDICT_").lower()
    fleet.world.note(f"  status {verdict}: {health.story.headline}", " ".join(health.story.details))
    if health.story.action:
        fleet.world.note(f"  to do: {health.story.action}")
