"""What one thread at a time uses is closed once, and under nobody's hands."""

from services.shared.runtime.exclusive_resource import ExclusiveResource


class Door(ExclusiveResource):
    """Counts how often it was closed."""

    def __init__(self) -> None:
        super().__init__()
        self.closed = 0

    def drop(self) -> None:
        self.closed += 1


def test_what_nobody_uses_is_closed_at_once() -> None:
    door = Door()
    with door.use():
        pass
    assert door.closed == 0
    door.release()
    assert door.closed == 1


def test_what_is_in_use_is_closed_after_that_also_when_the_use_fails() -> None:
    door = Door()
    try:
        with door.use():
            door.release()
            assert door.closed == 0
            raise ConnectionError
    except ConnectionError:
        assert door.closed == 1
