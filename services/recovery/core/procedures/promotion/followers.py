"""The servers that replicate after a promotion: their re-points, and which of them will acknowledge commits. Pure."""

from copy import replace
from itertools import chain, islice

from services.recovery.core.model.operations import (
    SetSemiSync,
    Threads,
    find_started_threads,
)
from services.recovery.core.model.servers.commit_times import why_cannot_match
from services.recovery.core.model.servers.positions import (
    get_received_position,
)
from services.recovery.core.model.step import RecoveryKind, Step, StepKind
from services.recovery.core.model.steps.repoint import (
    follow_new_primary_step,
    repoint_step,
)
from services.recovery.core.procedures.candidates.outcome import find_only_in_relay_log
from services.recovery.core.procedures.durability.semi_sync import (
    choose_semi_sync,
    get_enforced_durability,
)
from services.recovery.core.procedures.run import Run
from services.shared.mysql.change_source import LATER
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.value import altered


def limit_wait_count(run: Run, wait: SetSemiSync) -> SetSemiSync:
    """Return the wait with its replica count lowered to the replicas that will acknowledge, but at least 1."""
    return altered(wait, replica_count=max(1, count_acknowledgers(run, wait.replica_count or 1)))


def add_replica_settings(run: Run, step: Step) -> Step:
    """Return a re-point or attach step that first gives its server the semi-sync settings of a replica."""
    assert step.instance is not None
    situation, primary = run.situation(), run.successor
    if step.kind is not StepKind.ATTACH and get_enforced_durability(situation) is None:
        return step
    settings = choose_semi_sync(
        situation, primary, run.server(step.instance), direct=step.source in (None, primary.key)
    )
    other_operations = (operation for operation in step.operations if not isinstance(operation, SetSemiSync))
    return replace(step, operations=(settings, *other_operations)) if settings else step


def list_awaited_repoints(run: Run, promote: Step) -> list[Step]:
    """Return the re-points to announce with a promotion, because no commit will complete before one of them.

    They start as soon as the successor is writable, beside its publication. Without GTIDs, a re-point depends on the
    position of the promotion, which is not known yet.
    """
    enables_wait = any(wait.source for wait in promote.get_operations(SetSemiSync))
    followers = list_direct_followers(run) if enables_wait else []
    if any(server.uses_file_position(run.recovery.failed) for server in (run.successor, *run.servers(followers))):
        return []
    steps = {key: repoint_follower_step(run, key) for key in followers}
    return [step for key, step in steps.items() if enlists(step, run.server(key)) and not needs_relay_log(run, key)]


def list_followers(run: Run) -> list[InstanceKey]:
    """Return the followers, sorted by endpoint."""
    recovery = run.recovery
    members = {candidate.instance for candidate in recovery.candidates}
    if recovery.kind is RecoveryKind.SWITCHOVER and run.options.start_replication:
        members.add(recovery.failed)
    return sorted(members - {*recovery.lost_replicas, recovery.successor})


def needs_relay_log(run: Run, key: InstanceKey) -> bool:
    """Return whether a follower's relay log has transactions that its new source cannot send again."""
    recovery = run.recovery
    source = run.server(recovery.get_new_source(key) or run.successor.key)
    return bool(find_only_in_relay_log(run.server(key), recovery.get_old_source(key), source))


def repoint_follower_step(run: Run, key: InstanceKey) -> Step:
    """Return the step that gives a follower its new source. The old primary only starts its prepared channel."""
    recovery, successor, server = run.recovery, run.successor, run.server(key)
    if key == recovery.failed:
        return add_replica_settings(
            run, follow_new_primary_step(server, successor, by_position=recovery.promotion_position is not None)
        )
    source = recovery.get_new_source(key) or successor.key
    kept_stopped = run.situation().get_threads_to_keep_stopped(server)
    needs_match = _needs_commit_time_match(run, server)
    return add_replica_settings(
        run,
        repoint_step(
            server, recovery.get_old_source(key), source, successor.key, kept_stopped, needs_match=needs_match
        ),
    )


def _needs_commit_time_match(run: Run, replica: Instance) -> bool:
    """Return whether a replica without GTID cannot reach the position of the promotion, and commit times can help."""
    position, failed = run.recovery.promotion_position, run.recovery.failed
    if position is None or run.recovery.kind is RecoveryKind.SWITCHOVER or not replica.uses_file_position(failed):
        return False
    # `LATER` stands for a position that was not read, as in a dry run.
    promotion_position = get_received_position(run.successor, failed) if position.failed == LATER else position.failed
    replica_position = get_received_position(replica, failed)
    is_behind = (
        promotion_position is not None and replica_position is not None and promotion_position.follows(replica_position)
    )
    return is_behind and not why_cannot_match(replica, run.successor)


def list_direct_followers(run: Run) -> list[InstanceKey]:
    """Return the followers that replicate directly from the new primary, sorted by endpoint."""
    return [key for key in list_followers(run) if run.recovery.get_new_source(key) == run.successor.key]


def get_promotion_wait_count(run: Run) -> int:
    """Return the wait count that the promotion has set, or 0 if it has not enabled the wait."""
    promote = run.recovery.last_step(StepKind.PROMOTE)
    assert promote is not None
    return next((wait.replica_count or 1 for wait in promote.get_operations(SetSemiSync) if wait.source), 0)


def will_acknowledge(run: Run, follower: InstanceKey) -> bool:
    """Return whether a server acknowledges the commits of the new primary once it is re-pointed."""
    return enlists(repoint_follower_step(run, follower), run.server(follower))


def enlists(repoint: Step, follower: Instance) -> bool:
    is_enabled = repoint.apply(follower).semi_sync.replica_enabled
    return bool(is_enabled) and Threads.IO in find_started_threads(repoint.operations)


def list_own_replicas(run: Run) -> list[Instance]:
    """Return the successor's own replicas that respond."""
    recovery = run.recovery
    planned_keys = {recovery.failed, *(candidate.instance for candidate in recovery.candidates)}
    replicas = run.situation().snapshot.direct_replicas(run.successor.key)
    return [replica for replica in replicas if replica.key not in planned_keys and replica.responds]


def count_acknowledgers(run: Run, at_most: int | None = None) -> int:
    """Return how many replicas will acknowledge the commits of the new primary. Each answer builds a re-point."""
    direct = (key for key in list_followers(run) if run.recovery.get_new_source(key) == run.successor.key)
    answers = chain(
        (will_acknowledge(run, key) for key in direct), (replica.is_acknowledging for replica in list_own_replicas(run))
    )
    return sum(islice(filter(None, answers), at_most))


def has_acknowledgers(run: Run, count: int = 1) -> bool:
    return count_acknowledgers(run, count) == count
