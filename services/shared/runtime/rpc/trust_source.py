"""Keeps the `Trust` of a process up to date: with the state of consensus, and with the certificates of this node."""

import logging
from collections.abc import AsyncGenerator, Callable
from datetime import timedelta
from typing import Final

from primacy.consensus.v1 import state_pb2, state_pb2_grpc

from services.shared.runtime.clock import monotonic_s
from services.shared.runtime.config.reloading import Reloading
from services.shared.runtime.config.settings import ServiceSettings
from services.shared.runtime.rpc.grpc_client import follow, open_channel, resubscribe
from services.shared.runtime.security.expiry import ExpiringCredentials
from services.shared.runtime.security.trust import Trust

# Lazy: only TLS needs `cryptography`, which takes 10 MB.
lazy from services.shared.runtime.security.issuers import GroupIssuers, OwnCertificates

log = logging.getLogger(__name__)

_REREAD_S: Final = 1.0
"""Minimum interval between two checks of the files."""
_MAX_SILENCE: Final = timedelta(seconds=10)


class TrustSource:
    """The trust of a process. Unless `update` is called, it is that of a group without roles, tokens and members.

    Attributes:
        current: No change of more than some seconds ago is missing. Otherwise other callers than this node only read.
        expiring: The credentials of its callers that must be replaced soon.
        problem: Why the certificates of this node cannot be read, so that nothing may be served; empty = they can.
    """

    def __init__(self, settings: ServiceSettings, *, follows_chains: bool = False) -> None:
        """Read the certificates of this node; see `GroupIssuers` for `follows_chains`."""
        self.current = True
        self.expiring = ExpiringCredentials()
        self._node_names = settings.tls_node_names
        self._follows_chains = follows_chains
        self.problem = ""
        self._read_own: Callable[[], OwnCertificates | None] = lambda: None
        if settings.tls_enabled:
            try:
                self._read_own = _own_certificates(settings)
            except (OSError, ValueError) as error:
                self.problem = f"tls.cert_file or tls.ca_file has no usable certificate: {error}"
        self._own = self._read_own()
        self._read_again_at = monotonic_s() + _REREAD_S
        self.update(state_pb2.TrustState())

    @property
    def own_key_id(self) -> str:
        """The key of this node's certificate; empty without TLS."""
        return "" if self._own is None else self._own.key_id

    @property
    def state(self) -> state_pb2.TrustState | None:
        """The last state, which is the same object until it changes; None = it is not known."""
        return self._state

    def update(self, state: state_pb2.TrustState | None) -> None:
        """Apply another state; None = it is not known."""
        self._state, issuers = state, None
        if self._own is not None:
            issuers = GroupIssuers(state or state_pb2.TrustState(), self._own, follows_chains=self._follows_chains)
        self._trust = Trust(state, issuers, self._node_names)

    def trust(self) -> Trust:
        """Return the present value; it is the same object until something changes."""
        if monotonic_s() >= self._read_again_at:
            self._read_again_at = monotonic_s() + _REREAD_S
            if (own := self._read_own()) is not self._own:
                self._own = own
                self.update(self._state)
        return self._trust

    async def run(self) -> None:
        """Follow the state until cancelled, if it comes from another process."""


def _own_certificates(settings: ServiceSettings) -> Reloading[OwnCertificates]:

    authority_file, _, certificate_file = settings.tls_files
    return Reloading(lambda: OwnCertificates.read(authority_file, certificate_file), authority_file, certificate_file)


class TrustFollower(TrustSource):
    """The trust that the consensus service of this node sends. While that does not respond, the last one applies."""

    def __init__(self, consensus_endpoint: str, settings: ServiceSettings) -> None:
        super().__init__(settings)
        self._endpoint = consensus_endpoint
        self._settings = settings
        self.current = False
        self.update(None)

    async def run(self) -> None:
        async with open_channel(self._endpoint, self._settings) as channel:
            stub = state_pb2_grpc.StateServiceStub(channel)

            def watch() -> AsyncGenerator[state_pb2.WatchTrustResponse]:
                call = stub.WatchTrust(state_pb2.WatchTrustRequest(), wait_for_ready=True)
                return follow(call, f"consensus at {self._endpoint}", _MAX_SILENCE)

            try:
                await resubscribe(watch, self._take, self._lose)
            finally:
                self.current = False

    def _take(self, message: state_pb2.WatchTrustResponse, _first: bool) -> None:
        if message.HasField("state"):
            self.update(message.state)
        self._note(current=message.current, problem="consensus has no contact with a leader")

    def _lose(self, problem: str) -> None:
        self._note(current=False, problem=problem)

    def _note(self, *, current: bool, problem: str) -> None:
        if self.current and not current:
            log.info("trust.outdated", extra={"problem": problem})
        self.current = current
