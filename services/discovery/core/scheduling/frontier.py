"""Decides which new addresses discovery probes while it explores a topology, and which it ignores. No I/O, no clock.

An endpoint (`host:port`) becomes part of the topology, or *known*, if a server responds there, it is a configured
starting point (a seed), or it is the source of a replica. Until then it is probed as long as a known server refers to
it or an operator has requested it, unless a configured filter excludes it.
"""

from __future__ import annotations

import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from itertools import filterfalse
from typing import Final

from services.discovery.core.model import EndpointIgnored, ProbeFailure
from services.discovery.core.probes.replica_reports import is_reported_as
from services.discovery.core.topology.topology import Topology
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance, ReportedReplica, UnreadEndpoint
from services.shared.topology.key import InstanceKey


def _why_unexpected(probed: Instance, reports: Iterable[tuple[Instance, ReportedReplica]]) -> str:
    """Return why the server at an endpoint is not the expected one; empty = it is.

    An endpoint that was combined from the host of a connection and the port of a replica may lead to an unrelated
    server. The server belongs to the topology only if it is one of the reported replicas.

    Args:
        probed: The server at the endpoint.
        reports: The instances that report the endpoint, each with its report.
    """
    looked_for = list(reports)
    for reporter, report in looked_for:
        if not report.guessed or is_reported_as(probed, report) or _reads_from(probed, reporter):
            return ""
    reporters = ", ".join(sorted({str(reporter.key) for reporter, _ in looked_for}))
    return f"server {probed.server_uuid} responds here, which is not a replica of {reporters}"


def _reads_from(probed: Instance, reporter: Instance) -> bool:
    named = (channel for channel in probed.channels if channel.names_source)
    return any(channel.source == reporter.key or channel.source_uuid == reporter.server_uuid for channel in named)


def is_referred_to(topology: Topology, key: InstanceKey) -> bool:
    """Return whether a known instance refers to an endpoint as its source, replica or group member."""
    return bool(topology.named_by(key))


def why_not_in_topology(topology: Topology, probed: Instance) -> str:
    """Return why a server does not belong to the topology; empty = it does."""
    if not is_referred_to(topology, probed.key):
        published = topology.missing_primaries().get(probed.key, probed.server_uuid)
        if published != probed.server_uuid:
            return f"server {probed.server_uuid} responds here, where {published} was published as a primary"
    known = topology.named_by(probed.key)
    reports = [(one, report) for one in known for report in one.replica_reports if report.key == probed.key]
    in_group = any(member.key == probed.key for one in known if one.group is not None for member in one.group.members)
    if not reports or topology.replicas(probed.key) or in_group:
        return ""
    return _why_unexpected(probed, reports) or _why_denied(topology, probed)


def _why_denied(topology: Topology, probed: Instance) -> str:
    """Return a refusal if the claimed source of a new replica is known to send it no binary log; else empty.

    Any account that may replicate can register servers at a primary, and a hostile replica can report any number of
    others. Each would take part in the next failover.
    """
    for channel in probed.channels:
        source = topology.instances.get(topology.endpoints.known_as(channel.source))
        if channel.io_state is not ThreadState.ON or source is None or not source.reading.last_check_valid:
            continue
        reports = [one for one in source.replica_reports if one.key == probed.key or is_reported_as(probed, one)]
        if source.replica_reports and all(report.idle for report in reports):
            return f"it reports that it replicates from {source.key}, which does not send it a binary log"
    return ""


def _is_only_registered(key: InstanceKey, named_by: Instance) -> bool:
    """Return whether `named_by` refers to `key` only as a registered replica that is not reading the binary log."""
    members = () if named_by.group is None else (member.key for member in named_by.group.members)
    reports = [report for report in named_by.replica_reports if report.key == key]
    return bool(reports) and all(report.idle for report in reports) and key not in (*named_by.sources, *members)


class Forgotten:
    """The servers that were recently removed from monitoring, so that probes still in flight do not add them again."""

    def __init__(self) -> None:
        self._until_ns: dict[InstanceKey, int] = {}

    def add(self, key: InstanceKey, until_ns: int) -> None:
        """Ignore an endpoint until `until_ns`, in nanoseconds of `CLOCK_BOOTTIME`."""
        self._until_ns[key] = until_ns

    def remove(self, key: InstanceKey) -> None:
        """Allow a removed server to be discovered again, because an operator has requested it."""
        self._until_ns.pop(key, None)

    def allowed(self, keys: Iterable[InstanceKey], now_ns: int) -> list[InstanceKey]:
        """Return `keys` without the servers that were recently removed from monitoring."""
        self._until_ns = {key: until for key, until in self._until_ns.items() if until > now_ns}
        return [key for key in keys if key not in self._until_ns]


_BY_ACCOUNT: Final = "ignored by ignore_accounts"
Patterns = tuple[re.Pattern[str], ...]
Network = IPv4Network | IPv6Network


@dataclass(frozen=True, slots=True)
class IgnoreFilters:
    """The filters that exclude servers from discovery: patterns for any part of `host:port`, and for accounts.

    Attributes:
        allowed: Networks, and patterns for whole host names. Other endpoints that a server reports are ignored;
            empty = no restriction.
        is_genuine: Returns whether to add a replica that a source reports, but no operator has named; None = always.
        instances: Endpoints that are never probed.
        replicas: Endpoints that are ignored if a source reports them as replicas.
        accounts: Accounts of tools that read binary logs; replicas that use them are not servers.
    """

    allowed: tuple[Network | str, ...] = ()
    is_genuine: Callable[[InstanceKey], bool] | None = None
    instances: Patterns = ()
    replicas: Patterns = ()
    accounts: Patterns = ()

    def refusal(self, key: InstanceKey) -> str:
        """Return why an endpoint is never probed; empty = it may be probed."""
        return _first(self.instances, str(key), "ignored by ignore_instances")

    def refusal_from(self, key: InstanceKey, named_by: Instance) -> str:
        """Return why an endpoint that an instance reports is ignored; empty = it is not."""
        if reason := self.refusal(key):
            return reason
        if self.allowed and not any(_is_within(key.host, network) for network in self.allowed):
            return f"not in allow_instances, and reported by {named_by.key}: `primacy discover {key}` adds it"
        if key in named_by.sources:
            return ""
        return _first(self.replicas, str(key), "ignored by ignore_replicas")

    def excludes(self, key: InstanceKey, named_by: Instance) -> bool:
        """Return whether an ignore pattern matches the address `key`, which the server `named_by` has reported.

        An address that is merely missing from the allow list does not count as excluded.
        """
        patterns = (*self.instances, *(() if key in named_by.sources else self.replicas))
        return any(pattern.search(str(key)) for pattern in patterns)

    def refusal_of(self, probed: Instance) -> str:
        """Return why a probed replica is ignored: its replication user matches `ignore_accounts`; empty = it is not."""
        users = (channel.settings.user for channel in probed.channels if channel.settings is not None)
        reasons = (_first(self.accounts, user, _BY_ACCOUNT) for user in users)
        return next((reason for reason in reasons if reason), "")


def _first(patterns: Patterns, text: str, what: str) -> str:
    matching = next((pattern for pattern in patterns if pattern.search(text)), None)
    return "" if matching is None else f"{what}: {matching.pattern!r} matches {text}"


def parse_allowed(text: str) -> Network | str:
    """Parse an entry of discovery's allow list: an IP network, or a host name pattern such as `*.db.example.org`."""
    try:
        return ip_network(text)
    except ValueError:
        return text.lower()


def _is_within(host: str, allowed: Network | str) -> bool:
    if isinstance(allowed, str):
        return fnmatchcase(host, allowed)
    try:
        address = ip_address(host)
    except ValueError:
        return False  # A name is not resolved here, because it may resolve to another address each time.
    return address.version == allowed.version and address in allowed


MAX_REFUSED: Final = 1_000
"""Maximum number of endpoints that are listed and logged as ignored: a hostile server can report new ones in each
probe."""
MAX_OF_CLUSTER: Final = 200
"""Maximum number of endpoints that are added because servers of one cluster report them. A hostile host can answer
at any number of addresses, and report hundreds more at each."""
AT_ONCE: Final = 50
PER_SECOND: Final = 2
"""How many newly reported servers of a cluster discovery starts to probe per second, after the first `AT_ONCE`.

The first probe of a server takes ten times the CPU time of later ones, so many at once would delay the failovers of all
clusters.
"""
OnRefused = Callable[[InstanceKey, str], None]


class Frontier:
    """Tracks the endpoints that were reported or requested, but are not part of the topology yet."""

    def __init__(
        self, topology: Topology, filters: IgnoreFilters, seeds: Iterable[InstanceKey], on_refused: OnRefused
    ) -> None:
        """Create the tracker of addresses that are to be probed, but are not part of the topology yet.

        Args:
            topology: The known topology; it is not changed here.
            seeds: Endpoints that are always retried.
            on_refused: Called for each newly refused endpoint, with the reason.
        """
        self._topology = topology
        self._filters = filters
        self._seeds = set(seeds)
        self._on_refused = on_refused
        self._known_first = set(topology.instances)  # Restored from the store, or requested by an operator.
        self._named_in: dict[InstanceKey, str] = {}  # The cluster whose servers reported an endpoint.
        self._brought_in: Counter[str] = Counter()
        self._begun_ns: dict[str, int] = {}
        self._forgotten = Forgotten()
        self._unseen: set[InstanceKey] = set()  # Probed but not known: never responded, and not a source.
        self._tried_out: set[InstanceKey] = set()  # Of these, the ones that an operator requested.
        self._asked_for: set[InstanceKey] = set()  # Of those, the ones that are retried until dropped.
        self._refused: dict[InstanceKey, str] = {}
        self._dismissed: set[str] = set()  # Server UUIDs of published primaries that were forgotten on this node.

    @property
    def trying(self) -> frozenset[InstanceKey]:
        """Endpoints that are probed but not known: no server has responded there yet."""
        return frozenset(key for key in self._unseen if not self._is_further(key))

    @property
    def refused(self) -> Mapping[InstanceKey, str]:
        """The ignored endpoints, with the reason."""
        return {key: reason for key, reason in self._refused.items() if not self._is_known_replica(key)}

    def _is_known_replica(self, key: InstanceKey) -> bool:
        """Return whether an address that a source lists as a replica is just another address of a monitored replica."""
        matches = [
            any(is_reported_as(replica, report) for replica in self._topology.replicas(source.key))
            for source in self._topology.named_by(key)
            for report in source.replica_reports
            if report.key == key and not report.idle
        ]
        return bool(matches) and all(matches)

    def is_followed(self, key: InstanceKey) -> bool:
        """Return whether discovery probes an address, either as part of the topology or as a possible new server."""
        return key in self._topology.instances or key in self._unseen

    def _is_further(self, key: InstanceKey) -> bool:
        return self._topology.endpoints.known_as(key) != key

    def is_wanted(self, key: InstanceKey) -> bool:
        """Return whether to keep probing an address that is not in the topology yet.

        That is so if it is configured as a seed, an operator has requested it, or a server or a cluster record names
        it.
        """
        wanted = key in self._seeds or key in self._asked_for or is_referred_to(self._topology, key)
        return wanted or key in self._published()

    def is_given_up(self, key: InstanceKey) -> bool:
        """Return whether to stop probing an address that never joined the topology, as nothing refers to it now."""
        return key in self._unseen and not self.is_wanted(key)

    def add(self, key: InstanceKey) -> None:
        """Track an address as a possible new server to probe, unless it is already part of the topology."""
        if key not in self._topology.instances:
            self._unseen.add(key)

    def request_endpoint(self, key: InstanceKey) -> None:
        """Allow the server at an address that an operator has named to join the topology, even if it was removed.

        Raises:
            EndpointIgnored: A filter forbids it.
        """
        if reason := self._filters.refusal(key):
            raise EndpointIgnored(str(key), reason)
        self._forgotten.remove(key)
        self._known_first.add(key)
        if key not in self._topology.instances:
            self._tried_out.add(key)
            self._unseen.add(key)

    def ask_for(self, key: InstanceKey) -> None:
        """Keep probing an address that an operator has named, even while no server responds there, until `drop`.

        Raises:
            EndpointIgnored: A filter forbids it.
        """
        self.request_endpoint(key)
        self._asked_for.add(key)

    def settle(self, key: InstanceKey) -> None:
        """Stop tracking an address as a possible new server, because it has become part of the topology."""
        self._unseen.discard(key)
        self._tried_out.discard(key)

    def drop(self, key: InstanceKey) -> None:
        """Stop probing an endpoint."""
        self.settle(key)
        self._known_first.discard(key)
        if (cluster_id := self._named_in.pop(key, None)) is not None:
            self._brought_in[cluster_id] -= 1
        self._asked_for.discard(key)

    def forget(self, key: InstanceKey, until_ns: int) -> None:
        """Stop probing an endpoint, and ignore references to it until `until_ns` (`CLOCK_BOOTTIME`)."""
        self._forgotten.add(key, until_ns)
        self.drop(key)

    def dismiss(self, key: InstanceKey) -> None:
        """Keep a removed primary from being discovered again merely because its cluster's record still names it."""
        known = self._topology.instances.get(key)
        uuid = known.server_uuid if known is not None else ""
        self._dismissed.add(uuid or self._topology.missing_primaries().get(key, ""))

    def published(self, now_ns: int) -> list[InstanceKey]:
        """Return the endpoints of primaries that cluster records name, and that this node should start to probe."""
        unknown = [key for key in sorted(self._published()) if not self.is_followed(key) and not self.is_filtered(key)]
        return self._forgotten.allowed(unknown, now_ns)

    def _published(self) -> set[InstanceKey]:
        return {key for key, uuid in self._topology.missing_primaries().items() if uuid not in self._dismissed}

    def is_filtered(self, key: InstanceKey) -> bool:
        """Return whether a filter excludes an endpoint; if so, record it as refused."""
        return self._refuse(key, self._filters.refusal(key))

    def is_asked_for(self, key: InstanceKey) -> bool:
        """Return whether an operator has named an endpoint at which no server has responded yet."""
        return key in self._tried_out or (key in self._seeds and not self._topology.endpoints.uuid_of(key))

    def is_unexpected(self, probed: Instance) -> bool:
        """Return whether a probed server is excluded by a filter or does not belong to the topology.

        Record the reason if so; otherwise clear any earlier refusal of its endpoint.
        """
        asked_for = self.is_asked_for(probed.key)
        reason = self._filters.refusal_of(probed) or ("" if asked_for else why_not_in_topology(self._topology, probed))
        if self._refuse(probed.key, reason):
            return True
        self._refused.pop(probed.key, None)
        return False

    def ahead(self, instance: Instance, now_ns: int) -> list[InstanceKey]:
        """Return the not yet probed sources, replicas and group members of a server that discovery should probe now.

        Filtered addresses are left out, and the number of new ones is limited for each cluster.
        """
        begun_ns = self._begun_ns.setdefault(instance.cluster_id, now_ns)
        unfollowed = [key for key in self._unknown_neighbours(instance) if key not in self._unseen]
        if not unfollowed or not self._is_anchored(instance):
            return []
        unknown = [key for key in unfollowed if not self._refuse(key, self._why_not_followed(key, instance))]
        allowed = self._forgotten.allowed(unknown, now_ns)
        room = max(MAX_OF_CLUSTER - self._brought_in[instance.cluster_id], 0)
        for key in allowed[room:]:
            self._refuse(
                key, f"servers of this cluster report more than {MAX_OF_CLUSTER}: run `primacy discover {key}`"
            )
        by_now = AT_ONCE + (now_ns - begun_ns) * PER_SECOND // 1_000_000_000
        room = min(room, max(by_now - self._brought_in[instance.cluster_id], 0))  # The others wait for the next probe.
        self._named_in |= dict.fromkeys(allowed[:room], instance.cluster_id)
        self._brought_in[instance.cluster_id] += len(allowed[:room])
        return allowed[:room]

    def unread(self, instance: Instance, failures: Mapping[InstanceKey, ProbeFailure]) -> tuple[UnreadEndpoint, ...]:
        """Return the sources, replicas and group members that an instance reports but discovery does not know."""
        unread = []
        for key in self._unknown_neighbours(instance):
            if not self._is_further(key):
                reason = failures[key].problem if key in failures else self._refused.get(key, "")
                excluded = self._filters.excludes(key, instance) or reason.startswith(_BY_ACCOUNT)
                unread.append(UnreadEndpoint(key, reason, excluded))
        return tuple(unread)

    def _unknown_neighbours(self, instance: Instance) -> Iterable[InstanceKey]:
        return filterfalse(self._topology.instances.__contains__, self._topology.neighbours(instance.key))

    def is_seed(self, key: InstanceKey) -> bool:
        return key in self._seeds

    def remove_seed(self, key: InstanceKey) -> bool:
        """Remove an address from the seeds, the starting points that are always retried; return whether it was one."""
        was_seed = key in self._seeds
        self._seeds.discard(key)
        return was_seed

    def _why_not_followed(self, key: InstanceKey, named_by: Instance) -> str:
        """Return why an endpoint that an instance reports is ignored; empty = it is not.

        A server's own configuration names its sources and the members of its group. But each account that may replicate
        can register a replica and read the binary log for it, so no report proves that a replica is genuine. Every
        server that is followed gets the logins of discovery and recovery, and can request their passwords.
        """
        if reason := self._filters.refusal_from(key, named_by):
            return reason
        if _is_only_registered(key, named_by):
            return f"{named_by.key} does not send it a binary log: `primacy discover {key}` adds it"
        is_genuine = self._filters.is_genuine
        if is_genuine is None or key not in named_by.reported_replicas or key in named_by.sources or is_genuine(key):
            return ""
        return f"a replica of {named_by.key} that no operator has accepted: `primacy discover {key}` adds it"

    def _is_anchored(self, instance: Instance) -> bool:
        """Return whether a server is trusted enough for discovery to probe the sources and replicas that it reports.

        It is not if it was found only through another server's report, and has no replication link with any known
        server.
        """
        endpoints = {instance.key, *instance.other_endpoints}
        asked_for = not (endpoints.isdisjoint(self._seeds) and endpoints.isdisjoint(self._known_first))
        has_others = len(self._topology.members(instance.cluster_id)) > 1
        if asked_for or has_others or instance.key in self._topology.published_endpoints:
            return True
        return bool(self._topology.replicas(instance.key))  # It is in another cluster while its group is not known.

    def _refuse(self, key: InstanceKey, reason: str) -> bool:
        """Record an endpoint as ignored unless `reason` is empty; return whether the endpoint is ignored."""
        if reason and key not in self._refused and len(self._refused) < MAX_REFUSED:
            self._refused[key] = reason
            self._on_refused(key, reason)
        return bool(reason)
