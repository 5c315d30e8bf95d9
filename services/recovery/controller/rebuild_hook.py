"""Tests the operator's `rebuild` hook, a script that restores a server's data, by running its check command.

The check runs before each rebuild, and periodically, so that a broken hook is noticed before it is needed.
"""

import asyncio
from collections.abc import Iterable
from datetime import timedelta
from typing import Final, NoReturn

from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.hooks import Hook, HookCall, HookFacts, HookPoint
from services.recovery.core.model.operations import dialect_of
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.repair.rebuild import uses_clone_plugin
from services.shared.runtime.clock import monotonic_s, until_tick_s
from services.shared.topology.instance import responding
from services.shared.topology.key import InstanceKey

_TIMEOUT: Final = timedelta(seconds=30)
_TICK_S, _RETRY_S, _PERIOD_S = 2.0, 60.0, 600.0


async def why_hook_would_fail(node: RecoveryNode, cluster_id: str, servers: Iterable[InstanceKey]) -> str:
    """Run the check of the `rebuild` hook for each server; return the first failure, or empty if there is none."""
    for check in _checks(node):
        for server in servers:
            facts = HookFacts(Recovery("", RecoveryKind.REBUILD, cluster_id, server, node=node.name))
            if not (outcome := await node.side_effects.call(HookCall(check, facts, idempotency_key=""))).succeeded:
                return f"on {node.name}, the check of the `rebuild` hook fails for {server}: {outcome.text}"
    return ""


def _checks(node: RecoveryNode) -> list[Hook]:
    hooks = node.side_effects.hooks.at(HookPoint.REBUILD)
    return [Hook(hook.point, f"{hook.name}.check", hook.check, _TIMEOUT) for hook in hooks if hook.check]


class RebuildHookChecks:
    """Periodically tests the operator's `rebuild` hook for each live server that would not be rebuilt by `CLONE`.

    Attributes:
        failures: The result for each cluster, by its ID; empty = the check has passed.
    """

    def __init__(self, node: RecoveryNode) -> None:
        self.failures: dict[str, str] = {}
        self._node = node
        self._due_s: dict[str, float] = {}

    async def run(self) -> NoReturn:
        if not _checks(self._node):
            await asyncio.Event().wait()
        while True:
            await asyncio.sleep(until_tick_s(_TICK_S))
            for cluster_id in list(self._node.state.primaries):
                if self._due_s.get(cluster_id, 0) <= monotonic_s():
                    await self._check(cluster_id)

    async def _check(self, cluster_id: str) -> None:
        node = self._node
        running = responding(node.state.snapshot.members(cluster_id))
        policy = node.policies.policy(cluster_id)
        servers = [server.key for server in running if not uses_clone_plugin(dialect_of(server), policy)]
        self.failures[cluster_id] = failure = await why_hook_would_fail(node, cluster_id, servers)
        self._due_s[cluster_id] = monotonic_s() + (_RETRY_S if failure or not running else _PERIOD_S)
