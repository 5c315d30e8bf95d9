"""Converts the values of the group, and one member's view of it, to proto messages of `GroupService`. Pure."""

import uuid
from collections.abc import Callable, Collection, Iterator
from copy import replace
from functools import partial
from typing import Any, Final

from google.protobuf import duration_pb2
from msgspec import structs
from primacy.consensus.v1 import consensus_pb2 as pb

from services.consensus.api import convert
from services.consensus.api.convert import text_from_request
from services.consensus.app import ConsensusApp
from services.consensus.core.raft import status
from services.consensus.core.raft.model import DEFAULT_PREFERENCE, Configuration, MemberKind, RaftMember, RaftRole
from services.consensus.core.raft.outputs import CoreStatus, PeerProgress
from services.consensus.core.raft.status import MemberBlocker
from services.shared.mapping import enum_mapping, mapping
from services.shared.runtime.config.values import parse_host_port
from services.shared.runtime.errors import InvalidField, parse_all
from services.shared.runtime.system import new_uuid

MAX_MEMBER_ID: Final = 2**63 - 1
MAX_PREFERENCE: Final = 100
role_to_proto, _ = enum_mapping(RaftRole, pb.Role.DESCRIPTOR)
blocker_to_proto, _ = enum_mapping(MemberBlocker, pb.Blocker.DESCRIPTOR)
member_to_proto, member_from_proto = mapping(RaftMember, pb.Member, names={"auto_promote": ""})


def leader_to_proto(leader: RaftMember | None) -> pb.Member | None:
    """Return the leader; None becomes an absent field."""
    return None if leader is None else member_to_proto(leader)


def members_to_proto(configuration: Configuration) -> list[pb.Member]:
    return list(map(member_to_proto, configuration.members))


def learner_from_request(member: pb.Member, field: str) -> RaftMember:
    """Return the learner that a request adds, or raise `InvalidField`; its id is 0 if the request has none."""
    values = parse_all(
        member_id=lambda: member.member_id and member_id_from_request(member.member_id, f"{field}.member_id"),
        **_attribute_parsers(member, field, ("name", "raft_endpoint", "api_endpoint")),
    )
    return RaftMember(**values, kind=MemberKind.LEARNER)


def with_id(learner: RaftMember, request_id: str) -> RaftMember:
    """Return a learner with an id: its own, else 48 random bits of the request id, so that a repetition is the same."""
    derived_id = (uuid.UUID(request_id) if request_id else new_uuid()).int & (2**48 - 1)
    return replace(learner, member_id=learner.member_id or derived_id or 1)


def changes_from_request(member: pb.Member, field: str, paths: Collection[str] = ()) -> dict[str, Any]:
    """Return the id of a member and its new attributes in `paths`, none = all that are set; or raise `InvalidField`."""
    parsers = _attribute_parsers(member, field, set(paths) - {"recovery_endpoint"})

    def check_mask() -> None:
        if foreign := sorted(set(paths) - parsers.keys()):
            raise InvalidField("update_mask", f"contains {foreign[0]!r}; only {', '.join(parsers)} can be changed")

    values = parse_all(
        member_id=partial(member_id_from_request, member.member_id, f"{field}.member_id"), **parsers, mask=check_mask
    )
    changed = paths or [attribute.name for attribute, _ in member.ListFields() if attribute.name in parsers]
    return {name: values[name] for name in ("member_id", *changed)}


def _attribute_parsers(member: pb.Member, field: str, required: Collection[str]) -> dict[str, Callable[[], Any]]:
    """Return the parsers of the attributes that a request may set, by name; those in `required` must not be empty."""
    return {
        "name": partial(text_from_request, member.name, f"{field}.name", required="name" in required),
        **{
            name: partial(_endpoint, getattr(member, name), f"{field}.{name}", required=name in required)
            for name in ("raft_endpoint", "api_endpoint", "recovery_endpoint")
        },
        "site": partial(text_from_request, member.site, f"{field}.site", required=False),
        "preference": partial(_preference, member, field),
    }


def member_id_from_request(member_id: int, field: str = "member_id") -> int:
    """Return a member id, or raise `InvalidField`."""
    if not 0 < member_id <= MAX_MEMBER_ID:
        raise InvalidField(field, "is required: a member id")
    return member_id


def _endpoint(text: str, field: str, *, required: bool) -> str:
    text = text_from_request(text, field, required=required)
    if not text:
        return ""
    try:
        return parse_host_port(text)
    except ValueError as error:
        raise InvalidField(field, str(error)) from None


def _preference(member: pb.Member, field: str) -> int:
    if not member.HasField("preference"):
        return DEFAULT_PREFERENCE
    if member.preference > MAX_PREFERENCE:
        raise InvalidField(f"{field}.preference", f"is not between 0 and {MAX_PREFERENCE}")
    return member.preference


def status_to_proto(app: ConsensusApp, listed: Configuration) -> pb.GetStatusResponse:
    """Return one member's view of the group; `listed` are the members in its settings, empty after joining a group."""
    core, machine, now = app.loop.status(), app.loop.machine, app.loop.read_clock()
    valid_ns = max(0, app.loop.view.lease.valid_until - now) if app.loop.leads_with_lease() else 0
    blockers = status.blockers(
        core,
        app.loop.watch.health,
        group_version=app.known_group_version(),
        max_group_version=app.max_group_version,
    )
    return pb.GetStatusResponse(
        member=member_to_proto(app.member()),
        role=role_to_proto(core.role),
        term=core.term,
        leader=leader_to_proto(app.leader()),
        peers=list(_peers(core, now)),
        commit_index=core.commit_index,
        applied_index=machine.mark.applied_index,
        last_index=core.last_index,
        leader_lease_valid_for=convert.nanoseconds_to_proto(valid_ns) if valid_ns else None,
        lease_seq=app.loop.view.lease.seq,
        quorum_have=core.quorum_have,
        quorum_need=core.quorum_need,
        blockers=list(map(blocker_to_proto, blockers)),
        # The session id is a secret: it entitles the caller to use the lease.
        leases=[convert.lease_to_proto(structs.replace(lease, session_id="")) for lease in machine.leases.live()],
        state_digest=machine.mark.digest.hex(),
        members=members_to_proto(core.configuration),
        configuration_index=core.configuration_index,
        first_index=core.mark.index,
        quorum_spare=status.spare(core),
        quarantine=core.quarantine,
        draining=core.draining,
        group_version=machine.group.version,
        max_group_version=app.max_group_version,
        holds=[convert.hold_to_proto(hold) for hold in machine.journal.holds()],
        warnings=status.warnings(core, app.local_conditions(), listed),
        store_health=app.loop.watch.health.value,
        shared_backend=core.backend.name if core.backend else "",
        backend_problem=core.backend.problem if core.backend else "",
        staleness=None if core.leader_contact_at is None else convert.nanoseconds_to_proto(app.staleness_ns()),
    )


def _peers(core: CoreStatus, now: int) -> Iterator[pb.PeerStatus]:
    progress = {peer.member_id: peer for peer in core.peers}
    for member in core.configuration.members:
        peer = progress.get(member.member_id)
        if peer is not None:
            yield _peer(core, member, peer, now)
        elif member.member_id == core.member_id:
            yield _own_status(core, member)
        else:
            heard_at = core.leader_contact_at if member.member_id == core.leader else None
            yield pb.PeerStatus(member=member_to_proto(member), last_contact=_since(heard_at, now))


def _peer(core: CoreStatus, member: RaftMember, peer: PeerProgress, now: int) -> pb.PeerStatus:
    return pb.PeerStatus(
        member=member_to_proto(member),
        match_index=peer.match_index,
        last_contact=_since(peer.heard_at, now),
        lag=status.lag(core, peer),
        round_trip=None if peer.rtt_ns is None else convert.nanoseconds_to_proto(peer.rtt_ns),
        clock_rate_ppm=peer.clock_rate_ppm,
        store_health=peer.store_health.value if peer.heard_at is not None else "",
        ready=peer.ready,
        quarantined=peer.quarantined,
        replication=peer.state.value,
    )


def _own_status(core: CoreStatus, member: RaftMember) -> pb.PeerStatus:
    return pb.PeerStatus(
        member=member_to_proto(member),
        match_index=core.durable_index if core.role is RaftRole.LEADER else 0,
        last_contact=convert.nanoseconds_to_proto(0),
        store_health=core.store_health.value,
        ready=core.ready,
        quarantined=bool(core.quarantine),
    )


def _since(heard_at: int | None, now: int) -> duration_pb2.Duration | None:
    return None if heard_at is None else convert.nanoseconds_to_proto(max(0, now - heard_at))
