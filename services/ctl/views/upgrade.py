"""What changes for each cluster when the group raises its version."""

from collections.abc import Iterable, Iterator
from typing import Final

from primacy.recovery.v1.health_pb2 import ClusterHealth

from services.shared.narration.causes import list_causes

_EFFECTS: Final = {
    "starts-writable": "is no longer failed over without its agent while such a server is the primary",
    "not-flushed": "gets a flush to disk at each commit, which slows commits",
}
"""By the reason of a cause in the health of a cluster."""


def list_protection_changes(clusters: Iterable[ClusterHealth]) -> Iterator[str]:
    """Yield one sentence for each change of a cluster, with its remedy if the change takes protection away."""
    for cluster in clusters:
        for cause in list_causes(cluster.conditions):
            if cause.reason not in _EFFECTS:
                continue
            remedy = f". To do: {cause.advice.text}" if cause.reason == "starts-writable" else ""
            yield f"{cluster.name}: {cause.evidence}. After the upgrade, the cluster {_EFFECTS[cause.reason]}{remedy}"
