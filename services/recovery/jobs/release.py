"""Releases the servers of a strict cluster whose policy leaves the mode `act`, as `--undo-settings` does.

In the other modes, nothing would end the wait of a commit, or open a restarted primary. Only a change of the policy
starts a release, so a cluster that primacy has merely watched is never changed. Every node notices that change, and a
new leader continues.
"""

import asyncio
import logging
from copy import deepcopy
from typing import Final, NoReturn

from services.recovery.controller.declarations.forgetting import Forgetting, ReleaseTerms
from services.recovery.controller.declarations.records import Records
from services.recovery.core.model.errors import DeclarationRefused
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.ports import JournalRefused, JournalUnavailable
from services.shared.registry.policy import Mode, effective_policy
from services.shared.runtime.clock import monotonic_s
from services.shared.runtime.errors import DomainError

log = logging.getLogger(__name__)

_KEPT_S: Final = 60.0
"""How long a follower stands by, and a failure is reported. Later, operators may have made settings of their own."""
_TICK_S: Final = 0.25
_AT_ONCE: Final = 8


class Releases:
    """Keeps `Policies.unreleased`, and works it off while this node leads."""

    def __init__(self, records: Records, forgetting: Forgetting) -> None:
        self._records, self._forgetting = records, forgetting
        self._node, self._state = records.app.node, records.app.node.state
        self._unreleased = self._node.policies.unreleased
        self._registry = self._state.registry
        self._end_s = 0.0
        self._has_work = asyncio.Event()

    def notice(self) -> None:
        """Find the clusters that have just left the mode `act`; call it after each change of the node's state."""
        before, self._registry = self._registry, self._state.registry
        if before.policy_revision == self._registry.policy_revision:
            return
        for cluster_id, record in self._state.primaries.items():
            old, new = (
                effective_policy(registry, cluster_id, record.endpoint) for registry in (before, self._registry)
            )
            if new.mode is Mode.ACT:
                self._unreleased.pop(cluster_id, None)
            elif old.mode is Mode.ACT and old.is_strict and self._node.policies.is_ours(cluster_id):
                self._unreleased[cluster_id], self._end_s = "", monotonic_s() + _KEPT_S
                self._has_work.set()

    async def run(self) -> NoReturn:
        while True:
            await self._has_work.wait()
            due = [cluster_id for cluster_id, failure in self._unreleased.items() if not failure]
            if due and self._node.may_act:
                await asyncio.gather(*map(self._release_or_report, due[:_AT_ONCE]))
            elif monotonic_s() < self._end_s:
                await asyncio.sleep(_TICK_S)
            else:
                self._unreleased.clear()
                self._has_work.clear()

    async def _release_or_report(self, cluster_id: str) -> None:
        try:
            await self._records.repeating(lambda: self._release(self._records.record_of(cluster_id)))
        except (DomainError, JournalRefused, JournalUnavailable) as error:
            log.warning("recovery.not_released", extra={"cluster": cluster_id, "problem": str(error)})
            if cluster_id in self._unreleased:
                self._unreleased[cluster_id] = str(error)
        else:
            self._unreleased.pop(cluster_id, None)

    async def _release(self, record: ClusterRecord) -> None:
        node, situation = self._node, self._node.primary_situation(self._records.idle(record))
        cluster, primary = situation.cluster, situation.primary
        # In an outage, the settings prove what a failover would lose, and keep a replaced primary from committing.
        if not primary.responds or cluster.contenders:
            raise DeclarationRefused(f"{primary.key} does not respond, or another member may have been promoted")
        if cluster.remembered.strict:  # Stored first, so that no failover relies on a wait that has a timeout.
            remembered = deepcopy(cluster.remembered)
            remembered.strict = False
            remembered.ClearField("replaced_durability")
            await node.consensus.set_durability_state(node.name, remembered)
        servers = sorted(cluster.servers, key=lambda server: server.key != primary.key)
        stays_read_only = {
            server.key: server.key != primary.key or cluster.is_closed
            for server in servers
            if not node.policies.allows_changes(record.cluster_id, server.key)
        }
        mode = node.policies.policy(record.cluster_id, primary.key).sources.get("mode")
        owner = mode.written.owner if mode is not None else "primacy"
        await self._forgetting.release(stays_read_only, ReleaseTerms(owner, undo_settings=True), dry_run=False)
