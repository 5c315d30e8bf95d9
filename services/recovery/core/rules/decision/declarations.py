"""Validates an operator's commands that change a cluster's stored record, such as adopt, split or forget. Pure.

Each function takes fresh probe results of the servers. It returns the change as a `Declaration`, or raises
`DeclarationRefused` with the reason and the remedy.
"""

import re
from collections.abc import Collection, Sequence
from copy import replace
from dataclasses import dataclass, field
from typing import Final

from services.recovery.core.model import advised
from services.recovery.core.model.cluster.drift import detect_local_write_drift, drift_of, select_spreading_drift
from services.recovery.core.model.errors import DeclarationRefused
from services.recovery.core.model.plan import Loss, LossState, RivalTransactions
from services.recovery.core.model.servers.positions import has_applied_relay_log
from services.recovery.core.model.servers.record import ClusterRecord, RecordUpdate
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.rules.decision.notes import as_primary, renew_record
from services.recovery.core.safety.single_writer import why_never_writable
from services.shared.advice.advice import Advice, by_hand
from services.shared.mysql.extra_transactions import Has, Unknown, compare
from services.shared.replication.upstreams import channel_of, described, options_of, why_immovable, written_by
from services.shared.topology.channel import ReplicationFilters, Upstream, UpstreamState
from services.shared.topology.drift import drift_text, handling_of, why_loss_hidden
from services.shared.topology.gtid import GtidSet
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import CONTENDERS, Role
from services.shared.topology.unlogged import why_log_is_off

_PASSWORD_NAME: Final = re.compile(r"[\w.-]{1,100}", re.ASCII)
"""The valid names for the password of an external channel. The name is used in a file path, so `/` is excluded."""


@dataclass(frozen=True, slots=True)
class Declaration:
    """A validated change of a cluster's stored record that an operator has requested, with its consequences.

    Attributes:
        effects: One sentence for each consequence.
        primary: The server to record as the new primary, together with the member records in `update`; None = none.
        abandoned: Each member's transactions that the primary lacks; "" if the member cannot be compared.
        doubt: Why the primary may lack more than the GTIDs show; see `Loss`.
        rivals: The entries of `abandoned` for members that were promoted, but never recorded as the primary.
    """

    effects: tuple[str, ...]
    update: RecordUpdate = field(default_factory=RecordUpdate)
    primary: Instance | None = None
    abandoned: dict[InstanceKey, str] = field(default_factory=dict)
    doubt: str = ""
    rivals: tuple[RivalTransactions, ...] = ()

    @property
    def loss(self) -> Loss:
        """The transactions that the new primary lacks, as a loss for the journal."""
        return self._loss_by_gtids().with_doubt(self.doubt)

    def _loss_by_gtids(self) -> Loss:
        if unread := ", ".join(str(key) for key, gtid_set in self.abandoned.items() if not gtid_set):
            return Loss(LossState.UNKNOWN, proof=f"{unread} could not be compared; an operator has accepted that")
        if not self.abandoned:
            return Loss(
                LossState.PROVEN_NONE, proof="the old primary is read-only, and has nothing that the new one lacks"
            )
        proof = f"the new primary lacks these of {', '.join(map(str, self.abandoned))}; an operator has accepted that"
        loss = Loss(LossState.BOUNDED, ",".join(dict.fromkeys(self.abandoned.values())), proof)
        if not self.rivals:
            return loss
        rivals = {rival.instance for rival in self.rivals}
        primary_gtid_sets = dict.fromkeys(gtid_set for key, gtid_set in self.abandoned.items() if key not in rivals)
        return replace(loss, rivals=self.rivals, primary_gtid_set=",".join(primary_gtid_sets))


def declare_resume(record: ClusterRecord, servers: Sequence[Instance]) -> Declaration:
    """Return the record change that resumes automatic recovery of a paused cluster, and accepts the current topology.

    The only writable server becomes or stays the primary, and earlier restarts are ignored.
    """
    # A group decides where writes are accepted, and a declared co-primary may take them too.
    writers = [server for server in servers if server.takes_writes and server.group is None]
    if any(server.server_uuid == record.server_uuid for server in writers):
        writers = [server for server in writers if server.server_uuid != record.partner]
    if len(writers) > 1:
        advice = by_hand("leave only one server writable")
        # A copy of the primary's disk has its UUID, so the record could not tell the two apart.
        if other := next((server for server in writers if server.server_uuid != record.server_uuid), None):
            advice |= Advice.of(advised.split(other.key)) | Advice.of(advised.adopt(other.key))
        raise DeclarationRefused(f"{_join_names(writers)} take writes", advice)
    writer = writers[0] if writers else None
    if writer is None or writer.server_uuid == record.server_uuid:
        is_writable = writer is not None or any(server.takes_writes for server in servers)
        state = "stays the primary" if is_writable else "stays the primary, but takes no writes"
        declaration = Declaration((f"{record.endpoint} {state}", *_describe_write_freeze(record, record.endpoint)))
    else:
        declaration = _declare_new_primary(record, servers, writer)

    readings = {server.server_uuid: server for server in servers if server.responds}
    notes = [] if writer is None else [as_primary(record, writer)]
    for member in record.members:
        # Skip the primary: the writer or, without one, the recorded primary.
        if member.server_uuid == (writer or record).server_uuid:
            continue
        role, reading = member.role, readings.get(member.server_uuid)
        if role in CONTENDERS and writer is None:  # The operator has not chosen between them.
            role = Role.RIVAL
        elif role in (Role.PRIMARY, Role.CLAIMED, Role.RIVAL, Role.DEPOSED):
            # It may have taken writes, so it needs a fence (`deposed`) unless it is a read-only replica by now.
            role = Role.LEFT if reading is not None and reading.read_only and reading.sources else Role.DEPOSED
        elif role is Role.REPLICA and declaration.primary is not None:
            role = Role.LEFT
        position = "" if member.role is Role.PRIMARY else member.position
        notes.append(replace(member.without_back_off().without_confirmed_process(), role=role, position=position))
    update = RecordUpdate(notes=tuple(notes), resume=True)
    return replace(declaration, effects=(*declaration.effects, "automatic recovery is on again"), update=update)


def declare_adoption(record: ClusterRecord, servers: Sequence[Instance], server: Instance) -> Declaration:
    """Return the record change that makes `server` the primary, and marks all other acting primaries for fencing.

    `server` may be the present primary. It may be read-only if it has no source and no other server takes writes: a
    failover cannot promote such a member.
    """
    if server.server_uuid == record.server_uuid:
        return _declare_primary_stays(record, servers, server)
    declaration = _declare_new_primary(record, servers, server)
    # The old primary counts whatever its channels are: it may have kept one from a former co-primary.
    writers = (
        other for other in servers if other.leads or (other.writable and other.server_uuid == record.server_uuid)
    )
    rivals = [other for other in writers if other.server_uuid != server.server_uuid]
    notes = [as_primary(record, server), *(renew_record(record, rival, Role.DEPOSED) for rival in rivals)]
    fences = (f"{rival.key} is made read-only" for rival in rivals)
    return replace(declaration, effects=(*fences, *declaration.effects), update=RecordUpdate(notes=tuple(notes)))


def _declare_primary_stays(record: ClusterRecord, servers: Sequence[Instance], primary: Instance) -> Declaration:
    """Return the record change that ends a split brain in favour of the present primary.

    The competing members get the role `deposed`, so primacy fences them and checks them for errant transactions.
    """
    contenders = [member for member in record.members if member.role in CONTENDERS]
    if not contenders:
        return Declaration((f"{primary.key} is already the primary",))
    _require_reachable_and_complete(record, primary)
    readings = {server.server_uuid: server for server in servers if server.responds}
    abandoned = {}
    for member in contenders:
        reading = readings.get(member.server_uuid)
        match Unknown("it does not respond") if reading is None else compare(reading, primary):
            case Has(transactions):
                abandoned[member.endpoint] = str(transactions)
            case Unknown():
                abandoned[member.endpoint] = ""
    notes = tuple(replace(member.without_back_off(), role=Role.DEPOSED) for member in contenders)
    effects = [*(f"{member.endpoint} is made read-only" for member in contenders), f"{primary.key} stays the primary"]
    effects += _describe_write_freeze(record, primary.key)
    if not primary.writable and record.closure is None:
        effects.append(
            f"unless it has restarted, it stays read-only until {advised.read_only(primary.key, on=False).text}"
        )
    return Declaration(tuple(effects), RecordUpdate(notes=notes), abandoned=abandoned)


def _declare_new_primary(record: ClusterRecord, servers: Sequence[Instance], successor: Instance) -> Declaration:
    """Return the effects and the loss of making `successor` the primary without a recovery."""
    _require_reachable_and_complete(record, successor)
    if successor.group is not None:
        raise DeclarationRefused(why_never_writable(successor) or f"the group of {successor.key} chooses its primary")
    others = [server for server in servers if server.server_uuid != successor.server_uuid]
    if not successor.writable and (successor.sources or any(server.takes_writes for server in others)):
        raise DeclarationRefused(f"{successor.key} is not writable, so only a switchover or a failover promotes it")
    if (source := _find_active_source(successor, others)) is not None and not successor.co_primary:
        raise DeclarationRefused(
            f"{successor.key} is writable, but still replicates from {source}",
            Advice.of(advised.reset_replication(successor.key)) | Advice.of(advised.read_only(successor.key, on=True)),
        )

    readings = {server.server_uuid: server for server in others if server.responds}
    abandoned = {}
    for member in record.members:
        reading = readings.get(member.server_uuid)
        if member.server_uuid == successor.server_uuid or member.needs_rebuild:
            continue
        match Unknown("it does not respond") if reading is None else compare(reading, successor):
            case Has(extra) if lost := _without_imports(record, servers, extra):
                abandoned[member.endpoint] = "" if reading is None or reading.allows_anonymous else str(lost)
            case Unknown() if member.role in (Role.PRIMARY, Role.CLAIMED, Role.RIVAL):  # Only these took writes.
                abandoned[member.endpoint] = ""
    effects = [f"{successor.key} replaces {record.endpoint} as the primary"]
    drifts = drift_of(record.member(successor.server_uuid), successor)
    primary_drift = drift_of(record.member(record.server_uuid), readings.get(record.server_uuid))
    if doubt := why_loss_hidden(drifts, successor.key) or why_loss_hidden(primary_drift, record.endpoint):
        abandoned.setdefault(record.endpoint, "")
        effects.append(doubt)
    if drifts:
        effects.append("all other members get data drift")
    if not successor.writable and record.closure is None:
        effects.append(f"it stays read-only until {advised.read_only(successor.key, on=False).text}")
    effects += _describe_write_freeze(record, successor.key)
    rivals = tuple(
        RivalTransactions(member.endpoint, member.server_uuid, abandoned[member.endpoint])
        for member in record.members
        if member.role in CONTENDERS and member.endpoint in abandoned
    )
    return Declaration(tuple(effects), primary=successor, abandoned=abandoned, doubt=doubt, rivals=rivals)


def _without_imports(record: ClusterRecord, servers: Sequence[Instance], transactions: GtidSet) -> GtidSet:
    """Return `transactions` without those from sources outside the cluster, which a new primary can fetch again."""
    return written_by(servers, transactions) if record.upstreams else transactions


def _describe_write_freeze(record: ClusterRecord, primary: InstanceKey) -> tuple[str, ...]:
    if record.closure is None:
        return ()
    return (f"{record.closure}, so {primary} is kept read-only until {advised.read_only(primary, on=False).text}",)


def declare_split(record: ClusterRecord, servers: Sequence[Instance], server: Instance, alias: str) -> Declaration:
    """Return the first record change of a new cluster `alias`, made of `server` and all replicas below it."""
    if server.server_uuid == record.server_uuid:
        raise DeclarationRefused(f"{server.key} is the primary; name the top of the other branch")
    _require_reachable_and_complete(record, server)
    if server.group is not None:
        raise DeclarationRefused(f"{server.key} belongs to a Galera cluster or a replication group")
    if server.sources:
        raise DeclarationRefused(
            f"{server.key} has the source {server.sources[0]}", Advice.of(advised.reset_replication(server.key))
        )
    branch = list_branch(server, servers)
    if any(member.server_uuid == record.server_uuid for member in branch):
        raise DeclarationRefused(f"the primary {record.endpoint} replicates from {server.key}")
    notes = [as_primary(record, server)]
    for replica in branch[1:]:
        member_record = record.member(replica.server_uuid)
        role = Role.COPYING if member_record is not None and member_record.role is Role.COPYING else Role.REPLICA
        notes.append(renew_record(record, replica, role))
    effects = [f"{server.key} is the primary of the new cluster {alias}" + ("" if server.writable else ", read-only")]
    effects += [f"{replica.key} is its replica" for replica in branch[1:]]
    effects.append(f"{alias} has the policy of the fleet")
    return Declaration(tuple(effects), RecordUpdate(notes=tuple(notes)), server)


def list_branch(top: Instance, servers: Sequence[Instance]) -> list[Instance]:
    """Return `top` and all its direct and indirect replicas among `servers`, the nearest first."""
    branch = [top]
    # The list grows during the loop, which makes this a breadth-first search.
    for source in branch:
        branch += [other for other in servers if source.key in other.sources and other not in branch]
    return branch


def declare_partner(record: ClusterRecord, servers: Sequence[Instance], partner: Instance | None) -> Declaration:
    """Return the record change that declares `partner` as the co-primary, or declares none if `partner` is None."""
    if partner is None:
        return Declaration((f"{record.endpoint} has no co-primary",), RecordUpdate(partner=""))
    if record.subclusters:
        raise DeclarationRefused("a cluster with a standby has no co-primary")
    member = record.member(partner.server_uuid)
    primaries = {server.key for server in servers if server.server_uuid == record.server_uuid}
    if member is None or member.role is not Role.REPLICA or primaries.isdisjoint(partner.sources):
        raise DeclarationRefused(f"{partner.key} is not a direct replica of {record.endpoint}")
    effect = f"{partner.key} is the co-primary of {record.endpoint}"
    return Declaration((effect,), RecordUpdate(partner=partner.server_uuid))


def declare_same_data(record: ClusterRecord, servers: Sequence[Instance], server: Instance) -> Declaration:
    """Return the record change for an operator's statement that `server` has the same rows as the primary.

    The change clears the recorded data drift, so that only GTIDs decide the server's role.
    """
    _require_reachable_and_complete(record, server)
    member = record.member(server.server_uuid)
    if member is None or member.role is Role.PRIMARY:
        raise DeclarationRefused(f"{server.key} is not a member beside the primary {record.endpoint}")
    if not drift_of(member, server):
        return Declaration((f"{server.key} has no data drift",))
    if reason := why_drift_returns(record, servers, server):
        raise DeclarationRefused(reason)
    confirmed = replace(member.with_data_of_primary(), process=server.process)
    note = confirmed if server.read_only else confirmed.without_confirmed_process()
    effect = f"{server.key} counts as having the rows of {record.endpoint}, as far as it has the same GTIDs"
    return Declaration((effect,), RecordUpdate(notes=(note,)))


def why_drift_returns(record: ClusterRecord, servers: Sequence[Instance], server: Instance) -> str:
    """Return why a replica would again be suspected of data drift right after its rows were found equal; else empty."""
    for source in (member for member in record.members if member.endpoint in server.sources):
        if handling_of(select_spreading_drift(source.drift)).is_alarm:
            return f"{server.key} would get the data drift of its source {source.endpoint} again"
    primaries = [other for other in servers if other.server_uuid == record.server_uuid]
    if reason := next(filter(None, map(why_log_is_off, primaries)), ""):
        return reason
    detected_drift = (
        drift for primary in primaries for drift in detect_local_write_drift(server, Role.REPLICA, primary)
    )
    return (text := drift_text(detected_drift, server.key)) and f"{text}, for as long as its binary log shows that"


def declare_upstream_accepted(
    record: ClusterRecord,
    servers: Sequence[Instance],
    name: str | None,
    password_name: str,
    *,
    skip_login_check: bool | None,
) -> Declaration:
    """Return the record change that lets primacy move the external replication channel `name` to each new primary.

    The channel's options come from the primary, else from another responding server, else from the record.
    `password_name` selects the file with the channel's password. With `skip_login_check`, no node tests that password.
    """
    upstream = _find_upstream(record, name)
    holders = (server for server in servers if server.responds and channel_of(server, upstream))
    # False sorts first, so the primary is preferred.
    holder = min(holders, key=lambda server: server.server_uuid != record.server_uuid, default=None)
    channel = (holder and channel_of(holder, upstream)) or upstream.channel
    if refusal := why_immovable(channel, holder or servers[0], servers):
        raise DeclarationRefused(f"{described(channel)} cannot move to another primary: {refusal}")
    if channel.settings is None or not channel.settings.user:
        raise DeclarationRefused(f"the account of {described(channel)} is not known: store it in the channel")
    password_name = password_name or upstream.password_name or channel.settings.user
    if not _PASSWORD_NAME.fullmatch(password_name):
        raise DeclarationRefused(
            "the name of a password has only letters, digits, `.`, `_` and `-`: see --password-name"
        )
    skips_login_check = upstream.skip_login_check if skip_login_check is None else skip_login_check
    accepted = Upstream(
        options_of(channel), UpstreamState.ACCEPTED, password_name, upstream.stopped, skip_login_check=skips_login_check
    )
    effects = [
        f"{described(channel)} moves with the role of the primary",
        f"each node needs the password of {channel.settings.user} in the file upstream-{password_name},"
        " beside mysql.password_file; the status reports a node that lacks it",
        "no node tries that password, so a wrong one may be noticed only on a new primary"
        if skips_login_check
        else f"each node tries that password with a login to {channel.endpoint}",
    ]
    if channel.settings.filters not in (None, ReplicationFilters()):
        effects.append(
            "its filters move too, but a restart keeps only those of the option file: add them on every member"
        )
    return Declaration(tuple(effects), _with_upstream(record, accepted))


def declare_upstream_removed(
    record: ClusterRecord, primary: Instance | None, name: str | None, *, accept_loss: bool
) -> Declaration:
    """Return the record change that deletes the external replication channel `name` from every member.

    Refuse if the primary has not applied all that it received on the channel, unless `accept_loss` is set. `primary` is
    a new probe result; None skips that check.
    """
    if not record.upstreams and primary is not None and primary.responds and not primary.upstreams:
        return Declaration((f"{record.endpoint} has no channel from outside the cluster",))
    upstream = _find_upstream(record, name)
    channel = channel_of(primary, upstream) if primary is not None else None
    if (
        primary is not None
        and channel is not None
        and not (accept_loss or has_applied_relay_log(primary, channel.source))
    ):
        raise DeclarationRefused(
            f"{primary.key} has not applied all that it has received on {described(channel)}:"
            " stop the writes there and try again; --accept-loss discards the rest"
        )
    effect = f"{described(upstream.channel)} is deleted from every member"
    return Declaration((effect,), _with_upstream(record, replace(upstream, state=UpstreamState.REMOVED)))


def _find_upstream(record: ClusterRecord, name: str | None) -> Upstream:
    named = [upstream for upstream in record.upstreams if name in (None, upstream.channel.name)]
    if len(named) == 1:
        return named[0]
    if not record.upstreams:
        raise DeclarationRefused(
            f"no channel from outside the cluster was found on the primary {record.endpoint}: start it there first"
        )
    names = ", ".join(repr(upstream.channel.name) for upstream in record.upstreams)
    raise DeclarationRefused(f"the upstreams of the cluster are {names}: name one with --channel")


def _with_upstream(record: ClusterRecord, changed_upstream: Upstream) -> RecordUpdate:
    """Return the update that stores a changed upstream (a replication channel from outside the cluster).

    The update also clears the retry delays of members on which configuring an upstream has failed.
    """
    upstreams = (
        changed_upstream if upstream.channel.name == changed_upstream.channel.name else upstream
        for upstream in record.upstreams
    )
    delayed = (member for member in record.members if member.failed_kind is RecoveryKind.UPSTREAM)
    return RecordUpdate(notes=tuple(member.without_back_off() for member in delayed), upstreams=tuple(upstreams))


def declare_server_forgotten(record: ClusterRecord, servers: Sequence[Instance], endpoint: InstanceKey) -> Declaration:
    """Return the record change that removes the server at `endpoint`, and any earlier one there, from its cluster."""
    server = next((server for server in servers if server.key == endpoint), None)
    uuid = "" if server is None else server.server_uuid
    named_members = [member for member in record.members if member.endpoint == endpoint or member.server_uuid == uuid]
    if any(member.role is Role.PRIMARY for member in named_members):
        if len(record.members) > len(named_members) or any(other.key != endpoint for other in servers):
            raise DeclarationRefused(f"{endpoint} is the primary: replace it first, or forget the whole cluster")
    elif server is not None and server.responds and (source := _find_active_source(server, servers)):
        raise DeclarationRefused(
            f"{endpoint} still replicates from {source}, so it may acknowledge commits, and would be discovered again",
            by_hand("stop the server first") | Advice.of(advised.reset_replication(endpoint)),
        )
    forgotten = tuple(member.server_uuid for member in named_members)
    work = record.planned_work.without_drained(endpoint)
    update = RecordUpdate(forgotten=forgotten, planned_work=work if work != record.planned_work else None)
    return Declaration((f"{endpoint} is no longer a member, and is not monitored",), update)


def declare_cluster_forgotten(record: ClusterRecord) -> Declaration:
    """Return the record change that removes all members, so that primacy forgets the cluster."""
    effects = (f"{member.endpoint} is no longer a member" for member in record.members)
    forgotten = tuple(member.server_uuid for member in record.members)
    return Declaration(tuple(effects), RecordUpdate(forgotten=forgotten, resume=record.pause is not None))


def _require_reachable_and_complete(record: ClusterRecord, server: Instance) -> None:
    if not server.responds:
        raise DeclarationRefused(f"{server.key} does not respond: {server.reading.error}")
    member = record.member(server.server_uuid)
    if member is not None and member.role is Role.COPYING:
        raise DeclarationRefused(f"a copy to {server.key} was not completed", Advice.of(advised.rebuild(server.key)))


def _find_active_source(server: Instance, others: Collection[Instance]) -> InstanceKey | None:
    """Return the first of `others` from which `server` receives, or to which it tries to connect."""
    keys = {other.key for other in others}
    active = (channel.source for channel in server.channels if not channel.is_receiver_stopped)
    return next((source for source in active if source in keys), None)


def _join_names(servers: Sequence[Instance]) -> str:
    return " and ".join(str(server.key) for server in servers)
