"""One server of a cluster: its stored record together with its last probe result. Pure."""

from dataclasses import dataclass

from services.recovery.core.model.cluster.classify import ABSENT, NEW_PROCESS, State
from services.recovery.core.model.cluster.drift import drift_of
from services.recovery.core.model.servers.record import MemberRecord
from services.shared.mysql.extra_transactions import Comparison, Unknown, compare
from services.shared.topology.drift import handling_of
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.role import Role


@dataclass(frozen=True, slots=True)
class Member:
    """A server that is recorded as part of a cluster, with its last probe result.

    Attributes:
        key: The address at which discovery finds the member, else its recorded address.
        instance: The last probe result, however old; None if discovery does not find the server in this cluster.
        reading: `instance`, if the server responds and was read after its last change; otherwise None.
        other_server: A server with another UUID that responds at its address.

    For example, a member that is down has an `instance` from before its failure, but no `reading`.
    """

    record: MemberRecord
    key: InstanceKey
    state: State
    instance: Instance | None
    reading: Instance | None
    other_server: Instance | None

    @property
    def role(self) -> Role:
        return self.record.role

    @property
    def has_restarted(self) -> bool:
        return self.state in NEW_PROCESS

    @property
    def is_absent(self) -> bool:
        return self.state in ABSENT

    @property
    def is_comparable(self) -> bool:
        """Whether the member's GTIDs reliably identify its transactions; not so if it has reused GTIDs."""
        return handling_of(drift_of(self.record, self.reading)).is_comparable

    @property
    def takes_writes(self) -> bool:
        """Whether the server at the member's address takes writes, even if that server has another UUID."""
        server = self.reading or self.other_server
        return server is not None and server.takes_writes

    @property
    def is_read_only(self) -> bool:
        return self.reading is not None and self.reading.read_only is True

    @property
    def leads(self) -> bool:
        return self.reading is not None and self.reading.leads

    @property
    def sources(self) -> tuple[InstanceKey, ...]:
        return self.reading.sources if self.reading is not None else ()

    @property
    def replicates(self) -> bool:
        return self.reading is not None and bool(self.reading.sources) and self.reading.replicating

    def compare_with(self, other: Member) -> Comparison:
        """Return the transactions that this member has and `other` lacks, by their last readings."""
        if self.instance is None or other.instance is None:
            return Unknown(f"{self.key if self.instance is None else other.key} is absent")
        return compare(self.instance, other.instance)
