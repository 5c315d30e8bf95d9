"""Answers an agent that asks whether to rewind a server before it starts.

A rewind cuts unacknowledged transactions (the *tail*) from the binary log of a former primary. The rule `Row.REWIND`
orders it.
"""

import asyncio
from typing import Final

from services.recovery.controller.loop import RecoveryApp
from services.recovery.core.model.cluster.classify import State
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.member import Member
from services.recovery.core.model.servers.agents import TailSearch
from services.recovery.core.rules.decision.decision import Row
from services.recovery.core.safety.rewind import build_tail_search, why_no_rewind, why_tail_stays
from services.shared.runtime.clock import utc_now
from services.shared.topology.key import InstanceKey

_POLL_S: Final = 0.05
_NO_MEMBER: Final = "it is not a member of a published cluster"


class Rewinds:
    """Handles the requests of host agents to rewind a crashed primary before mysqld starts.

    A rewind cuts unacknowledged transactions from the binary log. The methods have no timeout, because the agent limits
    how long it delays the start.
    """

    def __init__(self, app: RecoveryApp) -> None:
        self._app = app
        self._node = app.node

    async def search_for(self, server: InstanceKey) -> TailSearch | str:
        """Return the GTIDs and position to keep when an agent cuts unacknowledged transactions from a binary log.

        If the log of `server` must not be cut, return the reason as text. If a failover from that server is running,
        wait for its end first.
        """
        while True:
            cluster, member = self._member(server)
            if member is None:
                return _NO_MEMBER
            running = self._node.state.journal.open_recovery(cluster.cluster_id)
            if running is None or running.failed != server or not running.kind.begins_with_freeze:
                if reason := why_no_rewind(member, self._node.policies.policy(cluster.cluster_id, server), utc_now()):
                    return reason
                if cluster.primary is None or cluster.primary.state is not State.UNREAD:
                    return build_tail_search(member, cluster)
            await asyncio.sleep(_POLL_S)

    async def refusal(self, server: InstanceKey, gtid_set: str) -> str:
        """Have the control loop consider cutting `gtid_set` from a server's binary log; return why it is refused.

        If the loop orders the cut, this method keeps waiting, and the caller must cancel it.
        """
        while True:
            cluster, member = self._member(server)
            if member is None:
                return _NO_MEMBER
            if self._node.state.journal.open_record(cluster.cluster_id) is None and not cluster.awaits_reading:
                policy = self._node.policies.policy(cluster.cluster_id, server)
                if reason := why_no_rewind(member, policy, utc_now()) or why_tail_stays(member, cluster, gtid_set):
                    return reason
                for wait in self._app.decisions.decision_for(cluster.cluster_id).waits:
                    if wait.row is Row.REWIND and wait.server == server and wait.is_held:
                        return wait.blocked.reason
                self._app.decide_soon(cluster.cluster_id)
            await asyncio.sleep(_POLL_S)

    def _member(self, server: InstanceKey) -> tuple[Cluster, Member | None]:
        cluster = self._node.situation(server).cluster
        return cluster, cluster.member_at(server)
