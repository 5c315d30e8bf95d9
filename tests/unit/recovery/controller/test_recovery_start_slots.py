"""A few recoveries run at a time; those that wait for their servers do not delay others."""

from services.recovery.controller.recoveries import StartSlots


class Clock:
    seconds = 0.0

    def __call__(self) -> float:
        return self.seconds


def test_slow_recoveries_keep_their_slots_and_waiting_ones_do_not() -> None:
    clock = Clock()
    slots = StartSlots(clock)
    progress: dict[str, int] = {}
    while slots.free(progress):
        cluster = f"c{len(progress)}"
        slots.take(cluster)
        progress[cluster] = 1
    assert 1 < len(progress) < 8

    for _ in range(10):  # On a busy machine each step takes long.
        clock.seconds += 1
        progress = {cluster: steps + 1 for cluster, steps in progress.items()}
        assert not slots.free(progress)

    clock.seconds += 5
    assert slots.free(progress), "none has made a step"


def test_ended_recovery_frees_its_slot() -> None:
    slots = StartSlots(Clock())
    progress: dict[str, int] = {}
    while slots.free(progress):
        slots.take(cluster := f"c{len(progress)}")
        progress[cluster] = 1

    del progress["c0"]

    assert slots.free(progress)
