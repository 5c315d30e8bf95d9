"""Tracks the endpoints of each server, and selects its main endpoint. No I/O, no clock.

Replicas and operators may reach a server by its name, an alias, an IP address or a virtual IP address. It is still one
instance, with the replicas of all its endpoints. The server UUID identifies it. The UUID may have been copied with a
data directory, so two readings with the same UUID belong to two servers if they show two processes that ran at the same
time. MariaDB has no server UUID, so there the process itself must be identified.
"""

from __future__ import annotations

from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from datetime import datetime, timedelta
from typing import Final

from services.discovery.core.model import ProbeResult
from services.shared.mysql.gtid import GtidFormatError, difference
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.process import ProcessMatch, match_readings, started_after_reading
from services.shared.topology.server import Flavor
from services.shared.topology.sources import is_mariadb_source, with_sources

LEAVE_AFTER: Final = timedelta(seconds=10)
"""How long a server's main address must fail before another of its addresses, which works, replaces it."""


def is_same_server(known: Instance, probed: Instance) -> bool | None:
    """Return whether two addresses that report the same server identity lead to one mysqld process; None = unknown.

    None means that the first process may have ended before the second one started, so both may be the same server.

    Args:
        known: The instance as read earlier.
        probed: The instance at another endpoint, read later.
    """
    processes = match_readings(known, probed)
    if processes is ProcessMatch.UNKNOWN:
        return None if known.flavor is Flavor.MARIADB else _facts(known) == _facts(probed)
    if started_after_reading(probed, known):
        return None
    return _facts(known) == _facts(probed) and processes is ProcessMatch.SAME


def _facts(instance: Instance) -> tuple[object, ...]:
    """Return the values that are constant for one mysqld process: host name, port, server ID and flavor."""
    # A probe leaves out the settings while an earlier one hangs. Without a proxy, the endpoint has the same port.
    port = instance.settings.port if instance.settings is not None else instance.key.port
    return instance.hostname, port, instance.server_id, instance.flavor


class Endpoints:
    """Maps each address of a server, such as its name, IP address or VIP, to the main one under which it is listed."""

    def __init__(
        self, instances: Mapping[InstanceKey, Instance], named_by: Callable[[InstanceKey], Iterable[Instance]]
    ) -> None:
        """Create the map of server addresses; `named_by` returns the servers that refer to a given address."""
        self._instances = instances
        self._named_by = named_by
        self._main: dict[InstanceKey, InstanceKey] = {}
        self._answering: set[InstanceKey] = set()
        self._failing_since: dict[InstanceKey, datetime] = {}
        self._named: dict[tuple[object, ...], set[InstanceKey]] = {}
        self._names: dict[InstanceKey, tuple[object, ...]] = {}
        self._awaited: dict[str, set[InstanceKey]] = {}
        for instance in instances.values():
            self.note(instance)
            self._main.update(
                {endpoint: instance.key for endpoint in instance.other_endpoints if endpoint not in instances}
            )

    def known_as(self, endpoint: InstanceKey) -> InstanceKey:
        """Return the main endpoint of the server at an endpoint; the same endpoint if the server is unknown."""
        return self._main.get(endpoint, endpoint)

    def others(self, key: InstanceKey) -> tuple[InstanceKey, ...]:
        """Return the other addresses, such as an IP address or a VIP, of the server whose main address is `key`."""
        return tuple(sorted(endpoint for endpoint, main in self._main.items() if main == key)) if self._main else ()

    def answering(self, key: InstanceKey) -> tuple[InstanceKey, ...]:
        """Return those addresses of a server, other than its main one, at which the last probe succeeded."""
        return tuple(endpoint for endpoint in self.others(key) if endpoint in self._answering)

    def is_left(self, key: InstanceKey) -> bool:
        """Return whether a server has stopped responding at its main address, but responds at another one."""
        return key in self._failing_since

    # Readings.

    def note(self, instance: Instance) -> frozenset[InstanceKey]:
        """Index a probed server by its identity; return the replicas whose unidentified source may be this server."""
        name = identity_of(instance)
        if self._names.get(instance.key) == name:
            return frozenset()
        self._forget_name(instance.key)
        if name is None:
            return frozenset()
        self._names[instance.key] = name
        self._named.setdefault(name, set()).add(instance.key)
        if instance.flavor is Flavor.MARIADB:
            return frozenset(map(self.known_as, instance.reported_replicas))
        return frozenset(self._awaited.pop(instance.server_uuid, ()))

    def note_own(self, key: InstanceKey, failed_time: datetime | None) -> None:
        """Record since when an instance responds only at an additional endpoint; None = the main endpoint works."""
        if failed_time is None:
            self._failing_since.pop(key, None)
        else:
            self._failing_since.setdefault(key, failed_time)

    def note_failure(self, endpoint: InstanceKey) -> None:
        """Record that a server does not respond at `endpoint`, one of its addresses other than the main one."""
        self._answering.discard(endpoint)

    def _is_known_instance(self, key: InstanceKey, probed: Instance) -> bool:
        """Return whether `probed` is the known instance `key`, reached at another endpoint.

        The readings cannot prove this if mysqld may have restarted between them. The result is then true if the
        endpoint led to the instance before, from this node or, on MariaDB, from a replica. On MySQL it is also true if
        the instance no longer responds, because it may have moved. A copy of its data directory looks the same until
        the next probe.
        """
        known = self._instances[key]
        same = is_same_server(known, probed)
        if same is not None:
            return same
        if self._main.get(probed.key) == key:
            return True
        if probed.flavor is not Flavor.MARIADB:
            return known.reading.has_failed
        channels = (channel for replica in self._named_by(probed.key) for channel in replica.channels)
        return any(channel.source == key and channel.endpoint == probed.key for channel in channels)

    def server_at(self, probed: Instance) -> InstanceKey | None:
        """Return the main endpoint of the probed server, if it is already known under another endpoint; else None."""
        named = self._named.get(identity_of(probed) or (), set()) - {probed.key}
        return next((key for key in sorted(named) if self._is_known_instance(key, probed)), None)

    # The main endpoint.

    def prefers(
        self,
        endpoint: InstanceKey,
        key: InstanceKey,
        readers: Iterable[Instance],
        recorded: InstanceKey | None,
        seeds: Collection[InstanceKey],
    ) -> bool:
        """Return whether an additional endpoint, which responds, should become the main endpoint of a server.

        All nodes must reach the same decision, and applications and replicas must be able to use the endpoint. The
        order is: the recorded endpoint, a seed, the one that most replicas use, the one that the server itself
        reports. The last one may be unknown to other nodes, which accept no replica for its report alone. The record
        comes first, so that a server keeps its name while a recovery points replicas at its address. A name that only
        channels use may be an alias or a virtual IP, which moves to another server.

        Args:
            endpoint: The additional endpoint.
            key: The main endpoint.
            readers: The replicas of the server.
            recorded: The endpoint that the record of its cluster has for the server; None = it is no member yet.
        """
        if key in self._failing_since:
            return False
        instance = self._instances[key]
        used = [channel.endpoint for replica in readers for channel in replica.channels if channel.source == key]
        reported = instance.settings.report_host if instance.settings is not None else ""

        def order(candidate: InstanceKey) -> tuple[object, ...]:
            in_use = candidate != recorded, candidate not in seeds, -used.count(candidate)
            return candidate.is_loopback, *in_use, candidate.host != reported.lower(), candidate

        return order(endpoint) < order(key)

    def has_left(self, key: InstanceKey, now: datetime) -> bool:
        """Return whether the main endpoint of an instance has failed for `LEAVE_AFTER` while another one works.

        A MariaDB server keeps its endpoint, because a node of 0.2.0 would take it for another server at the new one.
        """
        since = self._failing_since.get(key)
        mariadb = self._instances[key].flavor is Flavor.MARIADB
        return since is not None and not mariadb and now - since > LEAVE_AFTER

    def add(self, endpoint: InstanceKey, key: InstanceKey) -> bool:
        """Record that `endpoint` is another working address of the server `key`; return whether that is new."""
        self._answering.add(endpoint)
        new = self._main.get(endpoint) != key
        self._main[endpoint] = key
        return new

    def move(self, old: InstanceKey, new: InstanceKey) -> None:
        """Make `new` the main address, under which a server is listed; `old` remains one of its other addresses."""
        self._main.update(dict.fromkeys((old, *self.others(old)), new))
        self._main.pop(new, None)
        self._failing_since.pop(old, None)
        self._forget_name(old)

    def forget(self, endpoint: InstanceKey) -> None:
        """Remove one address of a server; if it is the main address, remove all of the server's addresses."""
        for address in (endpoint, *self.others(endpoint)):
            self._main.pop(address, None)
            self._answering.discard(address)
        self._failing_since.pop(endpoint, None)
        self._forget_name(endpoint)

    def _forget_name(self, key: InstanceKey) -> None:
        name = self._names.pop(key, None)
        if name is not None:
            self._named[name].discard(key)
            if not self._named[name]:
                del self._named[name]

    # Sources of replicas.

    def with_sources(self, replica: Instance) -> Instance:
        """Return a replica whose channels name each source by its main address, even if configured with an alias."""
        for channel in replica.channels:
            if channel.source_uuid and not self.with_uuid(channel.source_uuid):
                self._awaited.setdefault(channel.source_uuid, set()).add(replica.key)
        return with_sources(replica, self, self._listing(replica) if replica.flavor is Flavor.MARIADB else ())

    def _listing(self, replica: Instance) -> Collection[Instance]:
        """Return the possible sources of a replica: the instances that list its server ID and endpoint as a replica.

        The result is empty if the endpoint of each channel leads to its source.
        """
        if all(is_mariadb_source(self.at(channel.endpoint), channel) for channel in replica.channels):
            return ()
        known = self.at(replica.key) or replica
        hosts = (*known.addresses, *((replica.settings.report_host,) if replica.settings is not None else ()))
        endpoints = {replica.key, known.key, *known.other_endpoints}
        endpoints |= {InstanceKey.reported(host, replica.key.port) for host in hosts if host}
        return {
            source.key: source
            for endpoint in sorted(endpoints)
            for source in self._named_by(endpoint)
            if any(
                report.key == endpoint and report.server_id == replica.server_id for report in source.replica_reports
            )
        }.values()

    def at(self, endpoint: InstanceKey) -> Instance | None:
        """Return the instance at an endpoint; None = unknown."""
        return self._instances.get(self.known_as(endpoint))

    def uuid_of(self, key: InstanceKey) -> str:
        """Return the server UUID of an instance; empty if it was never read."""
        known = self._instances.get(key)
        return known.server_uuid if known is not None else ""

    def with_uuid(self, server_uuid: str) -> Collection[InstanceKey]:
        """Return the MySQL instances with a server UUID: more than one if a data directory was copied."""
        return self._named.get((server_uuid,), ())


def identity_of(instance: Instance) -> tuple[object, ...] | None:
    """Return the identity of a server, which is the same at all its endpoints; None if it was never read."""
    if not instance.server_uuid:
        return None
    return _facts(instance) if instance.flavor is Flavor.MARIADB else (instance.server_uuid,)


def is_from(result: ProbeResult, known: Instance | None) -> bool:
    """Return whether a probe reached the server `known`, and not another one to which a virtual IP has moved."""
    outcome = result.outcome
    return isinstance(outcome, Instance) and known is not None and identity_of(outcome) == identity_of(known)


def is_overtaken(known: Instance, result: ProbeResult) -> bool:
    """Return whether a successful probe has read a server earlier than the known reading, over another connection.

    Example:
    1. The server responds at its name with the GTIDs 1-100, and the network loses that packet.
    2. A probe at its virtual IP returns 1-102.
    3. TCP repeats the first response. If it were applied, the server would seem to have lost 101-102.
    """
    probed, seen_time = result.outcome, known.reading.last_seen_time
    if not known.other_endpoints or seen_time is None or seen_time <= result.finish_time - result.latency:
        return False
    if isinstance(probed, Instance) and probed.server_uuid == known.server_uuid:
        with suppress(GtidFormatError):
            return bool(difference(probed.flavor, known.executed_gtid_set, probed.executed_gtid_set))
    return False
