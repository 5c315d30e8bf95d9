"""Validates an operator's commands that add or release a standby: a group of disaster-recovery replicas. Pure.

As in `declarations.py`, a function raises `DeclarationRefused` with the reason and the remedy.
"""

from collections.abc import Iterable, Mapping, Sequence, Set
from copy import replace

from services.recovery.core.model import advised
from services.recovery.core.model.cluster.drift import drift_of
from services.recovery.core.model.cluster.situation import describe_unreachable
from services.recovery.core.model.errors import DeclarationRefused
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord, RecordUpdate
from services.recovery.core.model.servers.replicas import why_no_gtid
from services.recovery.core.model.servers.replicate_from import why_not_replicate_from
from services.recovery.core.procedures.candidates.eligibility import why_no_source
from services.recovery.core.procedures.repair.rebuild import get_rebuild_sort_key
from services.recovery.core.rules.decision.declarations import Declaration, list_branch
from services.recovery.core.rules.decision.notes import renew_record
from services.recovery.core.rules.decision.standbys import find_roots
from services.shared.advice.advice import Advice, by_hand
from services.shared.mysql.extra_transactions import Has, Same, Unknown, compare, newest_by_server, why_cannot_catch_up
from services.shared.topology.drift import drift_text
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey, is_endpoint
from services.shared.topology.role import REPLACED, Role
from services.shared.topology.server import Flavor
from services.shared.topology.snapshot import TopologySnapshot


def declare_standby(
    record: ClusterRecord,
    alias: str,
    servers: Sequence[Instance],
    joining: Sequence[Instance],
    name: str,
    merged: ClusterRecord | None,
    *,
    rebuild: bool = False,
    force: bool = False,
) -> Declaration:
    """Return the record change that makes `joining` the standby `name` of a cluster.

    If it is the cluster's first standby, the existing members become a group named `alias`, so that a later switchover
    can return to them by name.

    Args:
        servers: The servers of the cluster, read after `joining`.
        joining: A replication tree, its root first.
        merged: The record of the cluster that they leave; None = there is none.
        rebuild: Servers that cannot replicate with their present data are marked for a rebuild, instead of being
            refused.
        force: The operator confirms that MariaDB servers of another cluster were a copy of this one.
    """
    top, primary = joining[0], next((server for server in servers if server.server_uuid == record.server_uuid), None)
    if primary is None or not primary.writable:
        raise DeclarationRefused(f"the primary {record.endpoint} takes no writes")
    if any(server.key == primary.key for server in joining):
        raise DeclarationRefused(f"{primary.key} is the primary of {alias}: name a replica, or another cluster")
    if is_endpoint(alias) and not record.subclusters:
        raise DeclarationRefused(
            "the cluster needs a name for the way back", by_hand(f"`primacy cluster name set {primary.key} NAME`")
        )
    if name == alias and not record.subclusters:
        raise DeclarationRefused(f"{name} is the name of the cluster itself: choose another one with --name")
    if record.partner or (merged is not None and (merged.partner or merged.subclusters)):
        raise DeclarationRefused("a cluster with a co-primary has no standby, and a standby has neither of them")
    _require_reversible(record, primary, top, (*servers, *joining))
    diverged = set() if is_attached(top, servers) else _find_diverged(primary, joining, alias, rebuild=rebuild)
    if diverged and primary.traits.has_gtid_positions and record.member(top.server_uuid) is None and not force:
        raise DeclarationRefused(
            f"MariaDB's GTIDs do not prove that {top.key} has been a copy of {alias}, because unrelated clusters may"
            f" use the same server IDs: check both names with --force --plan; --force then replaces all data of {name}"
        )

    notes = {
        member.server_uuid: replace(member, subcluster=alias) for member in record.members if not member.subcluster
    }
    for server in joining:
        # Take the server's record from this cluster if it is a member already, else from the cluster that it leaves.
        origin = record if merged is None or record.member(server.server_uuid) else merged
        member = origin.member(server.server_uuid) or MemberRecord(server.server_uuid, server.key, Role.REPLICA)
        if server.key in diverged:
            member = renew_record(origin, server, Role.DIVERGED)
        elif member.role is Role.PRIMARY or (server is top and member.role is Role.REPLICA):
            member = renew_record(origin, server, Role.REPLICA if is_attached(top, servers) else Role.LEFT)
        notes[server.server_uuid] = replace(member, subcluster=name)
    for member in merged.members if merged is not None else ():  # These are absent or detached.
        if member.role is Role.PRIMARY and member.server_uuid not in notes:
            raise DeclarationRefused(f"{member.endpoint} is the primary of {name}, and {top.key} does not follow it")
        role = Role.DIVERGED if top.key in diverged and member.role not in REPLACED else member.role
        notes.setdefault(member.server_uuid, replace(member, role=role, subcluster=name))
    # A server that was never read has no UUID, and cannot be recorded.
    notes.pop("", None)

    update = RecordUpdate(tuple(notes.values()), merged_cluster_id=merged.cluster_id if merged is not None else "")
    effects = [f"{server.key} belongs to {name}" for server in joining]
    if name != record.active_subcluster:
        effects.append(f"{name} follows the primary of {alias}, and is promoted only by request")
    if merged is not None:
        effects.append(
            f"{name} has the policy of {alias}, and the directory answers for it with the primary of {alias}"
        )
    return Declaration(tuple(effects), update)


def declare_attached_standbys(
    record: ClusterRecord, alias: str, snapshot: TopologySnapshot, standbys: Mapping[str, Sequence[InstanceKey]]
) -> RecordUpdate:
    """Return the record change for standbys, by name, that already replicate from the cluster. No server changes.

    A first standby may have the primary, as after a switchover. The others then follow it under the name `alias`.
    """
    servers, notes = snapshot.members(record.cluster_id), dict[str, MemberRecord]()
    groups = {name: set(map(snapshot.known_as, endpoints)) for name, endpoints in standbys.items()}
    active = next((name for name, keys in groups.items() if snapshot.known_as(record.endpoint) in keys), alias)
    if active != alias and not record.subclusters:
        groups[alias] = {server.key for server in servers}.difference(*groups.values())
        del groups[active]
    for name, keys in sorted(groups.items()):
        top = next(iter(find_roots(record, [server for server in servers if server.key in keys])), None)
        joining = list_branch(top, servers) if top else []
        if top is None or not keys <= {server.key for server in joining} or not is_attached(top, servers):
            raise DeclarationRefused(
                f"the servers of {name} are not one replica of the cluster with its own replicas",
                by_hand("`primacy cluster standby set` attaches other servers"),
            )
        if top.read_only is not True:
            raise DeclarationRefused(f"{top.key} is not read-only")
        others = [server for server in servers if server not in joining]
        declaration = declare_standby(record, record.active_subcluster or active, others, joining, name, None)
        notes |= {note.server_uuid: note for note in declaration.update.notes}
        members = {member.server_uuid: member for member in record.members} | notes
        record = replace(record, members=tuple(members.values()))
    return RecordUpdate(tuple(notes.values()))


def is_attached(top: Instance, servers: Sequence[Instance]) -> bool:
    """Return whether `top` has a replication channel from one of `servers`."""
    return any(channel.source == server.key for channel in (*top.channels, *top.upstreams) for server in servers)


def _require_reversible(record: ClusterRecord, primary: Instance, top: Instance, servers: Sequence[Instance]) -> None:
    """Raise `DeclarationRefused` unless a switchover from `primary` to `top`, and back, would be possible.

    `top` is the root of the proposed standby. All responding `servers` must be able to use GTIDs.
    """
    if unreachable := describe_unreachable(top):
        raise DeclarationRefused(f"{top.key} {unreachable}")
    for server in servers:
        if server.group is not None:
            raise DeclarationRefused(f"{server.key} belongs to a Galera cluster or a replication group")
        if server.responds and (refusal := _why_no_gtid(server, primary)):
            raise DeclarationRefused(f"a standby needs GTIDs on all servers; {server.key}: {refusal}")
    for source in (primary, top):
        # Only intended drift, such as a filter, is refused. Other drift is reported, and stays in the member's record.
        intended = (
            drift for drift in drift_of(record.member(source.server_uuid), source) if not drift.handling.is_alarm
        )
        # The reason is an unusable binary log, or else the intended drift.
        if refusal := no_source[1] if (no_source := why_no_source(source)) else drift_text(intended):
            raise DeclarationRefused(f"{source.key} cannot pass on all transactions: {refusal}")
    if refusal := why_not_replicate_from(top, primary):
        raise DeclarationRefused(f"{top.key} cannot replicate from {primary.key}: {refusal}")
    keys = {server.key for server in servers}
    if len(top.channels) + len(top.upstreams) > 1 or any(channel.source not in keys for channel in top.upstreams):
        raise DeclarationRefused(
            f"{top.key} has a channel from outside", Advice.of(advised.remove_upstream(str(top.key), ""))
        )


def _why_no_gtid(server: Instance, primary: Instance) -> str:
    if server.may_lack_gtid_mode:
        return f"its gtid_mode is {server.gtid_mode or 'not known'}"
    return why_no_gtid(server, next(iter(server.sources), primary.key), primary.flavor or Flavor.MYSQL)


def _find_diverged(primary: Instance, joining: Sequence[Instance], alias: str, *, rebuild: bool) -> set[InstanceKey]:
    """Return the servers that need a rebuild to join the cluster `alias` as disaster-recovery replicas.

    `joining` is a replication tree, its root first. Raise `DeclarationRefused` if the root cannot replicate from
    `primary` with its present data, unless `rebuild` is set and the two servers have a common GTID history.
    """
    top = joining[0]
    if refusal := _why_other_data(top, primary):
        if not _have_common_history(top, primary):
            raise DeclarationRefused(
                f"{top.key} has never been a copy of {alias}: restore a backup of {alias} on its servers first"
            )
        if not rebuild:
            raise DeclarationRefused(
                f"{refusal}: --rebuild exports what {alias} lacks, and replaces all data of"
                f" {', '.join(str(server.key) for server in joining)} with a copy of {alias}"
            )
        return {server.key for server in joining}
    responding = (server for server in joining if rebuild and server.responds)
    return {server.key for server in responding if compare(server, primary) != Same()}


def _why_other_data(server: Instance, primary: Instance) -> str:
    match compare(server, primary):
        case Unknown():
            return f"{server.key} is at {server.executed_gtid_set}, with transactions that {primary.key} may lack"
        case Has(transactions):
            return f"{server.key} has {transactions}, which {primary.key} lacks"
        case Same():
            return why_cannot_catch_up(server, primary)


def find_members_to_rebuild(record: ClusterRecord, name: str, notes: Iterable[MemberRecord] = ()) -> list[MemberRecord]:
    """Return the members of the standby `name` that need a rebuild or are being rebuilt.

    `notes` are member records that are not stored yet, and take precedence over those in `record`.
    """
    members = {member.server_uuid: member for member in (*record.members, *notes)}.values()
    return [member for member in members if member.subcluster == name and member.needs_rebuild]


def describe_rebuild(member: MemberRecord, server: Instance, primary: Instance, alias: str) -> str:
    """Return a sentence for the operator on what rebuilding `server` from the cluster `alias` would discard.

    Raise `DeclarationRefused` if the server has diverged, and has data without any GTID history in common with
    `primary`.
    """
    are_read = server.responds and primary.responds
    has_own_data = member.role is Role.DIVERGED and server.executed_gtid_set
    if are_read and has_own_data and not _have_common_history(server, primary):
        raise DeclarationRefused(
            f"{server.key} has never been a copy of {alias}",
            Advice.of(advised.forget(server.key).that("leaves it out")),
        )
    discarded = _describe_discarded(server, primary) if are_read else "what it would lose could not be read"
    return f"all data of {server.key} is replaced with a copy of {alias}; {discarded}"


def _describe_discarded(server: Instance, primary: Instance) -> str:
    match compare(server, primary):
        case Unknown():
            return f"what it wrote since it last followed, up to {server.executed_gtid_set}, is exported and discarded"
        case Has(transactions):
            return f"its transactions {transactions} are exported and discarded"
        case Same():
            return f"it has nothing that {primary.key} lacks"


def _have_common_history(server: Instance, primary: Instance) -> bool:
    """Return whether two servers have GTIDs of a common origin. MariaDB's server IDs can match by coincidence."""

    def get_origins(instance: Instance) -> Set[object]:
        if (state := instance.mariadb_gtid_state) is not None:
            return newest_by_server(f"{state.binlog_state},{state.replica_position}").keys()
        return {part.partition(":")[0] for part in instance.executed_gtid_set.split(",") if part}

    return not get_origins(server).isdisjoint(get_origins(primary))


def choose_next_to_rebuild(record: ClusterRecord, snapshot: TopologySnapshot, name: str) -> InstanceKey | None:
    """Return the next member to rebuild in the standby `name`; None: there is none.

    Replicas come before their sources.
    """
    keys = [snapshot.known_as(member.endpoint) for member in find_members_to_rebuild(record, name)]
    return min(keys, key=lambda key: (*get_rebuild_sort_key(snapshot, key), key), default=None)


def find_primary_to_release(record: ClusterRecord, servers: Sequence[Instance], name: str) -> Instance:
    """Return the server that becomes the primary if the standby `name` is made independent.

    Raise `DeclarationRefused` unless that server works, and its replication tree has exactly the standby's members.
    """
    if name == record.active_subcluster:
        raise DeclarationRefused(f"{name} has the primary: switch over to {record.standbys[0]} first")
    standby_members = {member.server_uuid: member for member in record.members if member.subcluster == name}
    top = next(iter(find_roots(record, [server for server in servers if server.server_uuid in standby_members])), None)
    if top is None or not top.responds or standby_members[top.server_uuid].role not in (Role.REPLICA, Role.LEFT):
        raise DeclarationRefused(f"{name} has no working primary", by_hand("forget the servers that are gone"))
    branch = {server.server_uuid: server for server in list_branch(top, servers)}
    if outside_branch := next(
        (member.endpoint for uuid, member in standby_members.items() if uuid not in branch), None
    ):
        raise DeclarationRefused(
            f"{outside_branch} is not below {top.key}",
            by_hand("let it return first") | Advice.of(advised.forget(outside_branch)),
        )
    if foreign := next((server.key for uuid, server in branch.items() if uuid not in standby_members), None):
        raise DeclarationRefused(f"{foreign} replicates from {name}, and is no member of it: relocate it first")
    return top
