"""Pauses and resumes a cluster, and records the roles that an operator gives to its servers."""

from collections.abc import Sequence
from copy import replace

from primacy.advice.v1.impact_pb2 import Impact

from services.recovery.controller.declarations.records import Outcome, Records
from services.recovery.core.model import advised
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.errors import DeclarationRefused, LossNotAccepted
from services.recovery.core.model.servers.record import ClusterRecord, RecordUpdate
from services.recovery.core.rules.decision import declarations
from services.recovery.core.rules.decision.declarations import Declaration
from services.shared.group.record import Pause
from services.shared.narration.impact import is_confirmed, require_confirmed
from services.shared.narration.plans import describe_goal_reached
from services.shared.narration.work import describe_adoption
from services.shared.registry.items import moment
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import EpochChanged
from services.shared.runtime.system import new_uuid
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role


class Roles:
    """The requests to pause, resume, adopt and split, to name a partner, and to confirm data."""

    def __init__(self, records: Records) -> None:
        self._records = records
        self._node, self._state = records.app.node, records.app.node.state

    async def pause(self, cluster: str, pause: Pause, *, dry_run: bool) -> Outcome:
        async def attempt() -> Outcome:
            record = self._records.record_of(cluster)
            until = advised.resume(cluster).that().text if pause.end_time is None else moment(pause.end_time)
            effects = [f"nothing is failed over, fenced or rejoined automatically until {until}"]
            if (running := self._state.journal.open_recovery(record.cluster_id)) is not None:
                effects.append(f"recovery {running.recovery_id} is running, and continues")
            return await self._records.apply(
                record, Declaration(tuple(effects), RecordUpdate(pause=pause)), dry_run=dry_run
            )

        return await self._records.repeating(attempt)

    async def resume(
        self,
        cluster: str,
        owner: str,
        *,
        accept_loss: bool,
        dry_run: bool,
        reason: str = "",
        confirmed: Impact | None = None,
    ) -> Outcome:
        async def attempt() -> Outcome:
            record = self._records.idle(self._records.record_of(cluster))
            if not record.is_paused(utc_now()):
                return _describe_no_change(record, Declaration(("the cluster is not paused",)))
            declaration = declarations.declare_resume(record, await self._records.read_servers(record))
            primary, headline = _get_primary(record, declaration), f"End the pause of {self._state.alias_of(record)}"
            impact = describe_adoption(headline, record.endpoint, primary, declaration.abandoned, ())
            if not dry_run:
                _require_acceptance(record, declaration, impact, confirmed, accept_loss=accept_loss)
            outcome = await self._records.apply(record, declaration, owner, reason, dry_run=dry_run)
            return replace(outcome, impact=impact)

        return await self._records.confirmed(cluster, attempt)

    async def adopt(
        self,
        endpoint: InstanceKey,
        owner: str,
        epoch: int | None,
        *,
        accept_loss: bool,
        dry_run: bool,
        reason: str = "",
        confirmed: Impact | None = None,
    ) -> Outcome:
        """Accept a manually promoted server: make the other writers read-only, then record it as the primary.

        The control loop completes the fencing of the other writers afterwards.

        Args:
            owner: The operator who requests it.
            epoch: The cluster's epoch (its count of primary changes) that the caller expects; None = any.
            accept_loss: Proceed even if transactions would be lost.
            confirmed: The plan to which the request is bound. It accepts the loss that it states, and no other.

        Raises:
            LossNotAccepted, PlanChanged, EpochChanged, ObserveOnly, ChangeRefused: The record was not changed.
        """
        stopped: list[InstanceKey] = []

        async def attempt() -> Outcome:
            server = self._records.instance_at(endpoint)
            record = self._records.idle(self._records.record_of(server.cluster_id))
            if epoch is not None and epoch != record.epoch and server.server_uuid != record.server_uuid:
                raise EpochChanged(record.epoch, epoch)
            servers = await self._records.read_servers(record)
            declaration = declarations.declare_adoption(record, servers, _find(servers, server.key))
            if not (declaration.update.notes or stopped):
                return _describe_no_change(record, declaration)
            effects = (*(f"{key} is made read-only" for key in stopped), *declaration.effects)
            declaration = replace(declaration, effects=tuple(dict.fromkeys(effects)))
            if declaration.primary is not None:
                self._require_fence(record, servers)
            deposed = {note.server_uuid for note in declaration.update.notes if note.role is Role.DEPOSED}
            writers = (other.key for other in servers if other.writable and other.server_uuid in deposed)
            rivals = [key for key in writers if key not in stopped]
            headline = f"Adopt {server.key} as the primary of {self._state.alias_of(record)}"
            primary = _get_primary(record, declaration)
            impact = describe_adoption(headline, record.endpoint, primary, declaration.abandoned, rivals)
            if not dry_run:
                _require_acceptance(record, declaration, impact, confirmed, accept_loss=accept_loss, stopped=stopped)
            if dry_run or not rivals:
                outcome = await self._records.apply(record, declaration, owner, reason, dry_run=dry_run)
                return replace(outcome, impact=impact)
            for rival in rivals:
                request = ChangeRequest(ChangeKind.SET_READ_ONLY, rival, keep_open=True, owner=owner)
                if error := await self._records.app.requests.changes.ensure(request):
                    raise DeclarationRefused(f"{rival} could not be made read-only: {error}")
                stopped.append(rival)
            return await attempt()  # Only readings from after the last write show the whole loss.

        return await self._records.confirmed(str(endpoint), attempt)

    def _require_fence(self, record: ClusterRecord, servers: Sequence[Instance]) -> None:
        responds = any(server.server_uuid == record.server_uuid and server.responds for server in servers)
        if not responds and self._node.policies.policy(record.cluster_id).fence_required:
            raise DeclarationRefused(
                f"{record.endpoint} does not respond, and policy requires a fence;"
                f" only a failover calls agents and fencing hooks"
            )

    async def split(self, endpoint: InstanceKey, alias: str, owner: str, *, dry_run: bool) -> Outcome:
        cluster_id = self._records.id_for(alias)

        async def attempt() -> Outcome:
            server = self._records.instance_at(endpoint)
            record = self._records.idle(self._records.record_of(server.cluster_id))
            if server.server_uuid == record.server_uuid and self._state.alias_of(record) == alias:
                return _describe_no_change(record, Declaration((f"{server.key} is already the primary of {alias}",)))
            servers = await self._records.read_servers(record)
            declaration = declarations.declare_split(record, servers, _find(servers, server.key), alias)
            self._records.require_free(alias, cluster_id, subcluster=_subcluster_that_leaves(record, declaration))
            if dry_run:
                return Outcome("", declaration)
            # The servers of both clusters report the same alias, so only a name in the registry tells them apart.
            await self._records.store.name_cluster(cluster_id, alias, owner)
            self._records.require_unchanged(record)
            first = ClusterRecord(cluster_id, alias, server.key, server.server_uuid, epoch=0)
            # Not by `RecoveryNode.publish`, for which a standby still has the name.
            notes = declaration.update.notes
            stored = await self._node.consensus.publish(str(new_uuid()), self._records.token(), first, "", notes)
            self._state.change_primaries([stored], first=False)
            return Outcome(cluster_id, declaration, stored)

        return await self._records.confirmed(str(endpoint), attempt)

    async def set_partner(self, cluster: str, endpoint: InstanceKey | None, *, dry_run: bool) -> Outcome:
        async def attempt() -> Outcome:
            record = self._records.record_of(cluster)
            partner = None if endpoint is None else self._records.instance_at(endpoint)
            declaration = declarations.declare_partner(record, self._state.snapshot.members(record.cluster_id), partner)
            return await self._records.apply(record, declaration, dry_run=dry_run)

        return await self._records.confirmed(cluster, attempt)

    async def confirm_data(self, endpoint: InstanceKey, *, dry_run: bool) -> Outcome:
        async def attempt() -> Outcome:
            server = await self._node.executor.read(self._records.instance_at(endpoint))
            record = self._records.idle(self._records.record_of(server.cluster_id))
            declaration = declarations.declare_same_data(
                record, self._state.snapshot.members(record.cluster_id), server
            )
            return await self._records.apply(record, declaration, dry_run=dry_run)

        return await self._records.confirmed(str(endpoint), attempt)


def _subcluster_that_leaves(record: ClusterRecord, split: Declaration) -> str:
    """Return the name of the standby (disaster recovery replicas) whose members all leave in `split`, or empty."""
    leaving = {note.server_uuid for note in split.update.notes}
    staying = {member.subcluster for member in record.members if member.server_uuid not in leaving}
    return next((name for name in record.standbys if name not in staying), "")


def _find(servers: Sequence[Instance], key: InstanceKey) -> Instance:
    return next(server for server in servers if server.key == key)


def _get_primary(record: ClusterRecord, declaration: Declaration) -> InstanceKey:
    return record.endpoint if declaration.primary is None else declaration.primary.key


def _describe_no_change(record: ClusterRecord, declaration: Declaration) -> Outcome:
    return Outcome(record.cluster_id, declaration, record, impact=describe_goal_reached(declaration.effects[0]))


def _require_acceptance(
    record: ClusterRecord,
    declaration: Declaration,
    impact: Impact,
    confirmed: Impact | None,
    *,
    accept_loss: bool,
    stopped: Sequence[InstanceKey] = (),
) -> None:
    """Raise `PlanChanged` or `LossNotAccepted` if a request would give up more than its caller has accepted."""
    if not stopped:  # `PlanChanged` says that nothing was done.
        require_confirmed(impact, confirmed)
    if declaration.abandoned and not (accept_loss if confirmed is None else is_confirmed(impact, confirmed)):
        primary = _get_primary(record, declaration)
        abandoned = {str(key): gtid_set for key, gtid_set in declaration.abandoned.items()}
        raise LossNotAccepted(str(primary), abandoned, ", ".join(map(str, stopped)))
