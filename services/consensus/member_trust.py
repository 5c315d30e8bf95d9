"""The trust of this member: derived from its applied state, for its two listeners and the other services of its node.

A member that was down may have missed a revocation. So the API accepts only this node until the member has applied all
that a leader had committed. The port for members cannot wait for that, because the entries arrive through it.
"""

import asyncio
import contextlib
from collections.abc import AsyncIterator
from typing import Final, NoReturn

from google.protobuf.message import DecodeError
from primacy.consensus.v1 import registry_pb2, state_pb2

from services.consensus.app import ConsensusApp
from services.consensus.core.state.trust import trust_state
from services.consensus.member_loop import MemberLoop
from services.consensus.member_view import ChangeSignal
from services.consensus.settings import ConsensusSettings
from services.shared.runtime.config.values import JOINED_FILE
from services.shared.runtime.errors import DomainError
from services.shared.runtime.rpc.trust_source import TrustSource

# Lazy: only TLS needs `cryptography`, which takes 10 MB.
lazy from services.shared.runtime.security.certificates import NodeKeys, signer_record

_CURRENT_NS: Final = 10_000_000_000
"""How long the state counts as current without contact with a leader: longer than elections between regions take."""
_PROGRESS_S: Final = 1.0
_KEEP_ALIVE_S: Final = 3.0
"""Interval of the messages that only keep a stream alive; its readers allow for 10 s."""
_PAUSE_S: Final = 0.05
"""Between two updates, and so the longest delay of a change. A busy log wakes this task no more often."""


class MemberTrust:
    """Keeps the trust of a member up to date.

    Attributes:
        of_api: For the listener of the API.
        of_peers: For the listener of the other members.
    """

    def __init__(self, settings: ConsensusSettings, loop: MemberLoop) -> None:
        """Read the files of this node; raise `OSError` or `ValueError`."""
        self.of_api, self.of_peers = TrustSource(settings), TrustSource(settings, follows_chains=True)
        self._settings = settings
        self._loop = loop
        self._joined = _read_joined(settings)
        self._derived_from: object = None
        self._state = state_pb2.TrustState()
        self._confirmed_at: int | None = None
        self._changed = ChangeSignal()
        self.of_api.update(None)
        self.of_api.current = False
        self.refresh()

    @property
    def member_ids(self) -> frozenset[int]:
        """The members with an accepted signer: from the entry that adds one until its removal is applied."""
        return frozenset((*self._loop.view.configuration.ids, *self._loop.machine.mark.configuration.ids))

    def own_signer(self, member_id: int) -> registry_pb2.NodeSigner | None:
        """Return the record of this node's signer, None = it has none; raise `OSError` or `ValueError`."""
        if self._settings.tls_cert_file is None:
            return None

        keys = NodeKeys.of(self._settings.tls_cert_file)
        if keys is None:
            return None
        return signer_record(keys.signer_certificate.read_bytes(), self._settings.node, member_id)

    async def follow_log(self) -> NoReturn:
        """Apply the changes of the state until cancelled."""
        while True:
            count = self._loop.applied.count
            self.refresh()
            await asyncio.sleep(_PAUSE_S)
            await self._loop.applied.wait_beyond(count, _PROGRESS_S)

    async def follow_leader(self, app: ConsensusApp) -> NoReturn:
        """Keep track of whether the state is current, until cancelled."""
        while True:
            count, now = self._loop.view.changed.count, self._loop.read_clock()
            if self._confirmed_at is not None and now - self._confirmed_at < _CURRENT_NS:
                if self._loop.watch.health.usable and not self._loop.view.quarantine:
                    self._confirmed_at = max(self._confirmed_at, now - app.staleness_ns())
                await asyncio.sleep(_PROGRESS_S)
                continue
            self._set_current(current=False)
            if app.leader() is None:
                await self._loop.view.changed.wait_beyond(count, _PROGRESS_S)
                continue
            with contextlib.suppress(DomainError, TimeoutError):
                await app.read_barrier()
                self._confirmed_at, self._derived_from = now, None
                self.refresh()
                self._set_current(current=True)
            await asyncio.sleep(_PAUSE_S)

    async def watch(self) -> AsyncIterator[state_pb2.WatchTrustResponse]:
        """Yield the messages of `WatchTrust`; the first one has all that is applied."""
        self.refresh()
        sent = None
        while True:
            count, state = self._changed.count, None if self._confirmed_at is None else self._state
            yield state_pb2.WatchTrustResponse(state=None if state is sent else state, current=self.of_api.current)
            sent = state
            await self._changed.wait_beyond(count, _KEEP_ALIVE_S)

    def _set_current(self, *, current: bool) -> None:
        if current != self.of_api.current:
            self.of_api.current = current
            self._changed.fire()

    def refresh(self) -> None:
        """Apply the changes of the state now."""
        registry, index = self._loop.machine.registry, self._loop.machine.mark.applied_index
        is_behind = index < self._joined.revision
        source = (registry, registry.trust_revision, self.member_ids, is_behind)
        if source == self._derived_from:
            return
        self._derived_from = source
        self._state = self._joined if is_behind else trust_state(registry, self.member_ids, index)
        self.of_peers.update(self._state)
        if self._confirmed_at is not None:
            self.of_api.update(self._state)
            self._changed.fire()


def _read_joined(settings: ConsensusSettings) -> state_pb2.TrustState:
    file = settings.data_dir / JOINED_FILE
    try:
        return state_pb2.TrustState.FromString(file.read_bytes() if settings.tls_enabled and file.exists() else b"")
    except DecodeError:
        raise ValueError(f"{file} is damaged") from None
