"""With thousands of servers, and a data centre lost, analysis judges in pieces that leave the event loop free."""

import gc
import time
from collections.abc import Callable
from datetime import timedelta
from typing import Final

from services.analysis.app import REVIEW_SLICE
from services.analysis.core.analyst import Analyst
from services.analysis.core.model import AnalysisLimits, TopologyDelta, TopologyProgress
from services.shared.topology.reading_update import reading_update_of
from tests.support.recovery.large_fleet import LargeFleet
from tests.support.recovery.topologies import NOW

SERVERS: Final = 3_000
MAX_S: Final = 0.03
"""A tenth of the time for which the lease is known to be valid, as CPU time. Measured: 0.007 s."""


def cpu_s(work: Callable[[], object]) -> float:
    """Return the CPU time of a piece of work, without that of the garbage that earlier tests have left."""
    gc.disable()
    try:
        before = time.thread_time()
        work()
        return time.thread_time() - before
    finally:
        gc.enable()


def test_no_piece_of_a_review_takes_long() -> None:
    healthy = LargeFleet.of(SERVERS)
    analyst = Analyst(AnalysisLimits())
    analyst.take(healthy.snapshot, NOW)
    lost = [each for each in healthy.without(1).snapshot.instances.values() if not each.reading.last_check_valid]
    for instance in lost:
        analyst.take(TopologyDelta(changed_instances=(instance,)), NOW)
    spans = []
    analyst.note_doubts()
    while analyst.clusters_due:
        spans.append(cpu_s(lambda: analyst.review(NOW, REVIEW_SLICE)))
    spans.append(cpu_s(analyst.reported))
    assert max(spans) < MAX_S


def test_new_positions_of_healthy_servers_cost_little() -> None:
    healthy = LargeFleet.of(SERVERS)
    analyst = Analyst(AnalysisLimits())
    analyst.take(healthy.snapshot, NOW)
    renewals = [reading_update_of(each, moved=True) for each in healthy.snapshot.instances.values()]
    turns = [TopologyProgress(timedelta(), tuple(renewals[turn::100])) for turn in range(100)]
    assert cpu_s(lambda: [analyst.take(each, NOW) for each in turns]) < 0.25, "0.03 s on a fast machine; it was 0.5 s"
