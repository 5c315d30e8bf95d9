"""An authority for one test, and certificates that are right, expired, or somebody else's."""

import shutil
from collections.abc import Mapping
from datetime import timedelta
from pathlib import Path

from primacy.consensus.v1 import registry_pb2, state_pb2

from services.ctl import certificates
from services.ctl.certificates import Certificate
from services.shared.mapping import time_to_proto
from services.shared.runtime.clock import utc_now
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.trust_source import TrustSource
from services.shared.runtime.security.roles import Grant
from services.shared.runtime.security.trust import token_digest

__all__ = ["Authority", "Certificate", "bearer_token", "trust_of", "trust_state"]


class Authority:
    """Signs certificates into a directory."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._authority = certificates.Authority.create(directory)

    def issue(
        self, name: str, role: str = "", *, valid_for: timedelta = timedelta(days=1), beside: str = ""
    ) -> Certificate:
        """Sign a certificate for a name on loopback.

        Args:
            name: The name.
            role: The role that it contains. Default: `node` for a name like `node1`, else none.
            valid_for: Negative: it ended so long ago.
            beside: Keep it in a directory of this name, beside one of the same name.
        """
        authority = self._authority
        if beside:
            shutil.copytree(self._directory, self._directory / beside)
            authority = certificates.Authority(self._directory / beside)
        role = role or ("node" if name.startswith("node") else "")
        return authority.issue(name, (name, "127.0.0.1"), valid_for, Grant.parse(role) if role else None)


def bearer_token(
    holder: str, role: str, secret: str, valid_for: timedelta = timedelta(days=1)
) -> registry_pb2.BearerToken:
    expiry = time_to_proto(utc_now() + valid_for)
    return registry_pb2.BearerToken(holder=holder, role=role, digest=token_digest(secret), expire_time=expiry)


def trust_state(roles: Mapping[str, str], *tokens: registry_pb2.BearerToken) -> state_pb2.TrustState:
    """Return the trust of a group with another PKI; `roles` has a role by name with its kind."""
    bindings = [registry_pb2.RoleBinding(principal=name, roles=[role]) for name, role in roles.items()]
    return state_pb2.TrustState(role_bindings=bindings, bearer_tokens=tokens)


def trust_of(settings: ServiceSettings, state: state_pb2.TrustState | None = None) -> TrustSource:
    """Return the trust of a process without consensus; None = no name has a role."""
    source = TrustSource(settings)
    source.update(state or state_pb2.TrustState())
    return source
