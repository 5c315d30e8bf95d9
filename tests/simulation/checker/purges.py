"""No purge of primacy strands a member, unless its record gives that member up because a disk is filling."""

from typing import Final

from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import StepState
from services.shared.topology.key import InstanceKey
from tests.faults.claims import Violation
from tests.simulation.checker.truth import Truth
from tests.simulation.cluster import Cluster
from tests.simulation.model.data import Data, Transaction
from tests.simulation.model.server import Server
from tests.simulation.model.statements import purged_count

_AMPLE_PERCENT: Final = 35
"""The small disks of the model take less than a minute to fill, so a member is given up earlier than on a real one."""


class Purges:
    """Judges each purge by the transactions that the members really have.

    Attributes:
        count: The number of judged purges.
        given_up: The members that a purge has stranded.
    """

    def __init__(self, truth: Truth) -> None:
        self._truth = truth
        self.count = 0
        self.given_up: set[Server] = set()
        self._copies: dict[Server, tuple[Data, set[Transaction]]] = {}

    def before_copy(self, server: Server, donor: Data) -> None:
        """Until its data is replaced, a server counts with the transactions that its donor has now."""
        self._copies[server] = server.data, set(donor.history)

    def before_purge(self, cluster: Cluster, server: Server, oldest_kept: str, recovery: Recovery) -> None:
        data, truth = server.data, self._truth
        if oldest_kept not in (file.name for file in data.files):
            return
        self.count += 1
        doomed = data.history[data.files[0].start : data.files[purged_count(server, oldest_kept)].start]
        for member in cluster.members:
            # primacy cannot know what a member has lost since it was last read.
            if member is server or member.has_lost_data or member.is_gone:
                continue
            replaced, copied = self._copies.get(member, (None, set()))
            has = copied if replaced is member.data else set(member.data.history)
            is_stranded = not has.issuperset(set(data.purged).intersection(cluster.rightful.data.history))
            if is_stranded or has.issuperset(doomed):
                continue
            agent = truth.agents.get(server)
            if not _is_given_up(member.key, recovery):
                truth.tally.violate(Violation.STRANDED_BY_PURGE, f"{server} purges transactions that {member} lacks")
            elif agent is None or agent.free_percent > _AMPLE_PERCENT or member is cluster.published:
                truth.tally.violate(Violation.STRANDED_BY_PURGE, f"{server} gives up {member} without need")
            self.given_up.add(member)


def _is_given_up(member: InstanceKey, recovery: Recovery) -> bool:
    """Return whether the history says so: in the record of the purge, or in its step within another recovery."""
    if recovery.change is not None:
        return member in recovery.change.given_up
    return any(f"{member} is given up" in step.purpose for step in recovery.steps if step.state is StepState.RUNNING)
