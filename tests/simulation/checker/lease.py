"""Only one node changes servers: a former leader sends nothing, and what it has sent overtakes no newer leader."""

from __future__ import annotations

from services.shared.topology.key import InstanceKey
from tests.faults.claims import Violation
from tests.simulation.checker.tally import Check
from tests.simulation.checker.truth import Truth
from tests.simulation.model.server import Server


class Lease:
    """The checks of fencing tokens.

    Attributes:
        granted_token: That of the newest lease in the replicated log.
    """

    def __init__(self, truth: Truth) -> None:
        self._tally = truth.tally
        self.granted_token = 0
        self._tokens: dict[Server, int] = {}
        """The highest token with which each server has been changed."""

    def before_sending(self, key: InstanceKey, token: int) -> None:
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
