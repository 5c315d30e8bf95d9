"""Who waits for what in a failover: the durations of its phases."""

from primacy.recovery.v1 import recovery_pb2


def phases_of(failover: recovery_pb2.Recovery, fault_time: float) -> dict[str, float]:
    """Return the milliseconds of each phase. `suspect` lasts from the fault, a Unix time, to the first sign of it."""
    recorded_ms = {phase.phase: phase.elapsed.ToNanoseconds() / 1e6 for phase in failover.phases}
    until_start_ms = failover.start_time.ToNanoseconds() / 1e6 - fault_time * 1e3
    return {"suspect": until_start_ms - recorded_ms.get("confirm", 0) - recorded_ms.get("decide", 0)} | recorded_ms
