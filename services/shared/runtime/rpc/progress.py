"""The intervals of progress messages, by which a client tells a stream without changes from a dead one.

A message costs 0.75 ms in `grpc.aio`, and the services of a node keep about twenty streams open to each other. One
stream is enough to notice that a service hangs. So a service asks for `QUIET` on its other streams. Changes are never
delayed, and a client that asks for nothing gets a message every second.
"""

from datetime import timedelta
from typing import Any, Final

PROGRESS_S: Final = 1.0
QUIET_PROGRESS_S: Final = 10.0
QUIET: Final = (("primacy-progress", "quiet"),)
"""Metadata with which a client asks for `QUIET_PROGRESS_S`."""
QUIET_SILENCE: Final = timedelta(seconds=QUIET_PROGRESS_S + 5)
"""A quiet stream without a message for this long is dead."""


def progress_interval_s(context: Any) -> float:
    """Return the time without changes after which the stream of a call sends a progress message."""
    is_quiet = any((key, value) in QUIET for key, value in context.invocation_metadata() or ())
    return QUIET_PROGRESS_S if is_quiet else PROGRESS_S
