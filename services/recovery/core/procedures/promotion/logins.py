"""The logins of a switchover: servers connect to the target before any write is blocked. Pure.

One real login tests accounts, plugins, host patterns, certificates and firewalls. No list of checks covers them all.

| server | what it does |
|---|---|
| the old primary | a trial: starts and stops the IO thread of its new channel |
| a replica whose acknowledgements the old primary does not need | a move: replicates from the target from then on |
| another replica on which strict durability would depend | a visit: connects and returns, while commits wait |

A replica that has moved needs no further login while applications wait. It leaves the old primary only when the target
has every transaction that the replica has received. So a failover loses nothing because of the move.
"""

from collections.abc import Iterator
from copy import replace

from services.recovery.core.model.operations import ReleaseCommits
from services.recovery.core.model.servers.replicate_from import why_not_replicate_from
from services.recovery.core.model.step import Step, StepKind, StepState, make_step
from services.recovery.core.model.steps.configure import get_semi_sync_wait
from services.recovery.core.model.steps.log_in import is_move, is_visit, move_step, trial_login_step, visit_step
from services.recovery.core.procedures.durability.semi_sync import plan_semi_sync_before_writes
from services.recovery.core.procedures.promotion.followers import list_direct_followers, will_acknowledge
from services.recovery.core.procedures.run import Abort, Procedure, Run, Together, execute
from services.shared.group.preemption import PREEMPTED_BY
from services.shared.topology.instance import Instance


def try_logins(run: Run) -> Procedure[None]:
    """Let the future replicas of the target log in there, or raise `Abort`."""
    recorded_steps = {step.instance: step for step in run.recovery.steps if step.kind is StepKind.LOG_IN}
    # Repeat a former leader's steps instead of planning again. It saw the servers before any change, so only its steps
    # have the right undo.
    unfinished_steps = (step for step in recorded_steps.values() if step.state is not StepState.DONE)
    steps = (
        [replace(step, error="", outcome="") for step in unfinished_steps]
        if recorded_steps
        else list(_plan_logins(run))
    )
    results = yield Together(steps)
    for step, result in zip(steps, results, strict=True):
        if result.state not in (StepState.DONE, StepState.SKIPPED):
            remedy = ", or use `--no-start`" if step.instance == run.recovery.failed else ""
            remedy = ", or put it in downtime" if is_move(step, run.successor.key) else remedy
            problem = f"{step.instance} could not replicate from {run.successor.key}: {result.error}"
            effect = (
                "commits have waited for a moment" if is_visit(step, run.recovery.failed) else "nothing was blocked"
            )
            raise Abort(f"{effect}: {problem}; correct this{remedy}")
    yield from release_commits_after_visit(run)
    # A skipped login is no error, unless commits on the target will wait and no acknowledging replica has logged in.
    logins = [
        run.recovery.last_step(StepKind.LOG_IN, key) for key in list_direct_followers(run) if will_acknowledge(run, key)
    ]
    if (
        _get_target_wait_count(run)
        and any(logins)
        and not any(login and login.state is StepState.DONE for login in logins)
    ):
        skipped_login = next(filter(None, logins))
        raise Abort(
            f"nothing was blocked: commits would wait for {skipped_login.instance}, and {skipped_login.outcome}"
        )


def release_commits_after_visit(run: Run) -> Procedure[None]:
    """Complete the commits that waited during a visit.

    The visiting replica has received them from the target, so it never acknowledges them to the old primary.
    """
    primary, visits = run.old_primary, [step for step in run.recovery.steps if is_visit(step, run.recovery.failed)]
    if visits and primary.writable and not run.recovery.cancelled_by.startswith(PREEMPTED_BY):
        yield from execute(
            make_step(primary, StepKind.CONFIGURE, [ReleaseCommits()], purpose="release waiting commits")
        )


def has_moved(run: Run, login: Step) -> bool:
    """Return whether a login has left its replica below the new primary."""
    return login.state is StepState.DONE and is_move(login, run.successor.key)


def _get_target_wait_count(run: Run) -> int:
    """Return how many replicas the first commit on the target waits for, without a timeout."""
    return sum(wait.replica_count or 1 for wait in plan_semi_sync_before_writes(run.situation(), run.successor))


def _plan_logins(run: Run) -> Iterator[Step]:
    """Yield the trial, the moves and the visits; the module's docstring explains them.

    A replica visits only if the trial and the moves test fewer logins than the first commit on the target needs.
    """
    primary, target = run.old_primary, run.successor
    followers = [run.server(key) for key in list_direct_followers(run)]
    siblings = [replica for replica in followers if replica.key != primary.key and _can_change_source(replica, primary)]
    tried_servers = [follower for follower in followers if follower.key == primary.key]
    if tried_servers and run.recovery.last_step(StepKind.DEMOTE) is not None:  # A co-primary is logged in already.
        yield trial_login_step(primary, target.key)

    spare_count = _count_spare_acknowledgers(run)
    # Replicas that will acknowledge on the target come first, because only a limited number may leave.
    for replica in sorted(siblings, key=lambda replica: not will_acknowledge(run, replica.key)):
        is_needed = replica.is_acknowledging and spare_count is not None and spare_count <= 0
        misses_changes = why_not_replicate_from(replica, target, run.policy) or target.has_filters is not False
        if not (is_needed or misses_changes or replica.downtime):
            if spare_count and replica.is_acknowledging:
                spare_count -= 1
            tried_servers.append(replica)
            yield move_step(replica, primary.key, target.key, acknowledges=will_acknowledge(run, replica.key))

    lacking_count = _get_target_wait_count(run) - sum(will_acknowledge(run, server.key) for server in tried_servers)
    untried_replicas = [
        replica for replica in siblings if replica not in tried_servers and will_acknowledge(run, replica.key)
    ]
    for replica in untried_replicas[: max(lacking_count, 0)]:
        yield visit_step(replica, primary.key, target.key)


def _can_change_source(replica: Instance, primary: Instance) -> bool:
    """Return whether a replica can change its source at any moment. On MariaDB, that deletes the relay log."""
    channel = replica.channel_from(primary.key)
    if channel is None or channel.runs_until or not (channel.gtid_positioning and channel.replicating):
        return False
    return not (replica.traits.discards_relay_log and replica.configured_delay)


def _count_spare_acknowledgers(run: Run) -> int | None:
    """Return how many acknowledging replicas the old primary can do without, or None if it does not wait for any."""
    wait = get_semi_sync_wait(run.old_primary)
    acknowledger_count = sum(replica.is_acknowledging for replica in run.situation().direct_replicas)
    return None if wait is None else acknowledger_count - wait.wait_for_replica_count
