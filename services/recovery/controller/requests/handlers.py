"""The handlers of all kinds of requests."""

from collections.abc import Callable

from services.recovery.controller.node import RecoveryNode
from services.recovery.controller.recoveries import Recoveries
from services.recovery.controller.requests.attachments import AttachmentRequests
from services.recovery.controller.requests.changes import ChangeRequests
from services.recovery.controller.requests.durability import DurabilityRequests
from services.recovery.controller.requests.findings import FindingRequests
from services.recovery.controller.requests.promotions import PromotionRequests
from services.recovery.core.model.finding import Finding, GateState


class Requests:
    """One handler for each kind of request.

    Each raises `NotLeader` or `NoLeader` if this node does not lead, `ObserveOnly` if the cluster's mode is not `act`,
    `DependencyUnavailable` if the lease or the journal is not available at the moment, and `RecoveryOpen` if another
    recovery of the cluster is running. Further errors have the name of the refusal: `ClusterUnknown`, `PlanRefused`,
    `TooLateToCancel`, and so on. `GoalReached` and `NothingToChange` say that a request is not needed.
    """

    def __init__(
        self, node: RecoveryNode, recoveries: Recoveries, gates: Callable[[Finding], tuple[GateState, ...]]
    ) -> None:
        self.findings = FindingRequests(node, recoveries, gates)
        self.promotions = PromotionRequests(node, recoveries)
        self.attachments = AttachmentRequests(node, recoveries)
        self.durability = DurabilityRequests(node, recoveries)
        self.changes = ChangeRequests(node, recoveries)
