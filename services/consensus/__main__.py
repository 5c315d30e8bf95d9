"""`python -m services.consensus`: runs one member of the group."""

import asyncio
import contextlib
import logging
import os
import sys
import threading
from collections.abc import Iterator, Mapping
from functools import partial
from typing import Final, NoReturn

from services.consensus.backend_url import BackendUrl
from services.consensus.core.backend_rows import SHARED_GROUP_PREFIX
from services.consensus.core.raft.model import InvariantViolated
from services.consensus.member_loop import EXIT_HALTED
from services.consensus.node import STOP_S, Node
from services.consensus.ports import (
    EXIT_STORE,
    EXIT_STORE_LOST,
    Store,
    StoredState,
    StoreError,
    StoreLost,
    StoreRefused,
)
from services.consensus.settings import ConsensusSettings
from services.consensus.store.loading import StoreIdentity
from services.consensus.store.store import StoreOptions, open_store
from services.consensus.store_health import StoreStatistics
from services.shared.runtime.config.nodes import Service
from services.shared.runtime.config.values import EXIT_CONFIG
from services.shared.runtime.rpc.grpc_server import UnsafeListener
from services.shared.runtime.service import Serve, ServiceFailed, run_alone
from services.shared.topology.key import InstanceKey
lazy from services.consensus.shared_backend.tables import BackendTables

log = logging.getLogger("services.consensus")

_CHECK_S: Final = 5.0


def main(internal: Mapping[str, object] | None = None) -> int:
    """Run a member until SIGTERM, a store failure or a broken invariant."""
    for_init = {"--create-store": _created, "--prepare-backend": _backend_prepared}
    return run_alone("consensus", ConsensusSettings, for_init.get("".join(sys.argv[1:2]), prepared), internal)


@contextlib.contextmanager
def prepared(settings: ConsensusSettings) -> Iterator[Serve]:
    statistics = StoreStatistics()
    yield partial(_serve, settings, *_open(settings, statistics), statistics)


@contextlib.contextmanager
def _created(settings: ConsensusSettings) -> Iterator[Serve]:
    """Create the store, and serve nothing."""
    store, _ = _open(settings, StoreStatistics())
    store.close()
    yield lambda _stop: asyncio.sleep(0)


@contextlib.contextmanager
def _backend_prepared(settings: ConsensusSettings) -> Iterator[Serve]:
    """Check the shared backend against the seeds in the arguments, create its tables, and serve nothing."""
    try:
        with contextlib.closing(BackendTables(BackendUrl.parse(settings.shared_backend), _CHECK_S)) as tables:
            tables.prepare_new_group(map(InstanceKey.parse, sys.argv[2:]))
    except StoreError as error:
        _refuse(EXIT_CONFIG, f"cannot use the shared backend: {error}")
    yield lambda _stop: asyncio.sleep(0)


def _open(settings: ConsensusSettings, statistics: StoreStatistics) -> tuple[Store, StoredState]:
    identity = StoreIdentity(settings.group_id, settings.member.member_id, settings.group_name)
    options = StoreOptions(
        bootstrap=settings.configuration(),
        allow_volatile=settings.allow_volatile_store,
        acknowledged_file=settings.acknowledged_file,
        timeout_s=settings.store_stall.total_seconds() / 2,
        ballast=settings.store_ballast,
        room=settings.store_room,
        statistics=statistics,
    )
    try:
        store = open_store(settings.store_of(Service.CONSENSUS), identity, options)
        stored = store.load()
    except StoreRefused as error:
        _refuse(EXIT_CONFIG, str(error))
    except StoreLost as error:
        _refuse(EXIT_STORE_LOST, f"cannot reach the database: {error}")
    except StoreError as error:
        _refuse(EXIT_STORE, f"cannot use the store: {error}")
    # Otherwise two nodes that have lost the setting could elect a leader, while the third holds the backend's lease.
    if stored.group_id and stored.group_id.startswith(SHARED_GROUP_PREFIX) != bool(settings.shared_backend):
        remedy = "Raft: remove" if settings.shared_backend else "a shared backend: set"
        _refuse(EXIT_CONFIG, f"the group of this node uses {remedy} consensus.shared_backend")
    return store, stored


def _log_stored_state(settings: ConsensusSettings, stored: StoredState) -> None:
    if stored.quarantine:
        log.error("consensus.quarantined", extra={"problem": stored.quarantine})
    if settings.group_id not in ("", stored.group_id):
        # The member list in the settings is used only at the first start; after that, the log defines the membership.
        log.warning("consensus.settings_differ", extra={"group_id": stored.group_id})
    for record in stored.audit:
        log.info("consensus.audit", extra={"time_ms": record.time_ms, "action": record.action, "detail": record.detail})


async def _serve(
    settings: ConsensusSettings, store: Store, stored: StoredState, statistics: StoreStatistics, stopped: asyncio.Event
) -> None:
    """Serve until asked to stop."""
    _log_stored_state(settings, stored)
    try:
        node = Node(settings, store, stored, statistics)
    except InvariantViolated as violation:
        _refuse(EXIT_HALTED, f"the store violates invariant {violation}")
    except (OSError, ValueError) as error:
        _refuse(EXIT_CONFIG, f"cannot use a file of this node: {error}")
    try:
        port, raft_port = node.listen()
    except (RuntimeError, UnsafeListener) as error:
        _refuse(EXIT_CONFIG, f"cannot listen on {settings.listen} or {settings.raft_listen}: {error}")
    try:
        await node.start()
    except InvariantViolated as violation:
        _refuse(EXIT_HALTED, f"the store violates invariant {violation}")
    except OSError as error:
        _refuse(EXIT_CONFIG, f"cannot serve metrics on {settings.metrics_listen}: {error.strerror or error}")
    log.info("consensus.serving", extra={"port": port, "raft_port": raft_port, "member": node.app.identity.member_id})
    waiting = asyncio.ensure_future(stopped.wait())
    await asyncio.wait((waiting, node.halted), return_when=asyncio.FIRST_COMPLETED)
    if node.halted.done():
        exit_code, why = node.halted.result()
        log.critical("consensus.halted", extra={"problem": why})
        _refuse(exit_code, why)
    with _exit_on_timeout(STOP_S):
        await node.stop()
    log.info("consensus.stopped")


@contextlib.contextmanager
def _exit_on_timeout(within_s: float) -> Iterator[None]:
    """End the process if the block takes too long, as on a hanging disk; all that was acknowledged is on disk."""

    def end() -> None:
        log.warning("consensus.stop_timed_out")
        logging.shutdown()
        os._exit(0)

    timer = threading.Timer(within_s, end)
    timer.daemon = True
    timer.start()
    yield
    timer.cancel()


def _refuse(exit_code: int, why: str) -> NoReturn:
    raise ServiceFailed(exit_code, why) from None


if __name__ == "__main__":
    sys.exit(main())
