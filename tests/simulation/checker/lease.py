"""Only one node changes servers: a former leader sends nothing, and what it has sent overtakes no newer leader."""

from typing import Final

from services.shared.topology.key import InstanceKey
from tests.faults.claims import Violation
from tests.simulation.checker.tally import Check
from tests.simulation.checker.truth import Truth
from tests.simulation.model.server import Server

_LEASE_S: Final = 1.5
"""Longer than the shortest election timeout of each profile, after which another node may lead."""


class Lease:
    """The checks of fencing tokens.

    Attributes:
        granted_token: That of the newest lease in the replicated log.
    """

    def __init__(self, truth: Truth) -> None:
        self._truth, self._tally = truth, truth.tally
        self.granted_token = 0
        self._tokens: dict[Server, int] = {}
        """The highest token with which each server has been changed."""

    def before_sending(self, host: str, key: InstanceKey, token: int) -> None:
        truth, node = self._truth, next(node for node in self._truth.nodes if node.host == host)
        if truth.orders.may_be_forced and not truth.has_quorum(node):
            return
        if (alone_s := truth.watch.update(("no quorum", node), not truth.has_quorum(node))) > _LEASE_S:
            evidence = f"{node} sends a statement to {key.host}, although it has had no quorum for {alone_s:.1f} s"
            self._tally.violate(Violation.STALE_LEADER, evidence)
        if token < self.granted_token:
            evidence = (
                f"a statement is sent to {key.host} with the token {token}, after the grant of {self.granted_token}"
            )
            self._tally.violate(Violation.STALE_LEADER, evidence)

    def on_arrival(self, token: int) -> None:
        """Count a statement that was sent with a valid lease, and arrives after the grant of the next one."""
        if 0 < token < self.granted_token:
            self._tally.count(Check.STATEMENT_OF_A_PAUSED_LEADER)

    def before_operation(self, server: Server, token: int) -> None:
        newest = self._tokens[server] = max(token, self._tokens.get(server, 0))
        if 0 < token < newest:
            evidence = f"{server} executes a statement with the token {token} after one with {newest}"
            self._tally.violate(Violation.STALE_LEADER, evidence)
