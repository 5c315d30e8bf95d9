"""Settings of consensus: `PRIMACY_CONSENSUS_…`."""

import uuid
from datetime import timedelta
from pathlib import Path
from typing import ClassVar, Final, Literal, Self

from pydantic import BaseModel, ConfigDict, Field, field_validator, model_validator
from pydantic_settings import SettingsConfigDict

from services.consensus.backend_url import BackendUrl
from services.consensus.core.backend_rows import SHARED_GROUP_PREFIX
from services.consensus.core.raft.log import Retention
from services.consensus.core.raft.model import (
    DEFAULT_PREFERENCE,
    NO_MEMBERS,
    Configuration,
    CoreSettings,
    RaftMember,
    configuration_of,
)
from services.shared.group_version import MAX_GROUP_VERSION, MIN_GROUP_VERSION
from services.shared.runtime.config.configuration import Internal
from services.shared.runtime.config.nodes import NodeAddress, Service
from services.shared.runtime.config.settings import (
    Duration,
    HostPort,
    OptionalHostPort,
    ServiceSettings,
    Size,
    derived,
    listener,
    local_endpoint,
    metrics_listener,
)

_GROUPS: Final = uuid.UUID("6f2c1d0e-7a57-4c1c-9f0b-0d4f0c6a5b11")
_MAX_MEMBER_ID: Final = 2**63 - 1
_MAX_MEMBERS: Final = 7
_WAN: Final = {"heartbeat": "200ms", "election_min": "1200ms", "election_max": "2400ms"}
_SHARED: Final = {"heartbeat": "250ms", "election_min": "3s", "election_max": "4500ms"}
"""With a shared backend, `election_min` is the duration of the lease."""


class MemberSettings(BaseModel):
    """One member of the group, as all nodes list it."""

    model_config = ConfigDict(frozen=True, extra="forbid")

    member_id: int = Field(ge=1, le=_MAX_MEMBER_ID)
    """Unique id, never reused."""
    name: str = Field(min_length=1, max_length=255)
    """Name of the node; equals the name in its certificate."""
    raft_endpoint: HostPort
    """`host:port` for other members."""
    api_endpoint: HostPort
    """`host:port` of its API."""
    recovery_endpoint: str = ""
    """`host:port` of the recovery service on the same node; empty = unknown."""
    site: str = ""
    """Data centre."""
    preference: int = Field(default=DEFAULT_PREFERENCE, ge=0, le=100)
    """Preference as leader: a ready member with a higher value takes over leadership; 0 = never leads, only votes.
    Used at the first start only; later, change it with `primacy node update`."""

    @model_validator(mode="before")
    @classmethod
    def _address_fills_in(cls, values: object) -> object:
        """Accept the `address` of a node in place of its three endpoints."""
        if not isinstance(values, dict) or "address" not in values:
            return values
        endpoints = NodeAddress.parse(str(values["address"])).member_endpoints
        return endpoints | {name: value for name, value in values.items() if name != "address"}

    def described(self) -> RaftMember:
        """Return this member for the configuration of a new group."""
        return RaftMember(**self.model_dump())


class ConsensusSettings(ServiceSettings):
    """Settings of consensus. The defaults suit three members within one region."""

    model_config = SettingsConfigDict(env_prefix="PRIMACY_CONSENSUS_", frozen=True, extra="forbid")

    acknowledged_file: Path | None = None
    """File that records what this member has acknowledged, so that an old copy of its database is recognised. Best
    in a directory that is not backed up and restored together with the database; unset = next to the database, or
    with MySQL in the working directory."""
    allow_volatile_store: bool = False
    """Accept a file system that is not durable (tmpfs, NFS): for tests and demos only."""
    group_name: str = "primacy"
    """Name of the group; distinguishes groups on the same network."""
    members: tuple[MemberSettings, ...] = ()
    """Only for a group that is created with all its members at once: tables with `member_id`, `name`, `address` and
    optionally `site` and `preference`, identical on every node. Used at the first start only; later the group itself
    manages its membership. Empty: this node creates a group of one, unless it has a `member_id`."""
    member_id: int = Field(default=0, ge=0, le=_MAX_MEMBER_ID)
    """Makes this node wait to be added to an existing group under this id, which was never used before. `primacy init`
    and `primacy join` write it."""
    profile: Literal["lan", "wan"] = "lan"
    """`lan`: heartbeat 60 ms, election after 300 to 600 ms. `wan`, for round trips of more than 30 ms between nodes:
    heartbeat 200 ms, election after 1.2 to 2.4 s. Use the same on all nodes."""
    shared_backend: str = Field(default="", repr=False)
    """Experimental: the group agrees through this database in place of Raft, and `profile` has no effect.
    `mysql://USER:PASSWORD@HOST:PORT,.../SCHEMA`, with `?ssl_ca=FILE` to require TLS and verify the servers. `primacy
    init` writes it; an existing group cannot change between Raft and a shared backend. Empty: Raft."""

    # Not settings: derived from the address of the node, or constants for which tests pass other values.
    metrics_listen: Internal[OptionalHostPort] = metrics_listener(Service.CONSENSUS)
    listen: Internal[HostPort] = listener(Service.CONSENSUS)
    """Address of the API."""
    raft_listen: Internal[HostPort] = derived(lambda values: values["address"].bound(values["bind"]).raft_endpoint)
    """Address for the other members."""
    raft_endpoint: Internal[str] = derived(lambda values: values["address"].raft_endpoint)
    """Address of this member for the other members, unless `members` has it."""
    api_endpoint: Internal[str] = derived(lambda values: values["address"].endpoint(Service.CONSENSUS))
    """Address of its API, likewise."""
    discovery_endpoint: Internal[str] = local_endpoint(Service.DISCOVERY)
    """Discovery service of this node. It confirms that a server or cluster exists before a downtime, policy or other
    item is stored for it. Empty: every name is accepted."""
    heartbeat: Internal[Duration] = timedelta(milliseconds=60)
    """Interval of the leader's heartbeats; at most a quarter of `election_min`."""
    election_min: Internal[Duration] = timedelta(milliseconds=300)
    """Shortest time without a leader before a member campaigns; at least ten round trips between members."""
    election_max: Internal[Duration] = timedelta(milliseconds=600)
    """Longest time without a leader before a member campaigns; 1.5 to 3 times `election_min`."""
    store_stall: Internal[Duration] = timedelta(seconds=2)
    """After a longer write the member steps down and reports that it is unhealthy."""
    store_ballast: Internal[Size] = 16 << 20
    """Disk space reserved next to a SQLite store, so that it can be cleaned up when the disk is full."""
    store_room: Internal[Size] = 64 << 20
    """Free space that is needed before a SQLite store is used again after the disk was full."""
    snapshot_entries: Internal[int] = Field(default=10_000, ge=1)
    """Number of entries since the last compaction after which the log is compacted again."""
    trailing_entries: Internal[int] = Field(default=5_000, ge=0)
    """Number of entries kept for members that lag slightly."""
    max_log: Internal[Size] = 256 << 20
    """Maximum size of the log that is kept for lagging members with contact in the last ten minutes."""
    session_ttl: Internal[Duration] = timedelta(seconds=3)
    """The leader ends a lease whose session had no contact for this long."""
    readiness_grace: Internal[Duration] = timedelta(seconds=3)
    """The member counts as not ready to lead when this node's recovery service was silent for this long. A member
    whose configuration has no `recovery_endpoint` is always ready."""
    transfer_drain: Internal[Duration] = timedelta(seconds=5)
    """Longest wait of a leadership transfer for running recovery steps."""
    preference_stable: Internal[Duration] = timedelta(seconds=30)
    """How long a member with a higher preference must be ready and caught up before it takes over leadership."""
    version_stable: Internal[Duration] = timedelta(minutes=10)
    """How long all voters must support a newer group version before the leader activates it automatically; until
    then, a release can be rolled back."""
    max_group_version: Internal[int] = Field(default=MAX_GROUP_VERSION, ge=MIN_GROUP_VERSION)
    """Newest group version that this member claims to support. Only for tests of upgrades."""
    trace_file: Internal[Path | None] = None
    """Append the inputs and outputs of the core to this file, for the offline check of the invariants. Only for
    tests: the file keeps growing."""

    # Constants.
    clock_drift: ClassVar[float] = 0.01
    """Largest difference between the clock rates of members, as a fraction."""
    lease_margin: ClassVar[timedelta] = timedelta(milliseconds=10)
    """Safety margin by which the leader lease is shortened; at least `tick`."""
    tick: ClassVar[timedelta] = timedelta(milliseconds=10)
    """Interval at which timers are checked."""
    max_inflight: ClassVar[int] = 64
    """Maximum number of unacknowledged messages with entries per peer."""
    max_batch: ClassVar[int] = 1024
    """Maximum size of the entries in one message."""
    max_uncommitted: ClassVar[int] = 16 << 20
    """Maximum size of uncommitted commands before the leader refuses more."""
    store_slow: ClassVar[timedelta] = timedelta(milliseconds=250)
    """A longer write to the store causes a warning."""
    store_fatal: ClassVar[timedelta] = timedelta(seconds=60)
    """The process exits (code 75) when the database was unreachable for this long."""
    snapshot_bandwidth: ClassVar[int] = 32 << 20
    """Maximum bandwidth for snapshots, bytes per second."""
    commit_timeout: ClassVar[timedelta] = timedelta(seconds=5)
    """Longest wait for the commit of a command; after that its outcome is unknown."""
    auto_promote: ClassVar[bool] = True
    """As leader, promote added learners to voters as soon as they have caught up, if that was requested."""

    @model_validator(mode="before")
    @classmethod
    def _profile_fills_in(cls, values: dict[str, object]) -> dict[str, object]:
        if values.get("shared_backend"):
            return {**_SHARED, **values}
        return {**_WAN, **values} if values.get("profile") == "wan" else values

    @field_validator("shared_backend")
    @classmethod
    def _check_backend(cls, text: str) -> str:
        if text:
            BackendUrl.parse(text)
        return text

    @model_validator(mode="after")
    def _members_agree(self) -> Self:
        if len(self.members) > _MAX_MEMBERS:
            raise ValueError(f"members: at most {_MAX_MEMBERS}")
        for what in ("member_id", "name", "raft_endpoint", "api_endpoint"):
            values = [getattr(member, what) for member in self.members]
            if len(set(values)) != len(values):
                raise ValueError(f"members: {what} is used twice")
        if self.members and not self.join and all(member.name != self.node for member in self.members):
            raise ValueError(
                f"members: none is named {self.node!r}, the value of `node`; "
                "to add this member to an existing group, set member_id in place of members"
            )
        return self

    @model_validator(mode="after")
    def _check_join(self) -> Self:
        if self.join and self.members:
            raise ValueError("members: only for a new group; must be empty with `member_id`")
        return self

    @model_validator(mode="after")
    def _durations_agree(self) -> Self:
        if self.election_max * 2 < self.election_min * 3:
            raise ValueError("election_max must be at least one and a half times election_min")
        self.core()
        return self

    @property
    def join(self) -> bool:
        """Whether this member waits to be added to an existing group."""
        return bool(self.member_id)

    @property
    def group(self) -> tuple[MemberSettings, ...]:
        """Members of a new group, by id; empty for a member that joins a group."""
        if self.join:
            return ()
        return tuple(sorted(self.members or (self._single_member(1),), key=lambda member: member.member_id))

    @property
    def member(self) -> MemberSettings:
        """This member at its first start."""
        if self.join:
            return self._single_member(self.member_id)
        return next(member for member in self.group if member.name == self.node)

    def _single_member(self, member_id: int) -> MemberSettings:
        return MemberSettings(
            member_id=member_id,
            name=self.node,
            raft_endpoint=self.raft_endpoint,
            api_endpoint=self.api_endpoint,
            recovery_endpoint=self.address.endpoint(Service.RECOVERY),
            site=self.site,
        )

    @property
    def group_id(self) -> str:
        """Identity of a new group, derived from its name and first members; empty for a member that joins a group."""
        if self.join:
            return ""
        listed = ",".join(f"{member.member_id}={member.name}" for member in self.group)
        prefix = SHARED_GROUP_PREFIX if self.shared_backend else ""
        return prefix + str(uuid.uuid5(_GROUPS, f"{self.group_name}:{listed}"))

    def configuration(self) -> Configuration:
        """Return the first configuration of a new group; without members for a member that joins a group."""
        if self.join:
            return NO_MEMBERS
        return configuration_of(member.described() for member in self.group)

    def core(self) -> CoreSettings:
        """Return the settings of the Raft core; raise `ValueError` for an invalid combination of durations."""
        return CoreSettings(
            member_id=self.member.member_id,
            heartbeat=nanoseconds(self.heartbeat),
            election_min=nanoseconds(self.election_min),
            election_max=nanoseconds(self.election_max),
            clock_drift_ppm=round(self.clock_drift * 1_000_000),
            lease_margin=nanoseconds(self.lease_margin),
            store_stall=nanoseconds(self.store_stall),
            max_inflight=self.max_inflight,
            max_batch=self.max_batch,
            max_uncommitted=self.max_uncommitted,
        )

    def retention(self) -> Retention:
        """Return the limits of the log's length."""
        return Retention(self.snapshot_entries, trailing_entries=self.trailing_entries, max_log=self.max_log)


def nanoseconds(span: timedelta) -> int:
    """Convert a duration to whole nanoseconds."""
    return round(span / timedelta(microseconds=1)) * 1_000
