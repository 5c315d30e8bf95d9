"""Advises the next installation step for a healthy cluster whose installation is incomplete. Pure.

The step is not a condition, so it changes no verdict and raises no alert. An operator's explicit choice suppresses it:
a policy with a mode other than `act`, a pause, or planned work.
"""

from collections.abc import Iterator
from dataclasses import dataclass

from primacy.recovery.v1 import health_pb2 as pb

from services.recovery.core.model import advised
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.servers.option_files import advise_rolling_restart
from services.recovery.core.procedures.durability.startup_options import get_writable_option_file
from services.shared.advice.advice import NO_ADVICE, Advice, by_hand
from services.shared.registry.items import Scope
from services.shared.registry.policy import Mode, Policy


@dataclass(frozen=True, slots=True)
class Installation:
    """The parts of the installation besides the cluster's servers.

    Attributes:
        voter_count: The number of voting nodes, or None if it is unknown or a shared backend replaces the majority.
        is_routed: True if a router, a virtual IP, a key-value store or a hook follows each promotion.
    """

    voter_count: int | None
    is_routed: bool


def advise_next_step(health: pb.ClusterHealth, situation: Situation, installation: Installation) -> Advice:
    """Return the next step, with the policy that hides it as the alternative. `situation` describes the primary."""
    cluster, policy = situation.cluster, situation.policy
    is_managed = cluster.record is not None and len(situation.servers) > 1 and situation.primary.group is None
    is_barred = policy.other_group or policy.is_shared_backend
    is_trial = policy.mode is not Mode.ACT and policy.scope_of("mode") is None and not is_barred
    if is_trial and policy.next_steps and is_managed and health.verdict == pb.VERDICT_HEALTHY:
        return _advise_acting(policy)
    is_wanted = policy.next_steps and policy.mode is Mode.ACT
    is_excused = any(condition.accepted for condition in health.conditions) or health.HasField("closure")
    has_work = cluster.drained or health.planned_work.roll.remaining or health.HasField("pause")
    if not (is_wanted and is_managed) or is_excused or has_work or health.verdict != pb.VERDICT_HEALTHY:
        return NO_ADVICE
    name = situation.snapshot.scope_argument(cluster.cluster_id)
    if (step := next(_list_missing_steps(health, situation, installation, name), None)) is None:
        return NO_ADVICE
    hide = advised.set_policy(Scope(cluster.cluster_id), name, next_steps=False)
    return step | Advice.of(hide, when="the cluster is meant to stay as it is")


def _advise_acting(policy: Policy) -> Advice:
    """Advise on a node that was started only to look, as `primacy up` is by default."""
    protection = ", and let each commit wait for a replica, so that a failover loses nothing"
    return by_hand(
        f"let primacy replace a dead primary{protection if policy.has_default_durability else ''}: "
        "give it an account with the privileges in docs/reference/accounts.md, "
        "and start the node with recovery.policy = act (`primacy up --policy act`)"
    )


def _list_missing_steps(
    health: pb.ClusterHealth, situation: Situation, installation: Installation, cluster_name: str
) -> Iterator[Advice]:
    """Yield the missing steps, the most important first."""
    cluster, servers = situation.cluster, situation.servers
    if situation.primary.traits.takes_agent_option_file and situation.policy.has_default_durability:
        for server in servers:
            if str(server.key) not in health.agents:
                yield by_hand(
                    f"install an agent for {server.key}, so that primacy can write its option file and rejoin it "
                    f"after a crash: `primacy access invite --agent {server.key.host}`"
                )
    if any(file.needs_restart(server) for server in servers if (file := get_writable_option_file(cluster, server))):
        yield advise_rolling_restart(cluster_name)
    if installation.voter_count is not None and installation.voter_count < 3:
        yield by_hand(
            "add primacy nodes until there are three, so that failovers still work if one node is lost: "
            "`primacy access invite`"
        )
    if not installation.is_routed:
        yield by_hand(
            "route applications to the primary, with HAProxy on their host: `primacy access invite --router NAME`"
        )
