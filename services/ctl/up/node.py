"""Runs the five services of a node in one process: `python -m services.ctl.up.node`.

Most of the memory of an idle service is imported modules, which they share here. They still call each other by gRPC.
Consensus has its own thread and event loop: long work of another service must not delay a heartbeat, and cost the lead.
If one service fails, the whole process ends at once, as in a crash. Otherwise they stop in the reverse order of their
start, so that recovery releases its lease before consensus transfers the leadership.
"""

import asyncio
import gc
import logging
import os
import signal
from collections.abc import Callable, Iterator, Mapping
from concurrent.futures import Future, ThreadPoolExecutor
from contextlib import ExitStack, contextmanager
from functools import partial
from importlib import import_module
from typing import Final, NoReturn, TextIO

from services.ctl.up.layout import START_ORDER
from services.shared.runtime.config.configuration import read_settings
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.settings import ServiceSettings, start_process
from services.shared.runtime.config.sources import InvalidSettings
from services.shared.runtime.config.values import EXIT_CONFIG
from services.shared.runtime.logs import log_with
from services.shared.runtime.process import tune_for_latency
from services.shared.runtime.service import Serve, ServiceFailed, exit_at_once

log = logging.getLogger(__name__)

STOP_S: Final = 18.0
"""The time for all services to stop. A transfer of the leadership takes up to 6 s, and running calls get 5 s."""
_THREADS: Final = 32
"""For blocking calls. With the few threads of asyncio's default, DNS lookups of one service would block the others."""

type Fail = Callable[[Service, ServiceFailed], NoReturn]
"""Ends or replaces the process because a service has failed."""


@contextmanager
def prepared_services(fail: Fail, log_stream: TextIO | None = None) -> Iterator[dict[Service, Serve]]:
    """Import the services, read their settings and open their stores; yield them in the order of their start."""
    gc.disable()  # Imports leave no garbage.
    modules = {service: import_module(f"services.{service.label}.__main__") for service in START_ORDER}
    gc.freeze()
    gc.enable()
    settings: dict[Service, ServiceSettings] = {}
    for service, module in modules.items():
        with _failing_as(service, fail):
            settings[service] = read_settings(getattr(module, f"{service.label.title()}Settings"), os.environ)
    levels = logging.getLevelNamesMapping()
    start_process("", min(settings.values(), key=lambda of_service: levels[of_service.log_level]), log_stream)
    with ExitStack() as stack:
        services = {}
        for service, module in modules.items():
            with _failing_as(service, fail):
                services[service] = stack.enter_context(module.prepared(settings[service]))
        log_with(service="")
        tune_for_latency()
        yield services


@contextmanager
def _failing_as(service: Service, fail: Fail) -> Iterator[None]:
    """Log with the name of a service, and call `fail` for any error."""
    log_with(service=service.label)
    try:
        yield
    except InvalidSettings as invalid:
        fail(service, ServiceFailed(EXIT_CONFIG, str(invalid)))
    except ServiceFailed as failure:
        fail(service, failure)
    except Exception as error:
        log.exception("node.service_failed")
        fail(service, ServiceFailed(1, f"internal error: {type(error).__name__}"))


async def serve_all(services: Mapping[Service, Serve], stop: asyncio.Event, fail: Fail) -> None:
    """Run services until `stop` is set, then stop one after the other, the last one first."""
    asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(_THREADS))
    stops = {service: asyncio.Event() for service in services}

    async def serve(service: Service, stop_service: asyncio.Event) -> None:
        with _failing_as(service, fail):
            await services[service](stop_service)

    def start(service: Service) -> asyncio.Task[None]:
        run = partial(serve, service)
        return asyncio.create_task(
            _in_own_loop(run, stops[service]) if service is Service.CONSENSUS else run(stops[service])
        )

    tasks = {service: start(service) for service in services}
    await stop.wait()
    deadline_s = asyncio.get_running_loop().time() + STOP_S
    for service in reversed(tasks):
        stops[service].set()
        _, running = await asyncio.wait([tasks[service]], timeout=deadline_s - asyncio.get_running_loop().time())
        if running:
            fail(service, ServiceFailed(1, "it did not stop in time"))


async def _in_own_loop(serve: Serve, stop: asyncio.Event) -> None:
    """Run a service in another thread. An event belongs to one loop, so a future carries `stop` there."""
    stopping = Future[None]()

    async def run() -> None:
        own_stop = asyncio.Event()
        asyncio.get_running_loop().set_default_executor(ThreadPoolExecutor(_THREADS))
        asyncio.wrap_future(stopping).add_done_callback(lambda _: own_stop.set())
        await serve(own_stop)

    ended = asyncio.get_running_loop().run_in_executor(None, asyncio.run, run())
    try:
        await stop.wait()
    finally:
        stopping.set_result(None)
    await ended


def stop_signal(stop: asyncio.Event, hurry: Callable[[], object]) -> None:
    """Let SIGTERM, SIGINT and SIGHUP set an event in the running loop; a second signal calls `hurry`."""
    for number in (signal.SIGTERM, signal.SIGINT, signal.SIGHUP):
        asyncio.get_running_loop().add_signal_handler(number, lambda: hurry() if stop.is_set() else stop.set())


def main() -> None:
    def fail(service: Service, failure: ServiceFailed) -> NoReturn:
        exit_at_once(service.label, failure)

    async def serve(services: Mapping[Service, Serve]) -> None:
        stop = asyncio.Event()
        stop_signal(stop, hurry=lambda: None)  # The supervisor sends SIGKILL.
        await serve_all(services, stop, fail)

    with prepared_services(fail) as services:
        asyncio.run(serve(services))


if __name__ == "__main__":
    main()
