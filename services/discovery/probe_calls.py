"""Runs probes, reports a slow one before it ends, and remembers how the last one of each server ended."""

import asyncio
import logging
import math
from collections.abc import Callable
from datetime import timedelta
from typing import Final

from services.discovery.core.model import ProbeDepth, ProbeFailure, ProbeResult
from services.discovery.core.scheduling.schedule import SLOW_PROBE_S, NoSlot, ProbePriority
from services.discovery.ports import Clock, Prober
from services.discovery.settings import DiscoverySettings
from services.shared.registry.policy import MIN_LENIENT_TIMEOUT
from services.shared.topology.channel import OFFLINE_MODE
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import FailureKind

log = logging.getLogger(__name__)

HANGING_AFTER_S: Final = 1.0
"""A probe without a response for this long counts as hanging, as in orchestrator."""
MAX_FULL_PER_S: Final = 50
"""Maximum number of full probes per second, each of which costs as much as four others: 10,000 servers are read fully
every 200 s."""


class ProbeCalls:
    """Runs probes with their timers and deadlines.

    Attributes:
        failures: The endpoints whose last probe failed, with the failure.
    """

    def __init__(
        self,
        settings: DiscoverySettings,
        clock: Clock,
        on_long: Callable[[InstanceKey], None],
        on_slow: Callable[[InstanceKey], None],
        on_hanging: Callable[[InstanceKey], None],
        failure_timeout_of: Callable[[InstanceKey], timedelta | None] = lambda _: None,
    ) -> None:
        """Create the runner.

        Args:
            on_long: Called when a routine probe has taken 100 times as long as usual.
            on_slow: Called when a routine probe counts as slow.
            on_hanging: Called when a routine probe counts as hanging.
            failure_timeout_of: Returns the failure timeout of a primary. Below 2 s, the times of its routine probes
                shrink in proportion.
        """
        self._settings = settings
        self._clock = clock
        self._on_long = on_long
        self._on_slow = on_slow
        self._on_hanging = on_hanging
        self._failure_timeout_of = failure_timeout_of
        self.failures: dict[InstanceKey, ProbeFailure] = {}
        self._full_ns: dict[InstanceKey, int] = {}  # When the last full probe of each server started.
        self._expired_ns: dict[InstanceKey, int] = {}  # A full probe that started earlier does not count.
        self._sources: dict[InstanceKey, tuple[InstanceKey, ...]] = {}  # As the last probe found them.
        self._refused: set[InstanceKey] = set()  # Replicas whose source does not send what they need.

    def routine_depth(self, key: InstanceKey, now_ns: int) -> ProbeDepth:
        """Return how much the next routine probe of a server has to read."""
        return ProbeDepth.ROUTINE if self._full_periods(key, now_ns) < 1 else ProbeDepth.FULL

    def expire_settings(self, key: InstanceKey) -> None:
        """Make the next routine probe of a server a full one, even if a full one is running now."""
        self._expired_ns[key] = self._clock.boottime_ns()
        self._full_ns.pop(key, None)

    def may_put_off_full(self, key: InstanceKey, now_ns: int) -> bool:
        """Return whether a full probe that is due can wait for a less busy moment: for one more period at most."""
        return self._full_periods(key, now_ns) < 2

    def _full_periods(self, key: InstanceKey, now_ns: int) -> float:
        """Return the age of the last full probe of a server, in their periods."""
        period_s = max(self._settings.full_probe_period.total_seconds(), len(self._full_ns) / MAX_FULL_PER_S)
        return (now_ns - self._full_ns[key]) / 1e9 / period_s if key in self._full_ns else math.inf

    def note(self, result: ProbeResult) -> None:
        """Remember a result; log if a server starts or stops to respond."""
        key, outcome = result.key, result.outcome
        if isinstance(outcome, ProbeFailure):
            before = self.failures.get(key)
            if before is None or before.kind is not outcome.kind:
                fields = {"instance": str(key), "kind": outcome.kind.value, "error": outcome.problem}
                log.warning("discovery.instance_failed", extra=fields)
            self.failures[key] = outcome
            return
        if self.failures.pop(key, None) is not None:
            log.info("discovery.instance_answers", extra={"instance": str(key)})
        sources = (*outcome.sources, *(channel.source for channel in outcome.upstreams))
        if result.depth is ProbeDepth.FULL and result.started_ns >= self._expired_ns.pop(key, -math.inf):
            self._full_ns[key] = result.started_ns
        elif sources not in ((), self._sources.get(key)):  # Only a full probe reads the settings of a channel.
            self._full_ns.pop(key, None)
        self._sources[key] = sources
        refusing = [
            channel.source
            for channel in outcome.channels
            if channel.source_lacks_binlogs or channel.io_errno == OFFLINE_MODE
        ]
        if not refusing:
            self._refused.discard(key)
        elif key not in self._refused:  # Only a full probe shows the purged logs of a source, or its offline mode.
            self._refused.add(key)
            for source in refusing:
                self.expire_settings(source)
        if outcome.read_only is False and outcome.settings is not None and outcome.settings.offline_mode:
            self._full_ns.pop(key, None)  # That is an outage, and only a full probe shows its end.

    def forget(self, key: InstanceKey) -> None:
        """Forget how the last probes of a server ended."""
        self.failures.pop(key, None)
        self._full_ns.pop(key, None)
        self._expired_ns.pop(key, None)
        self._sources.pop(key, None)
        self._refused.discard(key)

    async def result(self, prober: Prober, key: InstanceKey, depth: ProbeDepth, slot: ProbePriority) -> ProbeResult:
        """Return the result of a probe; any error becomes a failed result.

        Raises:
            NoSlot: The probe did not start.
        """
        burst = depth is ProbeDepth.BURST
        share = min((self._failure_timeout_of(key) or MIN_LENIENT_TIMEOUT) / MIN_LENIENT_TIMEOUT, 1.0)
        deadline = self._settings.burst_timeout if burst else self._settings.probe_timeout * share
        timers: list[asyncio.Handle] = []

        def on_long() -> None:
            if not burst:
                self._start_timers(key, share, timers)
                self._on_long(key)

        started_ns = self._clock.boottime_ns()
        try:
            return await prober.probe(key, depth, deadline, slot, on_long)
        except NoSlot:
            raise
        except Exception as error:
            log.exception("discovery.probe_broken", extra={"instance": str(key)})
            times = (started_ns, self._clock.boottime_ns(), self._clock.utc_now())
            return ProbeResult(key, depth, not_understood(error), *times)
        finally:
            for timer in timers:
                timer.cancel()

    def _start_timers(self, key: InstanceKey, share: float, timers: list[asyncio.Handle]) -> None:
        """Start the timers that report a probe as slow and as hanging; the caller cancels them when the probe ends."""
        loop = asyncio.get_running_loop()

        def tell(callback: Callable[[InstanceKey], None]) -> None:
            # If the event loop is late, the response may already be there: then it is processed first.
            timers.append(loop.call_soon(callback, key))

        timers.append(loop.call_later(HANGING_AFTER_S * share - SLOW_PROBE_S, tell, self._on_hanging))
        timers.append(
            loop.call_later(self._settings.slow_after.total_seconds() * share - SLOW_PROBE_S, tell, self._on_slow)
        )


def not_understood(error: Exception) -> ProbeFailure:
    """Return the failure for a response that raised an unexpected exception."""
    problem = f"the response could not be parsed: {type(error).__name__}: {error}"
    return ProbeFailure(FailureKind.NOT_UNDERSTOOD, 0, problem[:1024])


def log_refused(key: InstanceKey, reason: str) -> None:
    """Log that an endpoint is ignored."""
    log.info("discovery.endpoint_refused", extra={"instance": str(key), "problem": reason})
