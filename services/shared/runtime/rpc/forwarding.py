"""Forwards calls to the leader that a servicer refuses because this node does not lead.

Such a refusal means that nothing was changed, so the leader can process the same call instead. A call is forwarded
once. A client that finds the leader itself sets the metadata `primacy-forward: never`.
"""

from collections.abc import Awaitable, Callable
from typing import Any, Final

lazy from google.rpc import status_pb2
lazy from grpc_status import rpc_status

from services.shared.runtime.rpc.interceptors import HandlerInterceptor
lazy from services.shared.runtime.errors import NotLeader

NEVER: Final = ("primacy-forward", "never")
"""Metadata of a call that must be refused with `NOT_LEADER` instead of being forwarded."""

type Carry = Callable[[str, bytes, float, NotLeader], Awaitable[bytes]]
"""Forwards a call: takes the full name of the method, the request, the longest wait in seconds, and the original
refusal.\n\nRaises `Forwarded` if the leader refuses, too."""


class Forwarded(Exception):
    """The leader refused a forwarded call with this status."""

    def __init__(self, status: status_pb2.Status) -> None:
        super().__init__(status.message)
        self.status = status


class ForwardInterceptor(HandlerInterceptor):
    """Adds forwarding to unary methods, which then return the bytes that the leader answered."""

    def __init__(self, carry: Carry, within_s: float, services: frozenset[str] | None = None) -> None:
        """Create the interceptor.

        Args:
            carry: Forwards a call to the leader.
            within_s: Longest wait for a call without a deadline.
            services: Full names of the services whose calls may be forwarded; None = all.
        """
        self._carry = carry
        self._within_s = within_s
        self._services = services

    def wrap(self, handler: Any, method: str) -> Any:
        service = method.rpartition("/")[0].lstrip("/")
        if handler.unary_unary is None or (self._services is not None and service not in self._services):
            return handler
        return handler._replace(unary_unary=self._carrying(handler.unary_unary, method))

    def _carrying(self, behaviour: Callable[..., Awaitable[Any]], method: str) -> Callable[..., Awaitable[Any]]:
        async def call(request: Any, context: Any) -> Any:
            try:
                return await behaviour(request, context)
            except NotLeader as refused:
                if NEVER in tuple(context.invocation_metadata() or ()):
                    raise
                return await self._ask_leader(method, request.SerializeToString(), context, refused)

        return call

    async def _ask_leader(self, method: str, request: bytes, context: Any, refused: NotLeader) -> bytes:
        remaining_s = context.time_remaining()
        within_s = self._within_s if remaining_s is None else min(remaining_s, self._within_s)
        try:
            return await self._carry(method, request, within_s, refused)
        except Forwarded as error:
            await context.abort_with_status(rpc_status.to_status(error.status))
            raise AssertionError("abort does not return") from None
