"""What the interceptors of the gRPC servers have in common."""

import asyncio
from collections.abc import Awaitable, Callable
from typing import Any

import grpc


class HandlerInterceptor(grpc.aio.ServerInterceptor):
    """Wraps the handlers of methods. The server keeps the result, so `wrap` is called once for each method."""

    async def intercept_service(
        self,
        continuation: Callable[[grpc.HandlerCallDetails], Awaitable[Any]],
        handler_call_details: grpc.HandlerCallDetails,
    ) -> Any:
        """Return the wrapped handler of a method; None = there is no such method."""
        handler = await continuation(handler_call_details)
        return None if handler is None else self.wrap(handler, str(handler_call_details.method))

    def wrap(self, handler: Any, method: str) -> Any:
        """Return the handler to use for a method (full name) instead of the given one."""
        raise NotImplementedError


def behaviour_name(handler: Any) -> str:
    """Return the attribute of a handler that answers its calls, such as `unary_stream`."""
    return f"{'stream' if handler.request_streaming else 'unary'}_{'stream' if handler.response_streaming else 'unary'}"


def at_end(act: Callable[[], None]) -> None:
    """Call a function when the running task ends."""
    task = asyncio.current_task()
    assert task is not None, "gRPC runs each call in a task"
    task.add_done_callback(lambda _: act())
