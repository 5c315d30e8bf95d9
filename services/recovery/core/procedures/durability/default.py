"""Decides whether a cluster without a policy can have strict durability. Pure.

No operator has asked for the default, so it must not cost writes. Commits depend on a replica only after three
checks: of the servers (`find_obstacle`), of recovery's privileges (`list_needed_tasks`), and of the time that a commit
waits for a replica and for the disk (the *trial*). Until then the cluster is *not protected yet*, and a failover needs
another proof that it loses nothing.
"""

from dataclasses import dataclass
from datetime import timedelta
from typing import Final

from services.recovery.core.model import advised
from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.operations import Operation, SetSemiSync, SetVariables, TimeCommits, dialect_of
from services.recovery.core.model.step import Step, StepKind, StepState, make_step
from services.recovery.core.procedures.candidates.outcome import why_no_acknowledger
from services.recovery.core.procedures.durability.earlier_settings import find_earlier
from services.recovery.core.procedures.durability.semi_sync import FIRST_SAFE_SEMI_SYNC, STOCK_TIMEOUT, why_unsupported
from services.recovery.core.procedures.durability.variables import find_missing_values, variables_of
from services.shared.advice.advice import Advice, by_hand
from services.shared.mysql.durable_settings import DURABLE_SETTINGS
from services.shared.mysql.privileges import Task
from services.shared.topology.instance import Instance, responding
from services.shared.topology.server import SemiSync

MAX_COMMIT_WAIT: Final = timedelta(milliseconds=5)
"""The most that the default adds to a commit. With a replica 50 ms away, one hot row takes 17 commits a second."""
SLOW_DISK: Final = "the disk is too slow"
"""The outcome of a trial that has failed because of the flushes."""
DISTANT_REPLICAS: Final = "no replica is near enough"
"""The outcome of a trial that has failed because of the wait for a replica."""
_TRIAL_TIMEOUT: Final = 4 * MAX_COMMIT_WAIT
"""The semi-sync timeout during the trial, and so the longest delay that the trial causes for an application."""


@dataclass(frozen=True, slots=True)
class Obstacle:
    """Why a cluster cannot have the default durability, and how an operator removes that cause."""

    cause: str
    remedy: Advice


def needs_no_protection(situation: Situation) -> bool:
    """Return whether no failover could lose a write: the server is alone, or its group confirms commits itself."""
    return situation.primary.group is not None or len(situation.servers) == 1


def find_obstacle(situation: Situation) -> Obstacle | None:
    """Return what the readings of a cluster with replicas show against the default; None if it may be tried."""
    situation = situation.with_policy(situation.policy.as_intended())
    primary, replicas = situation.primary, situation.direct_replicas
    for server in situation.servers:
        if server.is_older_than(FIRST_SAFE_SEMI_SYNC):
            cause = f"{server.key} runs MySQL {server.version}, whose semi-sync can stall for minutes (bug 89370)"
            return Obstacle(cause, by_hand(f"upgrade {server.key}"))
    running = responding(replicas)
    running = [replica for replica in running if replica.replicating or replica.is_acknowledging]
    if primary.allows_anonymous or any(replica.uses_file_position(primary.key) for replica in running):
        name = situation.snapshot.scope_argument(situation.cluster_id)
        return Obstacle("replication does not use GTIDs", Advice.of(advised.enable_gtid(name).that("enables GTIDs")))
    reasons = {replica.key: why_no_acknowledger(replica, primary, replicas, situation.cluster) for replica in running}
    if not reasons:
        return Obstacle(f"no replica of {primary.key} is running", by_hand("start or add a replica"))
    if all(reasons.values()):
        details = "; ".join(f"{key}: {reason}" for key, reason in reasons.items())
        return Obstacle(f"no replica can acknowledge commits ({details})", by_hand("add an ordinary replica"))
    if why_unsupported(situation):
        return Obstacle(
            f"{primary.key} replicates from a server that may take writes", by_hand("make that server read-only")
        )
    return None


def with_default_on_trial(situation: Situation) -> Situation:
    """Return the situation with the default durability as its policy, if the cluster awaits that and may try it."""
    may_try = situation.policy.awaits_default and situation.primary.writable and not needs_no_protection(situation)
    if may_try and find_obstacle(situation) is None:
        return situation.with_policy(situation.policy.as_intended())
    return situation


def is_on_trial(situation: Situation) -> bool:
    """Return whether commits must not depend on a replica yet, in a situation from `with_default_on_trial`."""
    policy = situation.policy
    if not (policy.has_default_durability and policy.is_strict) or situation.cluster.remembered.strict:
        return False
    is_paid = _waits_already(situation.primary) and not _find_slowing_values(situation.cluster, situation.primary)
    has_passed = any(step.state is StepState.DONE and step.get_operations(TimeCommits) for step in situation.steps)
    return not (is_paid or has_passed)


def list_needed_tasks(server: Instance) -> list[Task]:
    """Return the tasks on a server for which recovery's account needs privileges, before the default is tried."""
    lacks_plugin = None in (server.semi_sync.source_enabled, server.semi_sync.replica_enabled)
    return [
        *([Task.PERSIST] if dialect_of(server).persists_variables else []),
        *([Task.INSTALL_PLUGINS] if lacks_plugin else []),
    ]


def trial_step(cluster: Cluster, primary: Instance) -> Step:
    """Return the step that times a few commits with the default's settings, and then restores the present ones."""
    changes, restores = list[Operation](), list[Operation]()
    if not _waits_already(primary):
        before, earlier = primary.semi_sync, find_earlier(cluster, primary)
        if before.timeout == _TRIAL_TIMEOUT:  # A trial was interrupted.
            before = earlier.semi_sync if earlier and earlier.semi_sync else SemiSync()
        timeout = STOCK_TIMEOUT if before.timeout is None else before.timeout
        changes.append(SetSemiSync(source=True, timeout=_TRIAL_TIMEOUT))
        restores.append(SetSemiSync(source=bool(before.source_enabled), timeout=timeout))
    if values := _find_slowing_values(cluster, primary):
        changes.append(SetVariables(values))
        restores.append(SetVariables({name: variables_of(primary)[name] for name in values}))
    operations = (*changes, TimeCommits(MAX_COMMIT_WAIT), *restores)
    return make_step(primary, StepKind.CONFIGURE, operations, purpose="time a few commits", undo=tuple(restores))


def has_failed_trial(situation: Situation) -> bool:
    """Return whether the running reconciliation has tried the default without success."""
    return any(step.state is StepState.FAILED and step.get_operations(TimeCommits) for step in situation.steps)


def _waits_already(primary: Instance) -> bool:
    """Return whether commits wait for a replica because an operator has enabled semi-sync."""
    return bool(primary.semi_sync.acknowledgement_count) and primary.semi_sync.timeout != _TRIAL_TIMEOUT


def _find_slowing_values(cluster: Cluster, primary: Instance) -> dict[str, str]:
    missing = find_missing_values(cluster, primary)
    return {name: value for name, value in missing.items() if DURABLE_SETTINGS[name].slows_commits}
