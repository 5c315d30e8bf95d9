"""Tracks the endpoints of each server, and selects its main endpoint. No I/O, no clock.

Replicas and operators may reach a server by its name, an alias, an IP address or a virtual IP address. It is still one
instance, with the replicas of all its endpoints. The server UUID identifies it. The UUID may have been copied with a
data directory, so two readings with the same UUID belong to two servers if they show two processes that ran at the same
time. MariaDB has no server UUID, so there the process itself must be identified.
"""

from collections.abc import Callable, Collection, Iterable, Mapping
from datetime import datetime, timedelta
from typing import Final

from services.discovery.core.model import ProbeResult
from services.shared.topology.gtid import find_missing
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import ProcessMatch, match_readings, started_after_reading
from services.shared.topology.server import Flavor
from services.shared.topology.sources import is_mariadb_source, with_sources

ENDPOINT_SWITCH_DELAY: Final = timedelta(seconds=10)
"""How long a server's main address must fail before another of its addresses, which works, replaces it."""


def is_same_server(stored: Instance, probed: Instance) -> bool | None:
    """Return whether two endpoints that report the same server identity lead to one mysqld process.

    Return None if the readings cannot show this, as when mysqld may have restarted between them.

    Args:
        stored: The earlier reading.
        probed: The later reading, from another endpoint.
    """
    process_match = match_readings(stored, probed)
    # Without start times, equal constants suffice only on MySQL, where the server UUIDs are equal too.
    if process_match is ProcessMatch.UNKNOWN:
        return (
            None
            if stored.flavor is Flavor.MARIADB
            else _get_process_constants(stored) == _get_process_constants(probed)
        )
    if started_after_reading(probed, stored):
        return None
    return _get_process_constants(stored) == _get_process_constants(probed) and process_match is ProcessMatch.SAME


def _get_process_constants(instance: Instance) -> tuple[object, ...]:
    """Return the values that are constant for one mysqld process: host name, port, server ID and flavor."""
    # A probe leaves out the settings while an earlier probe hangs. Without a proxy, the endpoint has the same port.
    port = instance.settings.port if instance.settings is not None else instance.key.port
    return instance.hostname, port, instance.server_id, instance.flavor


class Endpoints:
    """Maps each endpoint of a server, such as its name, IP address or VIP, to the server's main endpoint."""

    def __init__(
        self, instances: Mapping[InstanceKey, Instance], get_reporters: Callable[[InstanceKey], Iterable[Instance]]
    ) -> None:
        """Create the map. `get_reporters` returns the servers that list an endpoint as a source, replica or peer."""
        self._instances = instances
        self._get_reporters = get_reporters
        # For example, {10.0.0.9:3306: db1:3306}. A main endpoint is never a key.
        self._main_endpoints: dict[InstanceKey, InstanceKey] = {}
        # The additional endpoints whose last probe succeeded.
        self._responding: set[InstanceKey] = set()
        # By main endpoint: since when the server has responded only at an additional endpoint.
        self._failing_since: dict[InstanceKey, datetime] = {}
        # The additional endpoints that were main endpoints until they failed, and have not responded since.
        self._given_up: set[InstanceKey] = set()
        self._keys_by_identity: dict[tuple[object, ...], set[InstanceKey]] = {}
        self._identities: dict[InstanceKey, tuple[object, ...]] = {}
        self._replicas_by_unknown_source_uuid: dict[str, set[InstanceKey]] = {}
        for instance in instances.values():
            self.index_identity(instance)
            self._main_endpoints.update(
                {endpoint: instance.key for endpoint in instance.other_endpoints if endpoint not in instances}
            )

    def known_as(self, endpoint: InstanceKey) -> InstanceKey:
        """Return the main endpoint of the server at an endpoint; the same endpoint if the server is unknown."""
        return self._main_endpoints.get(endpoint, endpoint)

    def list_other_endpoints(self, key: InstanceKey) -> tuple[InstanceKey, ...]:
        """Return the other addresses, such as an IP address or a VIP, of the server whose main address is `key`."""
        return (
            tuple(sorted(endpoint for endpoint, main in self._main_endpoints.items() if main == key))
            if self._main_endpoints
            else ()
        )

    def list_responding_endpoints(self, key: InstanceKey) -> tuple[InstanceKey, ...]:
        """Return the additional endpoints of a server at which the last probe succeeded."""
        return tuple(endpoint for endpoint in self.list_other_endpoints(key) if endpoint in self._responding)

    def is_only_reachable_elsewhere(self, key: InstanceKey) -> bool:
        """Return whether a server has stopped responding at its main address, but responds at another one."""
        return key in self._failing_since

    def has_moved(self, key: InstanceKey, recorded_endpoint: InstanceKey | None) -> bool:
        """Return whether a server responds, but not at its recorded endpoint, or else not at its main one."""
        if recorded_endpoint is not None and self._main_endpoints.get(recorded_endpoint) == key:
            return recorded_endpoint in self._given_up
        return self.is_only_reachable_elsewhere(key)

    # Readings.

    def index_identity(self, instance: Instance) -> frozenset[InstanceKey]:
        """Index a probed server by its identity; return the replicas whose unidentified source may be this server."""
        identity = get_identity(instance)
        if self._identities.get(instance.key) == identity:
            return frozenset()
        self._forget_identity(instance.key)
        if identity is None:
            return frozenset()
        self._identities[instance.key] = identity
        self._keys_by_identity.setdefault(identity, set()).add(instance.key)
        if instance.flavor is Flavor.MARIADB:
            # A MariaDB channel has no source UUID, so any replica that this server lists may be affected.
            return frozenset(map(self.known_as, instance.reported_replicas))
        return frozenset(self._replicas_by_unknown_source_uuid.pop(instance.server_uuid, ()))

    def set_main_failure_time(self, key: InstanceKey, failed_time: datetime | None) -> None:
        """Record since when a server responds only at an additional endpoint. Pass None if the main endpoint works."""
        if failed_time is None:
            self._failing_since.pop(key, None)
        else:
            self._failing_since.setdefault(key, failed_time)

    def record_failure(self, endpoint: InstanceKey) -> None:
        """Record that a server does not respond at one of its additional endpoints."""
        self._responding.discard(endpoint)

    def _is_known_instance(self, key: InstanceKey, probed: Instance) -> bool:
        """Return whether `probed` is the known instance `key`, reached at another endpoint.

        The readings cannot prove this if mysqld may have restarted between them. The result is then true if the
        endpoint led to the instance before, from this node or, on MariaDB, from a replica. On MySQL it is also true if
        the instance no longer responds, because it may have moved. A copy of its data directory looks the same until
        the next probe.
        """
        stored = self._instances[key]
        is_same = is_same_server(stored, probed)
        if is_same is not None:
            return is_same
        if self._main_endpoints.get(probed.key) == key:
            return True
        if probed.flavor is not Flavor.MARIADB:
            return stored.reading.has_failed
        channels = (channel for replica in self._get_reporters(probed.key) for channel in replica.channels)
        return any(channel.source == key and channel.endpoint == probed.key for channel in channels)

    def find_same_server(self, probed: Instance) -> InstanceKey | None:
        """Return the main endpoint of the probed server, if it is already known under another endpoint; else None."""
        keys_with_same_identity = self._keys_by_identity.get(get_identity(probed) or (), set()) - {probed.key}
        return next((key for key in sorted(keys_with_same_identity) if self._is_known_instance(key, probed)), None)

    # The main endpoint.

    def should_become_main(
        self,
        endpoint: InstanceKey,
        key: InstanceKey,
        replicas: Iterable[Instance],
        recorded_endpoint: InstanceKey | None,
        seeds: Collection[InstanceKey],
    ) -> bool:
        """Return whether an additional endpoint, which responds, should become the main endpoint of a server.

        All nodes must reach the same decision, and applications and replicas must be able to use the endpoint. Loopback
        endpoints come last, and the others are preferred in this order:

        1. The endpoint in the cluster record, so that a server keeps its name while a recovery points replicas at its
           IP address.
        2. A seed.
        3. The endpoint that most replicas use. It may be an alias or a virtual IP, which moves to another server.
        4. The server's `report_host`. Other nodes may not know it, because a report alone adds no replica there.

        Args:
            endpoint: The additional endpoint.
            key: The current main endpoint.
            recorded_endpoint: The server's endpoint in its cluster record, or None if the server is not a member yet.
        """
        if key in self._failing_since:
            return False
        instance = self._instances[key]
        used_endpoints = [
            channel.endpoint for replica in replicas for channel in replica.channels if channel.source == key
        ]
        report_host = instance.settings.report_host if instance.settings is not None else ""

        # The smallest key wins, so False means preferred.
        def sort_key(candidate: InstanceKey) -> tuple[object, ...]:
            preference = candidate != recorded_endpoint, candidate not in seeds, -used_endpoints.count(candidate)
            return candidate.is_loopback, *preference, candidate.host != report_host.lower(), candidate

        return sort_key(endpoint) < sort_key(key)

    def is_switch_due(self, key: InstanceKey, now: datetime) -> bool:
        """Return whether a server's main endpoint has failed for `ENDPOINT_SWITCH_DELAY` while another one works."""
        failure_time = self._failing_since.get(key)
        return failure_time is not None and now - failure_time > ENDPOINT_SWITCH_DELAY

    def add_endpoint(self, endpoint: InstanceKey, key: InstanceKey) -> bool:
        """Record that `endpoint` is another working address of the server `key`; return whether that is new."""
        self._responding.add(endpoint)
        self._given_up.discard(endpoint)
        is_new = self._main_endpoints.get(endpoint) != key
        self._main_endpoints[endpoint] = key
        return is_new

    def change_main_endpoint(self, old_key: InstanceKey, new_key: InstanceKey) -> None:
        """Make `new_key` the main endpoint of a server. `old_key` becomes an additional endpoint."""
        self._main_endpoints.update(dict.fromkeys((old_key, *self.list_other_endpoints(old_key)), new_key))
        self._main_endpoints.pop(new_key, None)
        self._given_up.discard(new_key)
        if self._failing_since.pop(old_key, None) is not None:
            self._given_up.add(old_key)
        self._forget_identity(old_key)

    def forget(self, endpoint: InstanceKey) -> None:
        """Remove one address of a server; if it is the main address, remove all of the server's addresses."""
        for address in (endpoint, *self.list_other_endpoints(endpoint)):
            self._main_endpoints.pop(address, None)
            self._responding.discard(address)
            self._given_up.discard(address)
        self._failing_since.pop(endpoint, None)
        self._forget_identity(endpoint)

    def _forget_identity(self, key: InstanceKey) -> None:
        identity = self._identities.pop(key, None)
        if identity is not None:
            self._keys_by_identity[identity].discard(key)
            if not self._keys_by_identity[identity]:
                del self._keys_by_identity[identity]

    # Sources of replicas.

    def resolve_sources(self, replica: Instance) -> Instance:
        """Return a replica whose channels name each source by its main address, even if configured with an alias.

        If no known server has the source UUID of a channel, the replica is also remembered. `index_identity` returns it
        once a server with that UUID is probed, so that the caller can resolve its sources again.
        """
        for channel in replica.channels:
            if channel.source_uuid and not self.find_by_uuid(channel.source_uuid):
                self._replicas_by_unknown_source_uuid.setdefault(channel.source_uuid, set()).add(replica.key)
        return with_sources(
            replica, self, self._find_listing_sources(replica) if replica.flavor is Flavor.MARIADB else ()
        )

    def _find_listing_sources(self, replica: Instance) -> Collection[Instance]:
        """Return the possible sources of a replica: the instances that list its server ID and endpoint as a replica.

        The result is empty if the endpoint of each channel leads to its source.
        """
        if all(is_mariadb_source(self.at(channel.endpoint), channel) for channel in replica.channels):
            return ()
        stored = self.at(replica.key) or replica
        hosts = (*stored.addresses, *((replica.settings.report_host,) if replica.settings is not None else ()))
        endpoints = {replica.key, stored.key, *stored.other_endpoints}
        endpoints |= {InstanceKey.reported(host, replica.key.port) for host in hosts if host}
        return {
            source.key: source
            for endpoint in sorted(endpoints)
            for source in self._get_reporters(endpoint)
            if any(
                report.key == endpoint and report.server_id == replica.server_id for report in source.replica_reports
            )
        }.values()

    def at(self, endpoint: InstanceKey) -> Instance | None:
        """Return the instance at an endpoint, or None if the endpoint is unknown."""
        return self._instances.get(self.known_as(endpoint))

    def uuid_of(self, key: InstanceKey) -> str:
        """Return the server UUID of an instance, or "" if it was never read."""
        stored = self._instances.get(key)
        return stored.server_uuid if stored is not None else ""

    def find_by_uuid(self, server_uuid: str) -> Collection[InstanceKey]:
        """Return the main endpoints of the MySQL servers with a UUID: more than one if a data directory was copied."""
        return self._keys_by_identity.get((server_uuid,), ())


def get_identity(instance: Instance) -> tuple[object, ...] | None:
    """Return the identity of a server, which is the same at all its endpoints, or None if it was never read."""
    if not instance.server_uuid:
        return None
    return _get_process_constants(instance) if instance.flavor is Flavor.MARIADB else (instance.server_uuid,)


def is_result_from(result: ProbeResult, stored: Instance | None) -> bool:
    """Return whether a probe reached the server `stored`, and not another one to which a virtual IP has moved."""
    outcome = result.outcome
    return isinstance(outcome, Instance) and stored is not None and get_identity(outcome) == get_identity(stored)


def is_overtaken(stored: Instance, result: ProbeResult) -> bool:
    """Return whether a successful probe is older than the stored reading, which came over another connection.

    Example:
    1. The server responds at its name with the GTIDs 1-100, and the network loses that packet.
    2. A probe at its virtual IP returns 1-102.
    3. TCP repeats the first response. If it were applied, the server would seem to have lost 101-102.
    """
    probed, seen_time = result.outcome, stored.reading.last_seen_time
    if not stored.other_endpoints or seen_time is None or seen_time <= result.finish_time - result.latency:
        return False
    if isinstance(probed, Instance) and probed.server_uuid == stored.server_uuid:
        return bool(find_missing(probed.flavor, stored.executed_gtid_set, probed.executed_gtid_set).or_empty())
    return False
