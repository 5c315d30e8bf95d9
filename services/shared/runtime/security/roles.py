"""What a caller may do: the roles, and the one that each method needs; pure. `trust` finds the role of a caller."""

import enum
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass
from typing import Final, Self
from urllib.parse import quote, unquote

ROLE_MISSING: Final = "ROLE_MISSING"
"""Reason of the error for a caller who does not have the role for a method."""
NOT_PUBLIC: Final = "NOT_PUBLIC"
TOKEN_REFUSED: Final = "TOKEN_REFUSED"  # noqa: S105  It is no token.
CERTIFICATE_REFUSED: Final = "CERTIFICATE_REFUSED"
TRUST_OUTDATED: Final = "TRUST_OUTDATED"
CLUSTER_NOT_ALLOWED: Final = "CLUSTER_NOT_ALLOWED"
REFUSALS: Final = frozenset(
    {ROLE_MISSING, NOT_PUBLIC, TOKEN_REFUSED, CERTIFICATE_REFUSED, TRUST_OUTDATED, CLUSTER_NOT_ALLOWED}
)
"""Reasons of errors for callers who may not make a call, and so can make any number of them."""


class Role(enum.IntEnum):
    """A role; from `VIEWER` on, each one includes the permissions of the one before it."""

    ROUTER = -2
    """Only in the certificate of a router. Its caller is a viewer, whatever roles its name has."""
    AGENT = -1
    """The agent of a database host. It reports on the servers at the names in its certificate, and reads nothing."""
    REFUSED = 0
    """The credentials of the caller are not accepted, or it is a Unix user without a role."""
    VIEWER = 1
    """Reads everything. A certificate without a role has this one."""
    OPERATOR = 2
    """Changes topologies: switchover, failover, downtimes, promotion rules, names."""
    ADMIN = 3
    """Decides about automation and about the group: policies, settings, the off switch, members."""
    NODE = 4
    """The services themselves: leases, journal, directory, Raft."""

    @property
    def word(self) -> str:
        """Its name in commands and in messages."""
        return self.name.lower()

    def includes(self, required: Role) -> bool:
        """Return whether it may call the methods of a role."""
        return self in (Role.AGENT, Role.NODE) if required is Role.AGENT else self >= required


_V, _O, _A, _N = Role.VIEWER, Role.OPERATOR, Role.ADMIN, Role.NODE

_METHODS: Final[Mapping[str, Mapping[Role, str]]] = {
    "grpc.health.v1.Health": {_V: "Check List Watch"},
    "grpc.reflection.v1.ServerReflection": {_V: "ServerReflectionInfo"},
    "grpc.reflection.v1alpha.ServerReflection": {_V: "ServerReflectionInfo"},
    "primacy.discovery.v1.DiscoveryService": {
        _V: "GetInstance ListInstances GetCluster ListClusters Resolve ListHistory Inspect "
        "GetDiscoveryStatus GetTopology WatchTopology ListNames CheckSeed",
        _O: "Discover DiscoverMany Refresh Forget AcknowledgeSetback ClearNames",
    },
    "primacy.analysis.v1.AnalysisService": {
        _V: "ListFindings WatchFindings ListChanges Explain Preflight",
    },
    "primacy.recovery.v1.RecoveryService": {
        _V: "Plan GetRecovery ListRecoveries WatchRecovery ListBlockers ListAttempts GetPolicy GetEpoch ListActions",
        _O: "StartRecovery StartFailover StartSwitchover StartRejoin CancelRecovery Acknowledge",
        _A: "StartRebuild",
    },
    "primacy.recovery.v1.ReplicaService": {_V: "GetReplicas WatchReplicas"},
    "primacy.recovery.v1.ClusterService": {
        _O: "PauseCluster ResumeCluster AdoptPrimary SplitCluster SetPartner ForgetMembers"
        " ConfirmData AcceptUpstream RemoveUpstream SetStandby UnsetStandby ForceWrites",
        _V: "GetStandbys",
    },
    "primacy.recovery.v1.PlannedWorkService": {
        _O: "Drain Undrain Roll CancelRoll RetireServer SetDrill Verify",
        _A: "AddServer",
    },
    "primacy.recovery.v1.FleetService": {_V: "ExportFleet PlanFleet", _A: "ApplyFleet"},
    "primacy.recovery.v1.HealthService": {
        _V: "GetHealth WatchHealth Advise",
        _O: "ForgetRouter",
        _A: "PreviewProxysql",
    },
    "primacy.recovery.v1.EventService": {_V: "WatchEvents"},
    "primacy.recovery.v1.DiagnosticsService": {_A: "ExportDiagnostics"},
    "primacy.recovery.v1.ExportService": {_A: "ExportErrant"},
    "primacy.recovery.v1.ReportService": {_V: "GetReport"},
    "primacy.recovery.v1.IncidentService": {_V: "GetIncident ListIncidents"},
    "primacy.recovery.v1.NotificationService": {_O: "SendTest"},
    "primacy.recovery.v1.TopologyService": {
        _O: "Relocate RelocateReplicas Repoint MoveUp MakeCoPrimary TakeSiblings Detach Reattach "
        "StartReplication StopReplication RestartReplication ResetReplica SkipTransaction ChangeDelay SetReadOnly "
        "SetGtidPositioning InjectEmpty SetSemiSync PurgeBinaryLogs KillQuery TakeSource RegroupReplicas "
        "EnableClusterGtid ConfigureServers",
    },
    "primacy.consensus.v1.GroupService": {
        _V: "GetStatus WatchLeader",
        _A: "AddMember PromoteMember RemoveMember UpdateMember TransferLeadership RaiseGroupVersion",
    },
    "primacy.consensus.v1.PrimaryService": {_V: "GetPrimary WatchPrimary ListPrimaries WatchPrimaries"},
    "primacy.consensus.v1.RegistryService": {
        _V: "ListDowntimes ListPromotionRules ListSites ListTags "
        "ListPools ListClusterNames ListPolicies ListSettings ListServerKeys ListDurabilityStates WatchRegistry "
        "ListKnownRouters ListKnownAgents",
        _O: "BeginDowntime EndDowntime SetPromotionRule DeletePromotionRule SetTag "
        "DeleteTag SetSite DeleteSite SetPool DeletePool SetClusterName DeleteClusterName DeleteServerKey "
        "DeleteKnownRouter DeleteKnownAgent",
        _A: "SetPolicy DeletePolicy DeleteDurabilityState SetSetting DeleteSetting",
    },
    "primacy.consensus.v1.AccessService": {
        _V: "ListRoleBindings ListBearerTokens ListCertificates ListJoinTokens",
        _A: "SetRoleBinding DeleteRoleBinding SetBearerToken DeleteBearerToken RevokeCertificate DeleteJoinToken",
    },
    "primacy.consensus.v1.AuditService": {_V: "ListAuditRecords"},
}
_INTERNAL_METHODS: Final[Mapping[str, Mapping[Role, str]]] = {
    "primacy.analysis.v1.VerdictService": {_V: "WatchVerdicts"},
    "primacy.recovery.v1.ExportCopyService": {_N: "KeepExport"},
    "primacy.recovery.v1.ObservationService": {_N: "GetObservations"},
    "primacy.recovery.v1.NodeReportService": {_V: "GetNodeReport", _N: "CheckRouters DropRouter"},
    "primacy.recovery.v1.ProcessService": {_N: "DescribeProcess"},
    "primacy.recovery.v1.AgentService": {Role.AGENT: "Connect HandOver Rewind"},
    "primacy.consensus.v1.LeaseService": {_N: "Acquire KeepAlive Release Check"},
    "primacy.consensus.v1.StateService": {
        _N: "PublishPrimary PinServerKey SetDurabilityState AddAuditRecords CreateJoinToken GetJoinToken "
        "RedeemJoinToken RecordCertificate WatchTrust SetKnownRouter SetKnownAgent WriteDeclarations "
        "StoreIncidents ReadIncidents"
    },
    "primacy.consensus.v1.JournalService": {
        _V: "GetRecord ListRecords WatchRecords WatchClusters",
        _O: "AcknowledgeRecoveries",
        _N: "RegisterRecovery AdoptRecovery RecordStep CloseRecovery NoteStop UpdateCluster",
    },
    "primacy.consensus.v1.RaftService": {_N: "Vote Append InstallSnapshot TimeoutNow Forward"},
}
INTERNAL_SERVICES: Final = frozenset(_INTERNAL_METHODS)
"""Services that only primacy's own processes may call. For any other caller they are unimplemented. Reflection, health,
the relay and the gateway do not offer them, and each has a proto file that no public one imports. Their methods that
only read have the role `VIEWER`, so that nodes can still call them while their trust is outdated, as it is without a
quorum."""
REQUIRED: Final[Mapping[str, Role]] = {
    f"/{service}/{method}": role
    for service, roles in {**_METHODS, **_INTERNAL_METHODS}.items()
    for role, methods in roles.items()
    for method in methods.split()
}
"""The role that each method needs, by its full name; a method that is not listed may not be called."""


def is_public(method: str) -> bool:
    """Return whether a method, given by its path, belongs to the API for operators and applications."""
    return method in REQUIRED and method.split("/")[1] not in INTERNAL_SERVICES


def role_of_callers(method: str) -> Role | None:
    """Return the role that the caller of a method must have; None = it may not be called."""
    role = REQUIRED.get(method)
    return role if role in (None, Role.AGENT) or is_public(method) else Role.NODE


_KINDS: Final = ("cert:", "unix:", "group:", "user:")
"""Kinds of names: a certificate, a Unix user of this host, a group of that user, or a person whom a trusted HTTP proxy
authenticated."""
ROLE_URI: Final = "primacy:role:"


def typed(name: str) -> str:
    """Return a name with its kind; `ann` is the name of a certificate, like `cert:ann`."""
    return name if name.startswith(_KINDS) else f"cert:{name}"


@dataclass(frozen=True, slots=True, order=True)
class Grant:
    """A role for all clusters, or, for operators only, for those whose alias matches the pattern `clusters`."""

    role: Role
    clusters: str = ""

    @classmethod
    def parse(cls, text: str) -> Self:
        """Return the grant in `operator` or `operator@shop*`, or raise `ValueError`."""
        name, limited, clusters = text.partition("@")
        if name.upper() not in Role.__members__ or name.upper() == Role.REFUSED.name:
            raise ValueError(f"{name!r} is not a role: use viewer, operator or admin")
        if limited and (Role[name.upper()] is not Role.OPERATOR or not clusters):
            raise ValueError(f"{text!r}: only operators are limited to clusters, such as operator@shop*")
        return cls(Role[name.upper()], clusters)

    @classmethod
    def of_person(cls, text: str) -> Self:
        """Return a grant like `parse`, but none of a node, an agent or a router: only their certificates have those."""
        grant = cls.parse(text)
        if grant.role in (Role.NODE, Role.AGENT, Role.ROUTER):
            raise ValueError(f"{text!r} is not a role of a person or a program: use viewer, operator or admin")
        return grant

    @property
    def uri(self) -> str:
        """The alternative name with which a certificate carries this grant, such as `primacy:role:admin`."""
        return ROLE_URI + quote(str(self), safe="@*")

    def __str__(self) -> str:
        return f"{self.role.word}@{self.clusters}" if self.clusters else self.role.word


def carried(names: Iterable[str]) -> Iterator[Grant]:
    """Yield the grants among the names of a caller, each with its kind."""
    prefix = typed(ROLE_URI)
    for name in names:
        if name.startswith(prefix):
            with suppress(ValueError):  # A role of a later version.
                yield Grant.parse(unquote(name.removeprefix(prefix)))


TOKEN_PREFIX: Final = "primacy_"  # noqa: S105  It is no secret.
"""How each token of `primacy access token create` begins."""
