"""Accepts and removes upstreams: sources outside of a cluster from which its primary replicates."""

from copy import replace

from services.recovery.controller.declarations.records import AGAIN_S, MAX_WAIT, Outcome, Records
from services.recovery.core.model.errors import DeclarationRefused
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.rules.decision import declarations
from services.recovery.core.rules.decision.declarations import Declaration
from services.shared.replication.upstreams import channel_of
from services.shared.runtime.pacing import poll_until
from services.shared.topology.channel import UpstreamState


class Upstreams:
    """The requests about upstreams."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._node, self._state = records.app.node, records.app.node.state

    async def accept_upstream(
        self, cluster: str, channel: str | None, password_name: str, *, skip_login_check: bool | None, dry_run: bool
    ) -> Outcome:
        async def attempt() -> Outcome:
            record = self._records.idle(self._records.record_of(cluster))
            members = self._state.snapshot.members(record.cluster_id)
            servers = [
                await self._node.executor.read(server, settings=True) if server.upstreams else server
                for server in members
            ]
            if not servers:
                raise DeclarationRefused(f"no server of {cluster} is known: discover {record.endpoint} first")
            declaration = declarations.declare_upstream_accepted(
                record, servers, channel, password_name, skip_login_check=skip_login_check
            )
            return await self._records.apply(record, declaration, dry_run=dry_run)

        return await self._records.confirmed(cluster, attempt)

    async def remove_upstream(self, cluster: str, channel: str | None, *, accept_loss: bool, dry_run: bool) -> Outcome:
        """Remove an upstream (an external source); wait up to 5 s until its channel is deleted on the primary."""

        async def attempt() -> Outcome:
            record = self._records.idle(self._records.record_of(cluster))
            primary = self._state.snapshot.at(record.endpoint)
            primary = primary and await self._node.executor.read(primary)
            declaration = declarations.declare_upstream_removed(record, primary, channel, accept_loss=accept_loss)
            return await self._records.apply(record, declaration, dry_run=dry_run)

        outcome = await self._records.confirmed(cluster, attempt)
        record, wait_s = outcome.record, MAX_WAIT.total_seconds()
        if record is None or await poll_until(lambda: not self._has_removed_upstream(record), wait_s, AGAIN_S):
            return outcome
        effect = f"{record.endpoint} still has it: the status shows why"
        return replace(outcome, declaration=Declaration((*outcome.declaration.effects, effect)))

    def _has_removed_upstream(self, record: ClusterRecord) -> bool:
        primary = self._state.snapshot.at(record.endpoint)
        removed = (upstream for upstream in record.upstreams if upstream.state is UpstreamState.REMOVED)
        return primary is not None and any(channel_of(primary, upstream) for upstream in removed)
