"""Advice on servers whose keys are not the pinned ones. Pure."""

from collections.abc import Iterable

from services.recovery.core.model import advised
from services.recovery.core.rules.advice.problem import Problem
from services.recovery.core.rules.decision.decision import DecisionInput
from services.shared.advice.advice import Advice, by_hand
from services.shared.advice.login import has_unpinned_keys
from services.shared.topology.instance import Instance
from services.shared.wording import quoted


def advise_new_keys(members: Iterable[Instance]) -> Advice:
    """Return one command that accepts the new keys of all members; at least one must have some."""
    first, *others = sorted({server.key for server in members if has_unpinned_keys(server)})
    if not others:
        return Advice.of(advised.delete_server_key(first), when="the server was rebuilt or got a new key")
    servers = " ".join(map(quoted, (first, *others)))
    return by_hand(f"accept their keys: `primacy server key delete {servers}`").when("these servers got new keys")


def advise_refused_probe(problem: Problem, server: Instance, inputs: DecisionInput) -> Advice:
    return advise_new_keys([*inputs.cluster.servers, server]) if has_unpinned_keys(server) else problem.manual
