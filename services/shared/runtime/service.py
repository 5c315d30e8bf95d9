"""Runs a service, alone in its process or beside others.

The `__main__` of each service has a `Prepare` function, `prepared`. It reads files and opens the store before any event
loop runs, because that may take seconds. It yields the `Serve` function of the service.
"""

import asyncio
import logging
import os
import signal
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import AbstractContextManager
from typing import Any, NoReturn

from services.shared.runtime.config.settings import ServiceSettings, load_settings, start_process
from services.shared.runtime.process import tune_for_latency

type Serve = Callable[[asyncio.Event], Awaitable[None]]
"""Serves until the event is set, and then stops in order; raises `ServiceFailed`."""
type Prepare = Callable[[Any], AbstractContextManager[Serve]]
"""Takes the settings of the service; raises `ServiceFailed`."""


class ServiceFailed(Exception):
    """A service cannot start or continue, so its process must end; the text is the reason, for an operator."""

    def __init__(self, exit_code: int, reason: str) -> None:
        super().__init__(reason)
        self.exit_code = exit_code


def run_alone(
    service: str, kind: type[ServiceSettings], prepare: Prepare, internal: Mapping[str, Any] | None = None
) -> int:
    """Run a service until SIGTERM or SIGINT, and return the exit code of its process.

    Args:
        kind: The class of its settings.
        internal: Values of `Internal` settings; only tests have any.
    """
    settings = load_settings(kind, os.environ, internal)
    start_process(service, settings)

    async def serve_until_signal(serve: Serve) -> None:
        stop = asyncio.Event()
        for number in (signal.SIGTERM, signal.SIGINT):
            asyncio.get_running_loop().add_signal_handler(number, stop.set)
        try:
            await serve(stop)
        except ServiceFailed as failure:
            exit_at_once(service, failure)

    try:
        with prepare(settings) as serve:
            tune_for_latency()
            asyncio.run(serve_until_signal(serve))
    except ServiceFailed as failure:
        sys.stderr.write(f"{service}: {failure}\n")
        return failure.exit_code
    return 0


def exit_at_once(service: str, failure: ServiceFailed) -> NoReturn:
    """End the process without cleanup: a store that has failed must not be written to again, and may hang."""
    sys.stderr.write(f"{service}: {failure}\n")
    sys.stderr.flush()
    logging.shutdown()
    os._exit(failure.exit_code)
