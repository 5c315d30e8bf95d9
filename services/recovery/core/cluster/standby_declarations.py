"""Checks that servers may become a standby, or cease to be one. Pure; see `declarations.py` for the conventions."""

from __future__ import annotations

from collections.abc import Sequence
from dataclasses import replace

from services.recovery.core.candidates.eligibility import why_no_gtid, why_no_source
from services.recovery.core.cluster.declarations import Declaration, branch_of
from services.recovery.core.cluster.standbys import tops_of
from services.recovery.core.model.errors import DeclarationRefused
from services.recovery.core.model.finding import PublishedPrimary
from services.recovery.core.model.member import Member, RecordUpdate, Role
from services.recovery.core.replicate_from import has_filters, why_not_replicate_from
from services.recovery.core.situation import silence
from services.shared.mysql.extra_transactions import extra_of, why_cannot_catch_up
from services.shared.topology.instance import Instance, is_endpoint
from services.shared.topology.server import Flavor


def standby(
    record: PublishedPrimary,
    alias: str,
    servers: Sequence[Instance],
    joining: Sequence[Instance],
    name: str,
    merged: PublishedPrimary | None,
) -> Declaration:
    """Put servers into a subcluster. With the first standby, the other members become one with the cluster's alias.

    Args:
        servers: Those of the cluster, read after `joining`.
        joining: A tree of servers, its top first.
        merged: The record of the cluster that they leave; None = there is none.
    """
    top, primary = joining[0], next((server for server in servers if server.server_uuid == record.server_uuid), None)
    if primary is None or not primary.writable:
        raise DeclarationRefused(f"the primary {record.endpoint} takes no writes: see `primacy status {alias}`")
    if any(server.key == primary.key for server in joining):
        raise DeclarationRefused(f"{primary.key} is the primary of {alias}: name a replica, or another cluster")
    if is_endpoint(alias) and not record.subclusters:
        raise DeclarationRefused(f"the cluster needs a name for the way back: `primacy name set {primary.key} NAME`")
    if name == alias and not record.subclusters:
        raise DeclarationRefused(f"{name} is the name of the cluster itself: choose another one with --name")
    if record.partner or (merged is not None and (merged.partner or merged.subclusters)):
        raise DeclarationRefused("a cluster with a co-primary has no standby, and a standby has neither of them")
    _require_reversible(primary, top, (*servers, *joining))
    if not is_attached(top, servers):
        _require_same_history(primary, top, alias)

    notes = {
        member.server_uuid: replace(member, subcluster=alias) for member in record.members if not member.subcluster
    }
    for server in joining:
        former = merged.member(server.server_uuid) if merged is not None else None
        member = record.member(server.server_uuid) or former or Member(server.server_uuid, server.key, Role.REPLICA)
        if member.role is Role.PRIMARY or (server is top and member.role is Role.REPLICA):
            member = Member(server.server_uuid, server.key, Role.REPLICA if is_attached(top, servers) else Role.LEFT)
        notes[server.server_uuid] = replace(member, subcluster=name)
    for member in merged.members if merged is not None else ():  # These are absent, and keep their roles.
        if member.role is Role.PRIMARY and member.server_uuid not in notes:
            raise DeclarationRefused(f"{member.endpoint} is the primary of {name}, and {top.key} does not follow it")
        notes.setdefault(member.server_uuid, replace(member, subcluster=name))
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


def is_attached(top: Instance, servers: Sequence[Instance]) -> bool:
    """Return whether a server has a channel from one of others."""
    return any(channel.source == server.key for channel in (*top.channels, *top.upstreams) for server in servers)


def _require_reversible(primary: Instance, top: Instance, servers: Sequence[Instance]) -> None:
    """Require that every server can change its source by GTID, and that the two primaries can exchange their roles."""
    if silent := silence(top):
        raise DeclarationRefused(f"{top.key} {silent}")
    for server in servers:
        if server.group is not None:
            raise DeclarationRefused(f"{server.key} belongs to a Galera cluster or a replication group")
        if server.reading.last_check_valid and (obstacle := _why_no_gtid(server, primary)):
            raise DeclarationRefused(f"a standby needs GTIDs on all servers; {server.key}: {obstacle}")
    for source in (primary, top):
        if (no_source := why_no_source(source)) or has_filters(source):
            obstacle = no_source[1] if no_source else "it has replication filters"
            raise DeclarationRefused(f"{source.key} cannot pass on all transactions: {obstacle}")
    if obstacle := why_not_replicate_from(top, primary):
        raise DeclarationRefused(f"{top.key} cannot replicate from {primary.key}: {obstacle}")
    own = {server.key for server in servers}
    if len(top.channels) + len(top.upstreams) > 1 or any(channel.source not in own for channel in top.upstreams):
        raise DeclarationRefused(
            f"{top.key} has a channel from outside: end it with `primacy upstream remove {top.key}`"
        )


def _why_no_gtid(server: Instance, primary: Instance) -> str:
    if server.flavor is Flavor.MYSQL and server.gtid_mode.upper() != "ON":
        return f"its gtid_mode is {server.gtid_mode or 'not known'}"
    return why_no_gtid(server, next(iter(server.sources), primary.key), primary.flavor or Flavor.MYSQL)


def _require_same_history(primary: Instance, top: Instance, alias: str) -> None:
    extra = extra_of(top, primary)
    if extra is None or extra:
        obstacle = f"{top.key} has {extra or 'transactions'}, which {primary.key} {'lacks' if extra else 'may lack'}"
    else:
        obstacle = why_cannot_catch_up(top, primary)
    if obstacle:
        raise DeclarationRefused(f"{obstacle}: restore a recent backup of {alias} on the servers of the standby first")


def primary_to_release(record: PublishedPrimary, servers: Sequence[Instance], name: str) -> Instance:
    """Return the primary of a standby that can become a cluster of its own: all its members are below that server."""
    if name == record.active_subcluster:
        raise DeclarationRefused(f"{name} has the primary: switch over to {record.standbys[0]} first")
    own = {member.server_uuid: member for member in record.members if member.subcluster == name}
    top = next(iter(tops_of([server for server in servers if server.server_uuid in own])), None)
    if top is None or not top.reading.last_check_valid or own[top.server_uuid].role not in (Role.REPLICA, Role.LEFT):
        raise DeclarationRefused(f"{name} has no working primary: `primacy forget` removes servers that are gone")
    below = {server.server_uuid: server for server in branch_of(top, servers)}
    if apart := next((member.endpoint for uuid, member in own.items() if uuid not in below), None):
        raise DeclarationRefused(f"{apart} is not below {top.key}: let it return first, or `primacy forget {apart}`")
    if foreign := next((server.key for uuid, server in below.items() if uuid not in own), None):
        raise DeclarationRefused(f"{foreign} replicates from {name}, and is no member of it: relocate it first")
    return top
