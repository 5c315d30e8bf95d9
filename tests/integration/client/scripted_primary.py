"""A `PrimaryService` for responses that a real group sends only in a race, or never."""

from __future__ import annotations

import threading
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Self

import grpc
from primacy.consensus.v1 import primary_pb2, primary_pb2_grpc


class ScriptedPrimaryService(primary_pb2_grpc.PrimaryServiceServicer):
    """Sends the newest scripted response once on each stream, and is silent otherwise. Serves while it is entered.

    Attributes:
        stream_count: Streams that were opened.
        is_failing: New streams fail, each with another message.
    """

    def __init__(self) -> None:
        self.stream_count = 0
        self.is_failing = False
        self._changed = threading.Condition()
        self._response: primary_pb2.WatchPrimaryResponse | None = None
        self._threads = ThreadPoolExecutor(8)
        self._server = grpc.server(self._threads)
        primary_pb2_grpc.add_PrimaryServiceServicer_to_server(self, self._server)
        self.endpoint = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"

    def __enter__(self) -> Self:
        self._server.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._server.stop(None).wait()
        self._threads.shutdown()

    def publish(self, endpoint: str, *, epoch: int, revision: int, cluster_id: str = "c1", notify: bool = True) -> None:
        """Replace the primary; without `notify`, only new streams get it."""
        host, _, port = endpoint.rpartition(":")
        primary = primary_pb2.Primary(cluster_id=cluster_id, endpoint=endpoint, host=host, port=int(port), epoch=epoch)
        with self._changed:
            self._response = primary_pb2.WatchPrimaryResponse(primary=primary, revision=revision, changed=notify)
            self._changed.notify_all()

    def report_late_drain(self) -> None:
        """Add a drain whose deadline has passed to the primary; call it before a stream is opened."""
        assert self._response is not None
        self._response.primary.drain.log_index = self._response.revision

    def WatchPrimary(self, request: Any, context: Any) -> Iterator[primary_pb2.WatchPrimaryResponse]:
        self.stream_count += 1
        if self.is_failing:
            context.abort(grpc.StatusCode.UNAVAILABLE, f"no leader for stream {self.stream_count}")
        sent = None
        while context.is_active():
            with self._changed:
                response = self._response
                if response is None or response is sent or (sent is not None and not response.changed):
                    self._changed.wait(0.05)
                    continue
            sent = response
            yield response

    def GetPrimary(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    ListPrimaries = WatchPrimaries = GetPrimary
