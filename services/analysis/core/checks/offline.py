"""Reports a primary in offline mode. Its replicas still receive from it, so no other check sees an outage."""

from collections.abc import Iterator

from services.analysis.core.checks import outages
from services.analysis.core.view import ClusterView, Seen
from services.shared.advice.advice import Advice, RunSql


def no_writer(view: ClusterView) -> Iterator[Seen]:
    """Report a primary that turns applications away, or else any other lack of a writer."""
    primary = view.recorded_primary
    if (
        primary is None
        or primary.group is not None
        or view.cluster.writes_closed
        or not primary.is_offline
        or primary.read_only
    ):
        yield from outages.no_writer(view)
        return
    text = f"the primary {primary.key} is in offline mode, and accepts only administrators"
    reopen = RunSql(primary.key, ("SET GLOBAL offline_mode = OFF",), "admit applications again")
    yield Seen(primary.key, text, Advice.of(reopen))
