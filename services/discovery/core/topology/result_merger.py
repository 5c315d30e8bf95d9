"""Applies probe results to the topology so that each server appears once, even if it has several endpoints. No I/O.

For example, db1:3306 and the virtual IP 10.0.0.9:3306 lead to one mysqld. The server is listed under its *main*
endpoint, db1:3306. Probes of the *additional* endpoint supply its data only while the main endpoint fails.

Every method that returns a `Delta` returns the changes that it has made to the topology.
"""

import errno
from collections.abc import Iterable
from copy import replace
from datetime import datetime

from services.discovery.core.model import Delta, ProbeFailure, ProbeResult
from services.discovery.core.topology.feed import DeltaMerger
from services.discovery.core.topology.topology import Topology
from services.shared.mysql.foreign_writes import with_foreign_writes
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey, is_address
from services.shared.topology.server import Flavor
from services.shared.topology.value import altered


class ResultMerger:
    def __init__(self, topology: Topology, seeds: Iterable[InstanceKey] = ()) -> None:
        self._topology = topology
        self._seeds = frozenset(seeds)
        self._endpoints = topology.endpoints

    def normalize_result(self, result: ProbeResult) -> ProbeResult:
        """Return a probe result in which each replication source has its main address, instead of an alias or a VIP.

        Channels from sources outside the cluster are moved to the field `upstreams`. The GTID position of a MariaDB
        primary includes its writes under other server IDs. A MariaDB server has the identity of its cluster's record.
        """
        if isinstance(outcome := result.outcome, ProbeFailure):
            return result
        if outcome.flavor is Flavor.MARIADB:
            outcome = self._with_recorded_identity(outcome)
        if outcome.channels:
            outcome = self._topology.with_upstreams(self._endpoints.resolve_sources(outcome))
        if outcome.mariadb_gtid_state is not None:
            stored = self._topology.instances.get(self._endpoints.known_as(result.key), outcome)
            outcome = with_foreign_writes(outcome, stored.role)
        return result if outcome is result.outcome else replace(result, outcome=outcome)

    def _with_recorded_identity(self, probed: Instance) -> Instance:
        """Return a MariaDB reading with the UUID under which a cluster record lists the server, if any record does.

        The UUID of a MariaDB server is derived from the probed endpoint, so it differs between the endpoints of one
        server.
        """
        main_key = self._endpoints.find_same_server(probed) or probed.key
        stored = self._topology.instances.get(main_key)
        endpoints, stored_uuid = {probed.key}, ""
        if stored is not None and stored.flavor is Flavor.MARIADB and stored.server_id == probed.server_id:
            endpoints, stored_uuid = {probed.key, main_key, *stored.other_endpoints}, stored.server_uuid
        if (
            len(endpoints) == 1
            and stored_uuid == probed.server_uuid
            and self._topology.find_recorded_cluster_id(stored_uuid)
        ):
            return probed  # The usual case.
        recorded_uuid = self._topology.find_mariadb_uuid(endpoints, probed.server_id, stored_uuid)
        return altered(probed, server_uuid=recorded_uuid) if recorded_uuid else probed

    def apply(self, result: ProbeResult) -> Delta:
        """Apply a result from `normalize_result` to the topology. An unknown endpoint is added.

        There are four cases:

        - The probe has failed. That changes the server's reading only if the probed endpoint is its main endpoint.
        - Another server responds at a main endpoint, and the listed server has a second endpoint. The listed server
          moves to that endpoint, and then the result is applied again.
        - The server is not known under any other endpoint. This is the usual case.
        - The server is known under another endpoint. The probed endpoint becomes its main or an additional endpoint.
        """
        key, outcome = result.key, result.outcome
        if isinstance(outcome, ProbeFailure):
            if self._endpoints.known_as(key) == key:
                if self.is_abandoned(key, outcome.number):
                    self._endpoints.set_main_failure_time(key, None)  # The server is dead, and has not merely moved.
                return self._topology.apply(result)
            self._endpoints.record_failure(key)
            return Delta()
        if (remaining_key := self._find_remaining_endpoint(key, outcome)) is not None:
            changes = DeltaMerger()
            changes.add(self._switch_to_remaining_endpoint(key, remaining_key, result.finish_time))
            changes.add(self.apply(self.normalize_result(result)))
            return changes.build_delta()
        main_key = self._endpoints.find_same_server(outcome)
        if main_key is None:
            return self._apply_at_main_endpoint(result, outcome)
        replicas, recorded_endpoint = (
            self._topology.get_replicas(main_key),
            self._topology.find_recorded_endpoint(outcome.server_uuid),
        )
        is_switch_due = self._endpoints.is_switch_due(main_key, result.finish_time)
        if is_switch_due or self._endpoints.should_become_main(key, main_key, replicas, recorded_endpoint, self._seeds):
            return self._switch_to_probed_endpoint(main_key, result, outcome)
        return self._apply_at_additional_endpoint(main_key, result)

    def is_abandoned(self, key: InstanceKey, error_number: int) -> bool:
        """Return whether an instance counts as dead even if another of its endpoints responds.

        This is the case if its main endpoint refuses connections, a replica has lost it, and no replica receives from
        it over another endpoint. Without this rule, any server could pretend to be this instance and so prevent its
        failover.

        Args:
            error_number: The error of the last probe of its main endpoint.
        """
        replicas = [replica for replica in self._topology.get_replicas(key) if replica.reading.succeeded]
        connected_endpoints = [
            channel.endpoint
            for replica in replicas
            for channel in replica.channels
            if channel.source == key and channel.io_state is ThreadState.ON
        ]
        is_lost_by_replicas = len(connected_endpoints) < len(replicas) and not any(
            endpoint != key for endpoint in connected_endpoints
        )
        return error_number == errno.ECONNREFUSED and is_lost_by_replicas

    def apply_from_other_endpoint(self, key: InstanceKey, result: ProbeResult) -> Delta:
        """Update the server `key`, whose main endpoint fails, from a probe of an additional endpoint."""
        assert isinstance(result.outcome, Instance)
        is_first_failure = not self._endpoints.is_only_reachable_elsewhere(key)
        self._endpoints.set_main_failure_time(key, result.finish_time)
        stored = self._topology.instances[key]
        outcome = altered(result.outcome, key=key, server_uuid=stored.server_uuid)
        changes = DeltaMerger()
        # Routers get the verified address. It must not become a virtual IP, or they would close their sessions twice.
        changes.add(self._topology.apply(replace(result, key=key, outcome=outcome, peer=stored.verified_address)))
        if is_first_failure:
            changes.add(self._topology.refresh_derived_fields(key, result.finish_time))
        return changes.build_delta()

    def forget(self, key: InstanceKey, now: datetime) -> Delta:
        """Remove an additional endpoint of a server, or the whole server if `key` is its main endpoint."""
        main_key = self._endpoints.known_as(key)
        self._endpoints.forget(key)
        return (
            self._topology.forget(key, now) if main_key == key else self._topology.refresh_derived_fields(main_key, now)
        )

    def _apply_at_main_endpoint(self, result: ProbeResult, probed: Instance) -> Delta:
        """Apply a probe that reached a server at its main endpoint."""
        key, now = result.key, result.finish_time
        old_main_key = self._endpoints.known_as(key)
        waiting_replicas = self._endpoints.index_identity(probed)
        self._endpoints.set_main_failure_time(key, None)
        stored = self._topology.instances.get(key)
        aliases = [channel.configured_source for channel in probed.channels if channel.configured_source is not None]
        has_resolved_alias = bool(aliases) and stored is not None and stored.sources != probed.sources
        # An upstream (external source) that was mistaken for a source in the cluster must be removed again.
        upstream_keys = [
            channel.source for channel in probed.upstreams if stored is not None and channel.source in stored.sources
        ]
        if old_main_key == key and not waiting_replicas and not has_resolved_alias and not upstream_keys:
            return self._topology.apply(result)  # The usual case.
        changes = DeltaMerger()
        if old_main_key != key:  # The endpoint now leads to another server.
            changes.add(self.forget(key, now))
            self._endpoints.index_identity(probed)
        changes.add(self._topology.apply(result))
        changes.add(
            self._resolve_sources(
                (*sorted(waiting_replicas), *(replica.key for replica in self._topology.get_replicas(old_main_key))),
                now,
            )
        )
        changes.add(self._forget_unread_sources((*aliases, *upstream_keys), now))
        return changes.build_delta()

    def _apply_at_additional_endpoint(self, main_key: InstanceKey, result: ProbeResult) -> Delta:
        """Record the probed endpoint as an additional endpoint of the server `main_key`."""
        changes, now = DeltaMerger(), result.finish_time
        old_main_key = self._endpoints.known_as(result.key)
        replica_keys = [replica.key for replica in self._topology.get_replicas(old_main_key)]
        if result.key in self._topology.instances:
            self._endpoints.forget(result.key)
            changes.add(self._topology.forget(result.key, now))
        if self._endpoints.add_endpoint(result.key, main_key):
            changes.add(self._resolve_sources(replica_keys, now))
            for affected_key in (main_key, old_main_key):
                changes.add(self._topology.refresh_derived_fields(affected_key, now))
        reading = self._topology.instances[main_key].reading
        is_main_failing = reading.has_failed or self._endpoints.is_only_reachable_elsewhere(main_key)
        if is_main_failing and not self.is_abandoned(main_key, reading.error_number):
            changes.add(self.apply_from_other_endpoint(main_key, result))
        return changes.build_delta()

    def _switch_to_probed_endpoint(self, old_key: InstanceKey, result: ProbeResult, probed: Instance) -> Delta:
        """List a server under the endpoint that was just probed, instead of under `old_key`."""
        changes, now = DeltaMerger(), result.finish_time
        replica_keys = [replica.key for key in (old_key, result.key) for replica in self._topology.get_replicas(key)]
        self._topology.prepare_new_key(result.key, old_key)
        self._endpoints.change_main_endpoint(old_key, result.key)
        changes.add(self._topology.apply(result))
        self._endpoints.index_identity(probed)
        changes.add(self._topology.forget(old_key, now))
        changes.add(self._resolve_sources(replica_keys, now))
        return changes.build_delta()

    def _find_remaining_endpoint(self, key: InstanceKey, probed: Instance) -> InstanceKey | None:
        """If a different server now responds at `key`, return another endpoint of the server listed there; else None.

        For example, a primary is listed under the alias in its replicas' channels, and the alias moves to a replica.
        """
        stored = self._topology.instances.get(key)
        if stored is None or not stored.other_endpoints or stored.server_uuid in ("", probed.server_uuid):
            return None
        if stored.flavor is Flavor.MARIADB and stored.server_id == probed.server_id:
            return None
        remaining = (
            *self._seeds.intersection(self._endpoints.list_other_endpoints(key)),
            *self._endpoints.list_responding_endpoints(key),
        )
        # Seeds come first, and host names come before IP addresses.
        return min(remaining, key=lambda other: (other not in self._seeds, is_address(other.host), other), default=None)

    def _switch_to_remaining_endpoint(self, old_key: InstanceKey, new_key: InstanceKey, now: datetime) -> Delta:
        """List a server under `new_key`, because `old_key` no longer leads to it."""
        changes = DeltaMerger()
        replica_keys = [replica.key for replica in self._topology.get_replicas(old_key)]
        self._topology.prepare_new_key(new_key, old_key)
        self._endpoints.change_main_endpoint(old_key, new_key)
        changes.add(self._topology.copy_reading(new_key, old_key, now))
        self._endpoints.index_identity(self._topology.instances[new_key])
        changes.add(self._topology.forget(old_key, now))
        changes.add(self._resolve_sources(replica_keys, now))
        # `change_main_endpoint` has kept `old_key` as an additional endpoint, but it leads to another server now.
        changes.add(self.forget(old_key, now))
        return changes.build_delta()

    def _resolve_sources(self, replica_keys: Iterable[InstanceKey], now: datetime) -> Delta:
        """Resolve the source endpoints of these replicas to known servers again.

        A former source that was never reached, and has no replicas left, is removed.
        """
        changes = DeltaMerger()
        for key in dict.fromkeys(replica_keys):
            replica = self._topology.instances.get(key)
            if replica is None:
                continue
            changes.add(self._topology.update_sources(self._endpoints.resolve_sources(replica), now))
            changes.add(self._forget_unread_sources(replica.sources, now))
        return changes.build_delta()

    def _forget_unread_sources(self, sources: Iterable[InstanceKey], now: datetime) -> Delta:
        """Remove each of these former sources that was never read and has no replicas left."""
        changes = DeltaMerger()
        for source in sources:
            stored = self._topology.instances.get(source)
            if stored is not None and not stored.server_uuid and not self._topology.get_replicas(source):
                changes.add(self._topology.forget(source, now))
        return changes.build_delta()
