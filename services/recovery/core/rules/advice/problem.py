"""What analysis has reported about a server, as the input of advice. Pure."""

from dataclasses import dataclass

from services.recovery.core.model.cluster.errant import ErrantContent
from services.recovery.core.rules.decision.decision import DecisionInput
from services.shared.advice.advice import (
    NO_ADVICE,
    Advice,
)
from services.shared.topology.channel import (
    ReplicationChannel,
)
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey


@dataclass(frozen=True, slots=True)
class Problem:
    """A finding of analysis, or the cause of a condition.

    Attributes:
        channel: The name of the affected channel, if any.
        manual: The manual work that analysis advises.
        errant: The content of the server's errant transactions, or None if they have not been read.
    """

    kind: FindingKind
    server: InstanceKey
    channel: str = ""
    manual: Advice = NO_ADVICE
    errant: ErrantContent | None = None


def find_reported_channel(problem: Problem, server: Instance) -> ReplicationChannel | None:
    return next((channel for channel in (*server.channels, *server.upstreams) if channel.name == problem.channel), None)


def is_primary(server: Instance, inputs: DecisionInput) -> bool:
    return inputs.cluster.primary is not None and inputs.cluster.primary.key == server.key
