"""What a caller may do: a role for each method, and the roles that certificates and a file give to callers; pure."""

from __future__ import annotations

import enum
import hashlib
import hmac
import json
import re
from collections.abc import Iterable, Iterator, Mapping
from contextlib import suppress
from dataclasses import dataclass, field
from datetime import UTC, datetime
from fnmatch import fnmatchcase
from typing import Any, Final, Self
from urllib.parse import quote, unquote

from services.shared.runtime.errors import DomainError

ROLE_MISSING: Final = "ROLE_MISSING"
"""Reason of the error for a caller who does not have the role for a method."""
TOKEN_REFUSED: Final = "TOKEN_REFUSED"  # noqa: S105  It is no token.
CLUSTER_NOT_ALLOWED: Final = "CLUSTER_NOT_ALLOWED"
REFUSALS: Final = frozenset({ROLE_MISSING, TOKEN_REFUSED, CLUSTER_NOT_ALLOWED})
"""Reasons of errors for callers who may not make a call, and so can make any number of them."""


class Role(enum.IntEnum):
    """A role; from `VIEWER` on, each one includes the permissions of the one before it."""

    AGENT = -1
    """The agent of a database host. It reports on the servers at the names in its certificate, and reads nothing."""
    REVOKED = 0
    """May call nothing, even if the name also has another role."""
    VIEWER = 1
    """Reads everything. A caller without a role has this one."""
    OPERATOR = 2
    """Changes topologies: switchover, failover, downtimes, promotion rules, names."""
    ADMIN = 3
    """Decides about automation and about the group: policies, settings, the off switch, members."""
    NODE = 4
    """The services themselves: leases, journal, directory, Raft."""

    @property
    def word(self) -> str:
        """Its name in the roles file and in messages."""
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
        "GetDiscoveryStatus GetTopology WatchTopology ListNames",
        _O: "Discover DiscoverMany Refresh Forget ForgetCluster AcknowledgeRewind ClearNames",
    },
    "primacy.analysis.v1.AnalysisService": {
        _V: "ListFindings WatchFindings ListChanges Explain Preflight",
    },
    "primacy.recovery.v1.RecoveryService": {
        _V: "Plan GetRecovery ListRecoveries WatchRecovery ListBlockers ListAttempts GetPolicy GetEpoch",
        _O: "StartRecovery StartFailover StartSwitchover StartRejoin CancelRecovery Acknowledge",
        _A: "StartRebuild",
    },
    "primacy.recovery.v1.HealthService": {_V: "GetHealth WatchHealth"},
    "primacy.recovery.v1.ExportService": {_A: "ExportErrant"},
    "primacy.recovery.v1.NotificationService": {_O: "SendTest"},
    "primacy.recovery.v1.TopologyService": {
        _O: "Relocate RelocateReplicas Repoint MoveUp MakeCoPrimary TakeSiblings Detach Reattach "
        "StartReplication StopReplication RestartReplication ResetReplica SkipTransaction ChangeDelay SetReadOnly "
        "EnableGtid DisableGtid InjectEmpty SetSemiSync PurgeBinaryLogs KillQuery TakeSource RegroupReplicas",
    },
    "primacy.consensus.v1.GroupService": {
        _V: "GetStatus WatchLeader",
        _A: "AddMember PromoteMember RemoveMember UpdateMember ReplaceMember CancelReplacement TransferLeadership "
        "RaiseGroupVersion RejoinMember",
    },
    "primacy.consensus.v1.PrimaryService": {_V: "GetPrimary WatchPrimary ListPrimaries WatchPrimaries"},
    "primacy.consensus.v1.RegistryService": {
        _V: "ListDowntimes ListMaintenances ListPromotionRules ListSites ListTags "
        "ListPools ListClusterNames ListPolicies ListSettings ListServerKeys ListDurabilityStates WatchRegistry",
        _O: "BeginDowntime EndDowntime BeginMaintenance EndMaintenance SetPromotionRule DeletePromotionRule SetTag "
        "DeleteTag SetSite DeleteSite SetPool DeletePool SetClusterName DeleteClusterName DeleteServerKey",
        _A: "SetPolicy DeletePolicy DeleteDurabilityState SetSetting DeleteSetting",
    },
    "primacy.consensus.v1.AuditService": {_V: "ListAuditRecords"},
}
_INTERNAL_METHODS: Final[Mapping[str, Mapping[Role, str]]] = {
    "primacy.analysis.v1.VerdictService": {_V: "WatchVerdicts"},
    "primacy.recovery.v1.NodeReportService": {_V: "GetNodeReport"},
    "primacy.recovery.v1.AgentService": {Role.AGENT: "Connect"},
    "primacy.consensus.v1.LeaseService": {_N: "Acquire KeepAlive Release Check"},
    "primacy.consensus.v1.StateService": {
        _N: "PublishPrimary PinServerKey SetDurabilityState AddAuditRecords CreateJoinToken RedeemJoinToken"
    },
    "primacy.consensus.v1.JournalService": {
        _V: "GetRecord ListRecords WatchRecords",
        _O: "AcknowledgeRecoveries",
        _N: "RegisterRecovery AdoptRecovery RecordStep CloseRecovery NoteStop",
    },
    "primacy.consensus.v1.RaftService": {_N: "Vote Append InstallSnapshot TimeoutNow Forward"},
}
INTERNAL_SERVICES: Final = frozenset(_INTERNAL_METHODS)
"""Services that only primacy's own processes call. Each has a proto file that no public one imports."""
REQUIRED: Final[Mapping[str, Role]] = {
    f"/{service}/{method}": role
    for service, roles in {**_METHODS, **_INTERNAL_METHODS}.items()
    for role, methods in roles.items()
    for method in methods.split()
}
"""The role that each method needs, by its full name; a method that is not listed may not be called."""


_KINDS: Final = ("cert:", "unix:", "group:", "token:", "user:")
"""Kinds of names: a certificate, a Unix user of this host, a group of that user, a bearer token, or a person whom a
trusted HTTP proxy authenticated."""
_ROLE_URI: Final = "primacy:role:"
_TOKENS: Final = "tokens"
_SHA256: Final = re.compile("[0-9a-f]{64}")
_OF_TOKEN: Final = {"sha256", "expires"}


def typed(name: str) -> str:
    """Return a name in a roles file with its kind; `ann` is the name of a certificate, like `cert:ann`."""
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
        if name.upper() not in Role.__members__:
            raise ValueError(f"{name!r} is not a role: {', '.join(role.word for role in Role)}")
        if limited and (Role[name.upper()] is not Role.OPERATOR or not clusters):
            raise ValueError(f"{text!r}: only operators are limited to clusters, such as operator@shop*")
        return cls(Role[name.upper()], clusters)

    @property
    def uri(self) -> str:
        """The alternative name with which a certificate carries this grant, such as `primacy:role:admin`."""
        return _ROLE_URI + quote(str(self), safe="@*")

    def __str__(self) -> str:
        return f"{self.role.word}@{self.clusters}" if self.clusters else self.role.word


def _carried(names: Iterable[str]) -> Iterator[Grant]:
    """Yield the grants among the names of a certificate."""
    prefix = typed(_ROLE_URI)
    for name in names:
        if name.startswith(prefix):
            with suppress(ValueError):  # A role of a later version.
                yield Grant.parse(unquote(name.removeprefix(prefix)))


TOKEN_PREFIX: Final = "primacy_"  # noqa: S105  # It is no secret.
"""How each token of `primacy token create` begins."""


@dataclass
class TokenRefused(DomainError):
    """The bearer token is unknown or has expired."""

    def __str__(self) -> str:
        return "the bearer token is not known, was revoked or has expired: `primacy token create` makes a new one"


@dataclass(frozen=True, slots=True)
class Token:
    """The stored part of a bearer token: its hash in hexadecimal digits, and when it ends (None = never)."""

    sha256: str
    expires: datetime | None = None

    @classmethod
    def of(cls, secret: str, expires: datetime | None = None) -> Self:
        """Return the stored part of a secret. Secrets are random, so no salt is needed."""
        return cls(hashlib.sha256(secret.encode()).hexdigest(), expires)

    @classmethod
    def parse(cls, value: Any) -> Self:
        """Return the token in a roles file; raise `ValueError` without a hash, or if the expiry has no time zone."""
        if not isinstance(value, dict) or not _SHA256.fullmatch(str(value.get("sha256"))) or value.keys() - _OF_TOKEN:
            raise ValueError('a token is {"sha256": 64 digits, "expires": "2030-01-31T00:00:00Z"}')
        expires = datetime.fromisoformat(str(value["expires"])) if "expires" in value else None
        if expires is not None and expires.tzinfo is None:
            raise ValueError(f"{value['expires']} has no time zone")
        return cls(value["sha256"], expires)

    def as_json(self) -> dict[str, str]:
        """Return the token in the form of the roles file."""
        end = {} if self.expires is None else {"expires": self.expires.astimezone(UTC).isoformat(timespec="seconds")}
        return {"sha256": self.sha256, **end}


@dataclass(frozen=True, slots=True)
class Roles:
    """Roles of callers: for each grant, patterns on their names; and bearer tokens, by name."""

    grants: Mapping[Grant, tuple[str, ...]] = field(default_factory=dict)
    tokens: Mapping[str, Token] = field(default_factory=dict)

    @classmethod
    def parse(cls, text: str) -> Self:
        """Return the roles in a JSON object: `{"node": ["node1"], "admin": ["ann"], "operator@shop*": ["unix:bob"]}`.

        Raises:
            ValueError: The text has another form; the message describes the problem.
        """
        content = json.loads(text)
        if not isinstance(content, dict):
            raise ValueError("is not a JSON object with lists of names by role")
        tokens = content.pop(_TOKENS, {})
        if not isinstance(tokens, dict):
            raise ValueError(f"{_TOKENS}: is not an object with tokens by name")
        for name, names in content.items():
            if not isinstance(names, list) or not all(isinstance(name, str) for name in names):
                raise ValueError(f"{name}: is not a list of names")
        return cls(
            {Grant.parse(name): tuple(names) for name, names in content.items()},
            {name: Token.parse(token) for name, token in tokens.items()},
        )

    def as_text(self) -> str:
        """Return the content of a roles file."""
        content: dict[str, Any] = {str(grant): list(names) for grant, names in sorted(self.grants.items()) if names}
        if self.tokens:
            content[_TOKENS] = {name: token.as_json() for name, token in self.tokens.items()}
        return json.dumps(content, indent=2) + "\n"

    def granting(self, name: str, grant: Grant | None) -> Roles:
        """Return these roles, with exactly one grant for a name; None and `viewer` need no entry."""
        held = {
            granted: tuple(one for one in names if typed(one) != typed(name)) for granted, names in self.grants.items()
        }
        if grant is not None and grant.role is not Role.VIEWER:
            held[grant] = tuple(sorted((*held.get(grant, ()), name)))
        return Roles(held, self.tokens)

    def role_of(self, names: Iterable[str]) -> Role:
        """Return the highest role that a caller with these names, each with its kind, has for all clusters."""
        known = tuple(names)
        held = {grant.role for grant in self._held(known) if not grant.clusters}
        if Role.REVOKED in held:
            return Role.REVOKED
        # The certificate of an agent has the names of its host, which the file may list for a node there.
        return Role.AGENT if Grant(Role.AGENT) in _carried(known) else max(held, default=Role.VIEWER)

    def clusters_of(self, names: Iterable[str]) -> tuple[str, ...]:
        """Return patterns on the aliases of clusters that a caller with these names may change."""
        return tuple(grant.clusters for grant in self._held(names) if grant.clusters)

    def _held(self, names: Iterable[str]) -> list[Grant]:
        known = tuple(names)
        listed = (
            grant
            for grant, patterns in self.grants.items()
            if any(fnmatchcase(name, typed(pattern)) for pattern in patterns for name in known)
        )
        return [*listed, *_carried(known)]

    def holder_of(self, secret: str, now: datetime) -> str:
        """Return the name of a bearer token, `token:ci`; raise `TokenRefused` if it is unknown or has expired."""
        offered = Token.of(secret).sha256
        for name, token in self.tokens.items():
            if hmac.compare_digest(token.sha256, offered) and (token.expires is None or now < token.expires):
                return f"token:{name}"
        raise TokenRefused
