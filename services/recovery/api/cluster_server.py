"""The gRPC servicer of declarations about clusters."""

from datetime import timedelta
from typing import Any, Final

from google.protobuf.duration_pb2 import Duration
from primacy.advice.v1.impact_pb2 import Impact
from primacy.recovery.v1 import cluster_pb2 as pb
from primacy.recovery.v1 import cluster_pb2_grpc

from services.recovery.controller.declarations.forgetting import Forgetting, ReleaseTerms
from services.recovery.controller.declarations.records import Outcome, Records
from services.recovery.controller.declarations.roles import Roles
from services.recovery.controller.declarations.standbys import Standbys
from services.recovery.controller.declarations.upstreams import Upstreams
from services.recovery.controller.forcing import Forcing
from services.recovery.messages.convert import roles_to_proto, standby_to_proto
from services.recovery.messages.convert_requests import fields_from_request
from services.shared.group.record import Pause
from services.shared.narration.impact import DATA, give_up, require_confirmed
from services.shared.narration.work import describe_forgetting
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import InvalidField
from services.shared.runtime.rpc.authorization import RoleMissing
from services.shared.runtime.rpc.requests import confirmed_of, words_from_request
from services.shared.runtime.security.callers import current_caller
from services.shared.runtime.security.roles import Role
from services.shared.topology.gtid import abbreviated
from services.shared.topology.instance import why_invalid_alias

CLUSTER_SERVICE_NAME: Final = "primacy.recovery.v1.ClusterService"
_MAX_PAUSE: Final = timedelta(days=366)
_MAX_NAME: Final = 255


class ClusterServicer(cluster_pb2_grpc.ClusterServiceServicer):
    """`primacy.recovery.v1.ClusterService`."""

    def __init__(self, records: Records, forgetting: Forgetting, forcing: Forcing) -> None:
        self._roles, self._standbys, self._upstreams = Roles(records), Standbys(records), Upstreams(records)
        self._records, self._forgetting, self._forcing = records, forgetting, forcing

    async def PauseCluster(self, request: pb.PauseClusterRequest, context: Any) -> pb.PauseClusterResponse:
        given = fields_from_request(request, "cluster", "reason")
        end_time = utc_now() + _duration(request.duration) if request.HasField("duration") else None
        pause = Pause.until(_owner(given["owner"]), _stripped(given["reason"], "reason"), end_time)
        outcome = await self._roles.pause(request.cluster, pause, dry_run=request.validate_only)
        return pb.PauseClusterResponse(declaration=_to_proto(outcome))

    async def ResumeCluster(self, request: pb.ResumeClusterRequest, context: Any) -> pb.ResumeClusterResponse:
        owner = _owner(fields_from_request(request, "cluster")["owner"])
        outcome = await self._roles.resume(
            request.cluster,
            owner,
            accept_loss=request.accept_loss,
            dry_run=request.validate_only,
            reason=request.reason,
            confirmed=confirmed_of(request),
        )
        return pb.ResumeClusterResponse(declaration=_to_proto(outcome))

    async def AdoptPrimary(self, request: pb.AdoptPrimaryRequest, context: Any) -> pb.AdoptPrimaryResponse:
        given = fields_from_request(request, "instance")
        outcome = await self._roles.adopt(
            given["instance"],
            _owner(given["owner"]),
            given.get("expected_epoch"),
            accept_loss=request.accept_loss,
            dry_run=request.validate_only,
            reason=given["reason"],
            confirmed=confirmed_of(request),
        )
        return pb.AdoptPrimaryResponse(declaration=_to_proto(outcome))

    async def ForceWrites(self, request: pb.ForceWritesRequest, context: Any) -> pb.ForceWritesResponse:
        given = fields_from_request(request, "cluster", "reason")
        self._records.app.node.require_ready()
        record, reason = self._records.record_of(request.cluster), _stripped(given["reason"], "reason")
        steps = await self._forcing.force(record, _owner(given["owner"]), reason, dry_run=request.validate_only)
        primary = record.endpoint
        effects = [f"{primary}: {step.purpose}" for step in steps]
        effects.append(f"this node keeps {primary} writable and routed until the nodes have a leader")
        impact = Impact(headline=f"Force writes on {primary}.")
        give_up(impact, DATA, "one copy", f"Writes may exist only on {primary}, until a replica has caught up")
        split_brain = "If the other nodes are only cut off, they may promote a replica"
        give_up(impact, DATA, "split brain", f"{split_brain}. You must then give up the writes of one side")
        return pb.ForceWritesResponse(
            declaration=pb.Declaration(cluster_id=record.cluster_id, effects=effects, impact=impact)
        )

    async def SplitCluster(self, request: pb.SplitClusterRequest, context: Any) -> pb.SplitClusterResponse:
        given = fields_from_request(request, "instance", "alias")
        alias = _name(request.alias, "alias")
        outcome = await self._roles.split(
            given["instance"], alias, _owner(given["owner"]), dry_run=request.validate_only
        )
        return pb.SplitClusterResponse(declaration=_to_proto(outcome))

    async def SetPartner(self, request: pb.SetPartnerRequest, context: Any) -> pb.SetPartnerResponse:
        partner = fields_from_request(request, "cluster").get("instance")
        outcome = await self._roles.set_partner(request.cluster, partner, dry_run=request.validate_only)
        return pb.SetPartnerResponse(declaration=_to_proto(outcome))

    async def ConfirmData(self, request: pb.ConfirmDataRequest, context: Any) -> pb.ConfirmDataResponse:
        instance = fields_from_request(request, "instance")["instance"]
        outcome = await self._roles.confirm_data(instance, dry_run=request.validate_only)
        return pb.ConfirmDataResponse(declaration=_to_proto(outcome))

    async def AcceptUpstream(self, request: pb.AcceptUpstreamRequest, context: Any) -> pb.AcceptUpstreamResponse:
        fields = fields_from_request(request, "cluster")
        outcome = await self._upstreams.accept_upstream(
            request.cluster,
            fields.get("channel"),
            request.password_name,
            skip_login_check=fields.get("skip_login_check"),
            dry_run=request.validate_only,
        )
        return pb.AcceptUpstreamResponse(declaration=_to_proto(outcome))

    async def RemoveUpstream(self, request: pb.RemoveUpstreamRequest, context: Any) -> pb.RemoveUpstreamResponse:
        channel = fields_from_request(request, "cluster").get("channel")
        outcome = await self._upstreams.remove_upstream(
            request.cluster, channel, accept_loss=request.accept_loss, dry_run=request.validate_only
        )
        return pb.RemoveUpstreamResponse(declaration=_to_proto(outcome))

    async def SetStandby(self, request: pb.SetStandbyRequest, context: Any) -> pb.SetStandbyResponse:
        owner = _owner(fields_from_request(request, "cluster")["owner"])
        if request.rebuild and not request.validate_only and not (caller := current_caller()).role.includes(Role.ADMIN):
            raise RoleMissing(caller.name, "SetStandby with rebuild", caller.role.word, Role.ADMIN.word)
        standby = _stripped(words_from_request(request.standby, "standby", _MAX_NAME), "standby")
        outcome = await self._standbys.set_standby(
            request.cluster,
            standby,
            request.name and _name(request.name, "name"),
            owner,
            rebuild=request.rebuild,
            force=request.force,
            dry_run=request.validate_only,
        )
        return pb.SetStandbyResponse(
            declaration=_to_proto(outcome), to_rebuild=str(outcome.to_rebuild or ""), name=outcome.standby
        )

    async def UnsetStandby(self, request: pb.UnsetStandbyRequest, context: Any) -> pb.UnsetStandbyResponse:
        owner = _owner(fields_from_request(request)["owner"])
        standby = _stripped(words_from_request(request.standby, "standby", _MAX_NAME), "standby")
        alias = _name(request.alias or standby, "alias")
        outcome = await self._standbys.unset_standby(standby, alias, owner, dry_run=request.validate_only)
        return pb.UnsetStandbyResponse(declaration=_to_proto(outcome))

    async def GetStandbys(self, request: pb.GetStandbysRequest, context: Any) -> pb.GetStandbysResponse:
        fields_from_request(request, "cluster")
        record, primary, standbys = await self._standbys.describe(request.cluster)
        return pb.GetStandbysResponse(
            active=record.active_subcluster,
            primary=str(primary.key),
            primary_responds=primary.responds,
            standbys=map(standby_to_proto, standbys),
        )

    async def ForgetMembers(self, request: pb.ForgetMembersRequest, context: Any) -> pb.ForgetMembersResponse:
        given = fields_from_request(request, *(() if request.cluster else ("instance",)))
        terms = ReleaseTerms(_owner(request.owner), request.undo_settings)
        if request.cluster:
            impact = describe_forgetting(request.cluster, is_cluster=True, unique_holders=())
        else:
            impact = self._forgetting.describe(given["instance"])
        require_confirmed(impact, confirmed_of(request))
        if request.cluster:
            outcome = await self._forgetting.forget_cluster(request.cluster, terms, dry_run=request.validate_only)
        else:
            accepts = request.accept_loss or request.HasField("confirmed")  # Its plan has named the loss.
            outcome = await self._forgetting.forget(
                given["instance"], terms, accept_loss=accepts, dry_run=request.validate_only
            )
        response = pb.ForgetMembersResponse(declaration=_to_proto(outcome), settings_remain=outcome.settings_remain)
        response.declaration.impact.CopyFrom(impact)
        return response


def _duration(duration: Duration) -> timedelta:
    if not 0 < duration.seconds <= _MAX_PAUSE.total_seconds():
        raise InvalidField("duration", f"is not between one second and {_MAX_PAUSE.days} days")
    return timedelta(seconds=duration.seconds)


def _owner(given: str) -> str:
    return words_from_request(given.strip() or "operator", "owner", _MAX_NAME)


def _name(text: str, field: str) -> str:
    name = _stripped(words_from_request(text, field, _MAX_NAME), field)
    if problem := why_invalid_alias(name):
        raise InvalidField(field, problem)
    return name


def _stripped(text: str, field: str) -> str:
    if not text.strip():
        raise InvalidField(field, "is required")
    return text.strip()


def _to_proto(outcome: Outcome) -> pb.Declaration:
    abandoned = sorted(outcome.declaration.abandoned.items())
    return pb.Declaration(
        cluster_id=outcome.cluster_id,
        effects=outcome.declaration.effects,
        abandoned=[
            pb.AbandonedTransactions(instance=str(key), gtid_set=abbreviated(gtids)) for key, gtids in abandoned
        ],
        members=roles_to_proto(outcome.record.members if outcome.record is not None else ()),
        impact=outcome.impact,
    )
