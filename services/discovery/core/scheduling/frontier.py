"""Decides which new addresses discovery probes while it explores a topology, and which it ignores. No I/O, no clock.

An endpoint (`host:port`) becomes part of the topology, or *known*, if a server responds there, it is a configured
starting point (a seed), or it is the source of a replica. Until then it is probed as long as a known server refers to
it or an operator has requested it, unless a configured filter excludes it. These endpoints are the *frontier*.

A *reporter* is a known server that lists an endpoint as its source, replica or group member. The functions `why_...`
return the reason for a refusal, or "" if the endpoint is accepted.
"""

import math
import re
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass
from fnmatch import fnmatchcase
from itertools import filterfalse
from typing import Final

from services.discovery.core.model import EndpointIgnored, ProbeFailure
from services.discovery.core.probes.replica_reports import is_reported_as
from services.discovery.core.topology.topology import Topology
from services.shared.runtime.config.patterns import Network, is_within, matches_host
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance, ReportedReplica, UnreadEndpoint
from services.shared.topology.key import InstanceKey


def _why_unexpected(probed: Instance, reports: Iterable[tuple[Instance, ReportedReplica]]) -> str:
    """Return a refusal if the server at a guessed endpoint is not the expected replica.

    An endpoint that was combined from the host of a connection and the port of a replica may lead to an unrelated
    server. The server belongs to the topology only if it is one of the reported replicas.

    Args:
        probed: The server at the endpoint.
        reports: The instances that report the endpoint, each with its report.
    """
    report_list = list(reports)
    for reporter, report in report_list:
        if not report.guessed or is_reported_as(probed, report) or _is_replica_of(probed, reporter):
            return ""
    reporters = ", ".join(sorted({str(reporter.key) for reporter, _ in report_list}))
    return f"server {probed.server_uuid} responds here, which is not a replica of {reporters}"


def _is_replica_of(probed: Instance, reporter: Instance) -> bool:
    channels = (channel for channel in probed.channels if channel.names_source)
    return any(channel.source == reporter.key or channel.source_uuid == reporter.server_uuid for channel in channels)


def is_referred_to(topology: Topology, key: InstanceKey) -> bool:
    """Return whether a known instance refers to an endpoint as its source, replica or group member."""
    return bool(topology.get_reporters(key))


def why_not_in_topology(topology: Topology, probed: Instance) -> str:
    """Return a refusal if a probed server is not the server that a cluster record or a reporter expects there."""
    if not is_referred_to(topology, probed.key):
        recorded_uuid = topology.find_unread_primaries().get(probed.key, probed.server_uuid)
        if recorded_uuid != probed.server_uuid:
            return f"server {probed.server_uuid} responds here, where {recorded_uuid} was published as a primary"
    reporters = topology.get_reporters(probed.key)
    reports = [
        (reporter, report) for reporter in reporters for report in reporter.replica_reports if report.key == probed.key
    ]
    in_group = any(
        member.key == probed.key
        for reporter in reporters
        if reporter.group is not None
        for member in reporter.group.members
    )
    # Only a reported replica needs these checks. A source or a group member is named by a configuration.
    if not reports or topology.get_replicas(probed.key) or in_group:
        return ""
    return _why_unexpected(probed, reports) or _why_source_denies_replica(topology, probed)


def _why_source_denies_replica(topology: Topology, probed: Instance) -> str:
    """Return a refusal if the claimed source of a new replica is known to send it no binary log.

    Any account that may replicate can register servers at a primary, and a hostile replica can report any number of
    others. Each of those servers would take part in the next failover.
    """
    for channel in probed.channels:
        source = topology.instances.get(topology.endpoints.known_as(channel.source))
        if channel.io_state is not ThreadState.ON or source is None or not source.reading.last_check_valid:
            continue
        reports = [
            report for report in source.replica_reports if report.key == probed.key or is_reported_as(probed, report)
        ]
        if source.replica_reports and all(report.idle for report in reports):
            return f"it reports that it replicates from {source.key}, which does not send it a binary log"
    return ""


def _is_only_registered(key: InstanceKey, reporter: Instance) -> bool:
    """Return whether `reporter` lists `key` only as a registered replica that is not reading the binary log."""
    members = () if reporter.group is None else (member.key for member in reporter.group.members)
    reports = [report for report in reporter.replica_reports if report.key == key]
    return bool(reports) and all(report.idle for report in reports) and key not in (*reporter.sources, *members)


class ForgottenEndpoints:
    """The servers that were recently removed from monitoring, so that probes still in flight do not add them again."""

    def __init__(self) -> None:
        self._until_ns: dict[InstanceKey, int] = {}

    def add(self, key: InstanceKey, until_ns: int) -> None:
        """Ignore an endpoint until `until_ns`, in nanoseconds of `CLOCK_BOOTTIME`."""
        self._until_ns[key] = until_ns

    def remove(self, key: InstanceKey) -> None:
        """Allow a removed server to be discovered again, because an operator has requested it."""
        self._until_ns.pop(key, None)

    def filter_allowed(self, keys: Iterable[InstanceKey], now_ns: int) -> list[InstanceKey]:
        """Return `keys` without the servers that were recently removed from monitoring."""
        self._until_ns = {key: until for key, until in self._until_ns.items() if until > now_ns}
        return [key for key in keys if key not in self._until_ns]


_IGNORED_BY_ACCOUNT: Final = "ignored by ignore_accounts"


@dataclass(frozen=True, slots=True)
class IgnoreFilters:
    """The filters that exclude servers from discovery: patterns for any part of `host:port`, and for accounts.

    Attributes:
        allowed: Networks, and patterns for whole host names. If any are given, all other reported endpoints are
            ignored.
        is_genuine: Returns whether to add a reported replica that no operator has named. If None, all are added.
        instances: Endpoints that are never probed.
        replicas: Endpoints that are ignored if a source reports them as replicas.
        accounts: Accounts of tools that read binary logs; replicas that use them are not servers.
    """

    allowed: tuple[Network | str, ...] = ()
    is_genuine: Callable[[InstanceKey], bool] | None = None
    instances: tuple[str, ...] = ()
    replicas: tuple[str, ...] = ()
    accounts: tuple[str, ...] = ()

    def why_ignored(self, key: InstanceKey) -> str:
        """Return a refusal if `ignore_instances` matches an endpoint, which is then never probed."""
        return _describe_first_match(self.instances, key, "ignored by ignore_instances")

    def is_vouched_for(self, key: InstanceKey) -> bool:
        """Return whether the allow list has an endpoint, or a database server of this host listens there."""
        is_allowed = any(_is_within(key.host, network) for network in self.allowed)
        return is_allowed or (self.is_genuine is not None and self.is_genuine(key))

    def why_report_ignored(self, key: InstanceKey, reporter: Instance) -> str:
        """Return a refusal if the allow list or an ignore pattern rules out a reported endpoint."""
        if reason := self.why_ignored(key):
            return reason
        if self.allowed and not any(_is_within(key.host, network) for network in self.allowed):
            return f"not in allow_instances, and reported by {reporter.key}: `primacy discover {key}` adds it"
        if key in reporter.sources:
            return ""
        return _describe_first_match(self.replicas, key, "ignored by ignore_replicas")

    def is_excluded(self, key: InstanceKey, reporter: Instance) -> bool:
        """Return whether an ignore pattern matches a reported endpoint.

        An address that is merely missing from the allow list does not count as excluded.
        """
        patterns = (*self.instances, *(() if key in reporter.sources else self.replicas))
        return any(matches_host(pattern, key) for pattern in patterns)

    def why_account_ignored(self, probed: Instance) -> str:
        """Return a refusal if the replication user of a probed replica matches `ignore_accounts`."""
        users = (channel.settings.user for channel in probed.channels if channel.settings is not None)
        matches = (
            f"{pattern!r} matches {user}" for user in users for pattern in self.accounts if re.search(pattern, user)
        )
        return next((f"{_IGNORED_BY_ACCOUNT}: {match}" for match in matches), "")


def _describe_first_match(patterns: Iterable[str], key: InstanceKey, prefix: str) -> str:
    return next((f"{prefix}: {pattern!r} matches {key}" for pattern in patterns if matches_host(pattern, key)), "")


def _is_within(host: str, allowed: Network | str) -> bool:
    return fnmatchcase(host, allowed) if isinstance(allowed, str) else is_within(host, allowed)


MAX_REFUSED: Final = 1_000
"""Maximum number of endpoints that are listed and logged as ignored: a hostile server can report new ones in each
probe."""
MAX_ADDED_PER_CLUSTER: Final = 200
"""Maximum number of endpoints that are added because servers of one cluster report them. A hostile host can answer
at any number of addresses, and report hundreds more at each."""
ADDED_AT_ONCE: Final = 50
ADDED_PER_SECOND: Final = 2
"""How many newly reported servers of a cluster discovery starts to probe per second, after the first `ADDED_AT_ONCE`.

The first probe of a server takes ten times the CPU time of a later probe, so many at once would delay the failovers of
all clusters.
"""
_NS_PER_ADDED: Final = 1_000_000_000 // ADDED_PER_SECOND
type OnRefused = Callable[[InstanceKey, str], None]


class Frontier:
    """Tracks the endpoints that were reported or requested, but are not part of the topology yet.

    For example, `request_endpoint(db4)` puts db4 in `_pending`, `_requested` and `_trusted`. Once db4 is part of the
    topology, it stays only in `_trusted`. An endpoint that a server has reported is in `_pending`, but in neither of
    the other two.
    """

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
        self._trusted = set(topology.instances)  # Restored from the store, or requested by an operator.
        self._reporting_cluster: dict[InstanceKey, str] = {}  # The ID of the cluster that reported each endpoint.
        self._added_counts: Counter[str] = Counter()
        self._busy_until_ns: dict[str, int] = {}
        """For each cluster, when its whole allowance of `ADDED_AT_ONCE` is available again."""
        self._forgotten = ForgottenEndpoints()
        self._pending: set[InstanceKey] = set()  # Probed but not known: never responded, and not a source.
        self._requested: set[InstanceKey] = set()  # The pending endpoints that an operator requested.
        self._retried: set[InstanceKey] = set()  # The requested endpoints that are retried until `drop`.
        self._refused: dict[InstanceKey, str] = {}
        self._dismissed_uuids: set[str] = set()  # Recorded primaries that were forgotten on this node.

    @property
    def trying(self) -> frozenset[InstanceKey]:
        """Endpoints that are probed but not known: no server has responded there yet."""
        return frozenset(key for key in self._pending if not self._is_additional_endpoint(key))

    @property
    def refused(self) -> Mapping[InstanceKey, str]:
        """The ignored endpoints, with the reason. One that no server reports any longer is left out."""
        return {
            key: reason
            for key, reason in self._refused.items()
            if (self.is_wanted(key) or key in self._trusted) and not self._is_known_replica(key)
        }

    def _is_known_replica(self, key: InstanceKey) -> bool:
        """Return whether an address that a source lists as a replica is just another address of a monitored replica."""
        matches = [
            any(is_reported_as(replica, report) for replica in self._topology.get_replicas(source.key))
            for source in self._topology.get_reporters(key)
            for report in source.replica_reports
            if report.key == key and not report.idle
        ]
        return bool(matches) and all(matches)

    def is_followed(self, key: InstanceKey) -> bool:
        """Return whether discovery probes an address, either as part of the topology or as a possible new server."""
        return key in self._topology.instances or key in self._pending

    def _is_additional_endpoint(self, key: InstanceKey) -> bool:
        return self._topology.endpoints.known_as(key) != key

    def is_wanted(self, key: InstanceKey) -> bool:
        """Return whether to keep probing an endpoint that is not in the topology yet.

        The endpoint must be a seed, be requested by an operator, or be listed by a server or a cluster record.
        """
        is_named = key in self._seeds or key in self._retried or is_referred_to(self._topology, key)
        return is_named or key in self._find_unread_primaries()

    def is_given_up(self, key: InstanceKey) -> bool:
        """Return whether to stop probing an address that never joined the topology, as nothing refers to it now."""
        return key in self._pending and not self.is_wanted(key)

    def add(self, key: InstanceKey) -> None:
        """Track an address as a possible new server to probe, unless it is already part of the topology."""
        if key not in self._topology.instances:
            self._pending.add(key)

    def request_endpoint(self, key: InstanceKey) -> None:
        """Allow the server at an address that an operator has named to join the topology, even if it was removed.

        Raises:
            EndpointIgnored: A filter forbids it.
        """
        if reason := self._filters.why_ignored(key):
            raise EndpointIgnored(str(key), reason)
        self._forgotten.remove(key)
        self._trusted.add(key)
        if key not in self._topology.instances:
            self._requested.add(key)
            self._pending.add(key)

    def request_with_retries(self, key: InstanceKey) -> None:
        """Keep probing an address that an operator has named, even while no server responds there, until `drop`.

        Raises:
            EndpointIgnored: A filter forbids it.
        """
        self.request_endpoint(key)
        self._retried.add(key)

    def remove_pending(self, key: InstanceKey) -> None:
        """Stop tracking an address as a possible new server, because it has become part of the topology."""
        self._pending.discard(key)
        self._requested.discard(key)

    def drop(self, key: InstanceKey) -> None:
        """Stop probing an endpoint."""
        self.remove_pending(key)
        self._trusted.discard(key)
        if (cluster_id := self._reporting_cluster.pop(key, None)) is not None:
            self._added_counts[cluster_id] -= 1
        self._retried.discard(key)

    def forget(self, key: InstanceKey, until_ns: int) -> None:
        """Stop probing an endpoint, and ignore references to it until `until_ns` (`CLOCK_BOOTTIME`)."""
        self._forgotten.add(key, until_ns)
        self.drop(key)

    def dismiss_primary(self, key: InstanceKey) -> None:
        """Keep a removed primary from being discovered again merely because its cluster's record still names it."""
        instance = self._topology.instances.get(key)
        uuid = instance.server_uuid if instance is not None else ""
        self._dismissed_uuids.add(uuid or self._topology.find_unread_primaries().get(key, ""))

    def find_primaries_to_probe(self, now_ns: int) -> list[InstanceKey]:
        """Return the endpoints of primaries that cluster records name, and that this node should start to probe."""
        new_keys = [
            key
            for key in sorted(self._find_unread_primaries())
            if not self.is_followed(key) and not self.is_filtered(key)
        ]
        return self._forgotten.filter_allowed(new_keys, now_ns)

    def _find_unread_primaries(self) -> set[InstanceKey]:
        return {
            key for key, uuid in self._topology.find_unread_primaries().items() if uuid not in self._dismissed_uuids
        }

    def is_filtered(self, key: InstanceKey) -> bool:
        """Return whether a filter excludes an endpoint; if so, record it as refused."""
        return self._record_refusal(key, self._filters.why_ignored(key))

    def is_requested(self, key: InstanceKey) -> bool:
        """Return whether an operator has named an endpoint at which no server has responded yet."""
        return key in self._requested or (key in self._seeds and not self._topology.endpoints.uuid_of(key))

    def is_unexpected(self, probed: Instance) -> bool:
        """Return whether a probed server is excluded by a filter or does not belong to the topology.

        Record the reason if so; otherwise clear any earlier refusal of its endpoint.
        """
        is_requested = self.is_requested(probed.key)
        reason = self._filters.why_account_ignored(probed) or (
            "" if is_requested else why_not_in_topology(self._topology, probed)
        )
        if self._record_refusal(probed.key, reason):
            return True
        self._refused.pop(probed.key, None)
        return False

    def admit_neighbours(self, instance: Instance, now_ns: int) -> list[InstanceKey]:
        """Return the new sources, replicas and group members of a server that discovery should start to probe now.

        Filtered endpoints are left out, and the rate is limited for each cluster. For example, of 60 new replicas, 50
        are admitted at once, and the other 10 over five seconds. A quiet time saves up no more than those 50.
        """
        new_keys = [key for key in self._list_unknown_neighbours(instance) if key not in self._pending]
        if not new_keys or not self._is_trusted_reporter(instance):
            return []
        unfiltered_keys = [
            key for key in new_keys if not self._record_refusal(key, self._why_not_followed(key, instance))
        ]
        allowed_keys = self._forgotten.filter_allowed(unfiltered_keys, now_ns)
        free_count = max(MAX_ADDED_PER_CLUSTER - self._added_counts[instance.cluster_id], 0)
        for key in allowed_keys[free_count:]:
            self._record_refusal(
                key, f"servers of this cluster report more than {MAX_ADDED_PER_CLUSTER}: run `primacy discover {key}`"
            )
        busy_ns = max(self._busy_until_ns.get(instance.cluster_id, now_ns) - now_ns, 0)
        # Endpoints beyond the rate limit are not refused, but wait for the next probe of `instance`.
        admitted_keys = allowed_keys[: min(free_count, max(ADDED_AT_ONCE - math.ceil(busy_ns / _NS_PER_ADDED), 0))]
        self._busy_until_ns[instance.cluster_id] = now_ns + busy_ns + len(admitted_keys) * _NS_PER_ADDED
        self._reporting_cluster |= dict.fromkeys(admitted_keys, instance.cluster_id)
        self._added_counts[instance.cluster_id] += len(admitted_keys)
        return admitted_keys

    def list_unread_neighbours(
        self, instance: Instance, failures: Mapping[InstanceKey, ProbeFailure]
    ) -> tuple[UnreadEndpoint, ...]:
        """Return the sources, replicas and group members that an instance reports but discovery does not know."""
        unread = []
        for key in self._list_unknown_neighbours(instance):
            if not self._is_additional_endpoint(key):
                reason = failures[key].problem if key in failures else self._refused.get(key, "")
                excluded = self._filters.is_excluded(key, instance) or reason.startswith(_IGNORED_BY_ACCOUNT)
                unread.append(UnreadEndpoint(key, reason, excluded))
        return tuple(unread)

    def _list_unknown_neighbours(self, instance: Instance) -> Iterable[InstanceKey]:
        return filterfalse(self._topology.instances.__contains__, self._topology.get_neighbours(instance.key))

    def is_seed(self, key: InstanceKey) -> bool:
        return key in self._seeds

    def remove_seed(self, key: InstanceKey) -> bool:
        """Remove an address from the seeds, the starting points that are always retried; return whether it was one."""
        was_seed = key in self._seeds
        self._seeds.discard(key)
        return was_seed

    def _why_not_followed(self, key: InstanceKey, reporter: Instance) -> str:
        """Return a refusal if a reported endpoint must not be probed.

        A server's own configuration names its sources and the members of its group. But each account that may replicate
        can register a replica and read the binary log for it, so no report proves that a replica is genuine. Every
        server that is followed gets the logins of discovery and recovery, and can request their passwords.
        """
        if reason := self._filters.why_report_ignored(key, reporter):
            return reason
        if _is_only_registered(key, reporter):
            return f"{reporter.key} does not send it a binary log: `primacy discover {key}` adds it"
        is_genuine = self._filters.is_genuine
        if is_genuine is None or key not in reporter.reported_replicas or key in reporter.sources or is_genuine(key):
            return ""
        return f"a replica of {reporter.key} that no operator has accepted: `primacy discover {key}` adds it"

    def _is_trusted_reporter(self, instance: Instance) -> bool:
        """Return whether a server is trusted enough for discovery to probe the sources and replicas that it reports.

        A server is not trusted if it was found only through another server's report, and has no replication link with
        any known server.
        """
        endpoints = {instance.key, *instance.other_endpoints}
        is_requested = not (endpoints.isdisjoint(self._seeds) and endpoints.isdisjoint(self._trusted))
        has_cluster_peers = len(self._topology.get_member_keys(instance.cluster_id)) > 1
        if is_requested or has_cluster_peers or instance.key in self._topology.recorded_primary_endpoints:
            return True
        return bool(self._topology.get_replicas(instance.key))  # It is in another cluster while its group is not known.

    def _record_refusal(self, key: InstanceKey, reason: str) -> bool:
        """Return whether an endpoint is ignored, which it is unless `reason` is empty. The first reason is recorded."""
        if reason and key not in self._refused and len(self._refused) < MAX_REFUSED:
            self._refused[key] = reason
            self._on_refused(key, reason)
        return bool(reason)
