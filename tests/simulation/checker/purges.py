"""No purge of primacy strands a member, unless its record gives that member up because a disk is filling."""

from __future__ import annotations

from typing import Final

from services.recovery.core.model.recovery import Recovery
from tests.faults.claims import Violation
from tests.simulation.checker.truth import Truth
from tests.simulation.cluster import Cluster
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

    def before_purge(self, cluster: Cluster, server: Server, oldest_kept: str, recovery: Recovery) -> None:
        data, truth = server.data, self._truth
        if oldest_kept not in (file.name for file in data.files):
            return
        self.count += 1
        doomed = data.history[data.files[0].start : data.files[purged_count(server, oldest_kept)].start]
        named = recovery.change.given_up if recovery.change else ()
        for member in cluster.members:
            # primacy cannot know what a member has lost since it was last read.
            if member is server or member.has_lost_data or member.is_gone:
                continue
            has = set(member.data.history)
            is_stranded = not has.issuperset(set(data.purged).intersection(cluster.rightful.data.history))
            if is_stranded or has.issuperset(doomed):
                continue
            agent = truth.agents.get(server)
            if member.key not in named:
                truth.tally.violate(Violation.STRANDED_BY_PURGE, f"{server} purges transactions that {member} lacks")
            elif agent is None or agent.free_percent > _AMPLE_PERCENT or member is cluster.published:
                truth.tally.violate(Violation.STRANDED_BY_PURGE, f"{server} gives up {member} without need")
            self.given_up.add(member)
