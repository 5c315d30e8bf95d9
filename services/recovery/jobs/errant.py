"""Reads the errant transactions of replicas, and injects empty transactions for those that change no data.

The rules are in `core/model/cluster/errant.py`.
"""

import asyncio
import logging
from typing import Final, NoReturn

from services.recovery.controller.loop import RecoveryApp
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.cluster.errant import (
    ErrantContent,
    can_inject_on_primary,
    has_only_harmless_errant,
    should_read_errant_gtids,
)
from services.shared.runtime.clock import monotonic_s, utc_now
from services.shared.runtime.errors import DomainError
from services.shared.topology.instance import Instance

log = logging.getLogger(__name__)

_INTERVAL_S: Final = 0.5
_FIRST_RETRY_S, _LAST_RETRY_S = 5.0, 3600.0
_REST_FACTOR: Final = 4
"""The pause after reading errant transactions, as a multiple of the time it took: it may parse a whole binary log."""
_REPORT_DELAY_S: Final = 5.0
"""How long analysis may still report errant transactions after their injection."""
_CONTENTS: Final = {False: ErrantContent.NO_DATA, True: ErrantContent.DATA, None: ErrantContent.UNREADABLE}


class ErrantTransactions:
    """Determines whether errant transactions change data.

    Every node reads each errant GTID set once, for its health report and advice. Only the leader requests the injection
    of empty transactions.
    """

    def __init__(self, app: RecoveryApp) -> None:
        self._requests = app.requests
        self._node = app.node
        self._state = app.node.state
        self._retries: dict[tuple[str, str], tuple[float, float]] = {}
        """By server UUID and errant GTID set: when to retry reading or injecting it, and the next backoff delay."""
        self._errant_s: dict[str, float] = {}
        """By server UUID: when it last had errant transactions."""

    async def run(self) -> NoReturn:
        while True:
            start_s = monotonic_s()
            if self._state.ready:
                await self._round()
            await asyncio.sleep(max(_INTERVAL_S, _REST_FACTOR * (monotonic_s() - start_s)))

    async def _round(self) -> None:
        state = self._state
        errant = (server for server in state.snapshot.instances.values() if server.errant_gtid_set)
        replicas = {
            (server.server_uuid, server.errant_gtid_set): server for server in filter(should_read_errant_gtids, errant)
        }
        contents = {key: state.errant_contents.get(key, ErrantContent.BEING_READ) for key in replicas}
        # The last result also stands for the empty set. Otherwise, a late report would lead to the advice to rebuild.
        recent = {uuid: seen_s for uuid, seen_s in self._errant_s.items() if monotonic_s() < seen_s + _REPORT_DELAY_S}
        contents |= {(uuid, ""): state.errant_contents[uuid, ""] for uuid in recent}
        contents |= {(uuid, ""): contents[uuid, gtid_set] for uuid, gtid_set in replicas}
        self._errant_s = recent | {uuid: monotonic_s() for uuid, _ in replicas}
        state.errant_contents = contents
        self._retries = {key: retry for key, retry in self._retries.items() if key in replicas}
        for key, replica in replicas.items():
            due_s, pause_s = self._retries.get(key, (0.0, _FIRST_RETRY_S))
            if monotonic_s() < due_s or state.is_failing_over(utc_now()):
                continue
            request = ChangeRequest(
                ChangeKind.INJECT_EMPTY,
                replica.key,
                gtid_set=replica.errant_gtid_set,
                owner="primacy",
                reason="its errant transactions change no data",
            )
            if contents[key] in (ErrantContent.BEING_READ, ErrantContent.UNREADABLE):
                details = await self._node.executor.details(request, replica)
                contents[key] = contents[replica.server_uuid, ""] = _CONTENTS[details.changes_data]
            if injects := has_only_harmless_errant(replica, contents[key]) and self._may_inject(replica):
                await self._inject(request)
            if injects or contents[key] is ErrantContent.UNREADABLE:
                self._retries[key] = monotonic_s() + pause_s, min(2 * pause_s, _LAST_RETRY_S)

    def _may_inject(self, replica: Instance) -> bool:
        node = self._node
        if not node.may_act or self._state.journal.open_record(replica.cluster_id) is not None:
            return False
        situation = node.situation(replica.key)
        primary = situation.cluster.primary.reading if situation.cluster.primary is not None else None
        if primary is None or not can_inject_on_primary(situation.cluster):
            return False
        why_not = node.policies.why_not_reconciled
        # The undrain of a replica waits for the injection.
        return not (why_not(primary) or why_not(situation.subject, despite_drain=True))

    async def _inject(self, request: ChangeRequest) -> None:
        """Request the injection of empty transactions. Planning it reads the servers and the transactions again."""
        try:
            await self._requests.changes.ensure(request)
        except DomainError as error:
            log.warning("recovery.not_injected", extra={"instance": str(request.instance), "problem": str(error)})
