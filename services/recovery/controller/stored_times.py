"""Keeps the times of replicated records from moving when a wall clock is stepped.

The log has wall-clock times, which are converted to the steady clock when they arrive. Two rules make that stable:

- A time that this process already knows stays as it is. A record arrives again with each change of another field, and
  would otherwise be converted with a later step.
- An event has not happened later than its arrival. After a step back, the clock of the log stands still at its newest
  time, so a cooldown would otherwise be prolonged by the step.

Times that people give, such as the end of a pause, follow the wall clock, and are left alone.
"""

from copy import copy, replace
from datetime import UTC, datetime

from primacy.consensus.v1.registry_pb2 import DurabilityState, Policy

from services.recovery.core.model.recovery import JournalRecord
from services.recovery.core.model.servers.record import ClusterRecord, MemberRecord
from services.recovery.core.rules.decision.notes import UNTIL_ACKNOWLEDGED
from services.shared.group.record import ServerEffect, unix_ms_of
from services.shared.registry.items import Registry
from services.shared.topology.value import altered


def with_stable_journal_times(record: JournalRecord, known: JournalRecord | None, now: datetime) -> JournalRecord:
    """Return the record of a recovery that has just arrived; `known` is its previous version."""
    register_time = _event_time(record.register_time, known.register_time if known else None, now)
    close_time = _event_time(record.close_time, known.close_time if known else None, now)
    if (register_time, close_time) == (record.register_time, record.close_time):
        return record
    return replace(record, register_time=register_time, close_time=close_time)


def with_stable_cluster_times(record: ClusterRecord, known: ClusterRecord | None, now: datetime) -> ClusterRecord:
    """Return the record of a cluster that has just arrived; `known` is its previous version."""
    write_times = {_identity(effect): effect.write_ms for effect in known.effects} if known else {}
    publish_time = known.publish_time if known and known.epoch == record.epoch else None
    degrade_time = known.degrade_time if known and known.epoch == record.epoch else None
    return replace(
        record,
        publish_time=_event_time(record.publish_time, publish_time, now),
        degrade_time=_event_time(record.degrade_time, degrade_time, now),
        effects=tuple(
            altered(effect, write_ms=write_times.get(_identity(effect), min(effect.write_ms, unix_ms_of(now))))
            for effect in record.effects
        ),
        members=tuple(
            _with_known_back_off(member, known.member(member.server_uuid) if known else None)
            for member in record.members
        ),
    )


def with_stable_registry_times(registry: Registry, known: Registry, now: datetime) -> Registry:
    """Return the registry that has just arrived, with stable times of the stored semi-sync states and of policies."""
    if registry.durability is not known.durability:
        states = {key: _stable_state(new, known.durability.get(key), now) for key, new in registry.durability.items()}
        registry = replace(registry, durability=states)
    if registry.policies is not known.policies:
        policies = {scope: _stable_policy(new, known.policies.get(scope)) for scope, new in registry.policies.items()}
        registry = replace(registry, policies=policies)
    return registry


def _event_time(time: datetime | None, known: datetime | None, now: datetime) -> datetime | None:
    return None if time is None else known or min(time, now)


def _identity(effect: ServerEffect) -> object:
    return effect.endpoint, effect.kind, effect.version


def _with_known_back_off(member: MemberRecord, known: MemberRecord | None) -> MemberRecord:
    if known is None or {known.next_try_time, member.next_try_time} & {None, UNTIL_ACKNOWLEDGED}:
        return member
    is_same = (known.failed_kind, known.failures) == (member.failed_kind, member.failures)
    return replace(member, next_try_time=known.next_try_time) if is_same else member


def _stable_state(state: DurabilityState, known: DurabilityState | None, now: datetime) -> DurabilityState:
    if known is not None and (state is known or 0 < state.written.log_index == known.written.log_index):
        return known
    if state.read_time.ToDatetime(UTC) > now:
        state = copy(state)
        state.read_time.FromDatetime(now)
    return state


def _stable_policy(policy: Policy, known: Policy | None) -> Policy:
    """A policy that differs counts as changed, and a failover would then wait for the next probe."""
    if known is not None and 0 < policy.written.log_index == known.written.log_index:
        return policy if policy.HasField("expire_time") else known
    return policy
