"""A `PrimaryService` for responses that a real group sends only in a race, or never."""

import threading
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from typing import Any, Self

import grpc
from primacy.consensus.v1 import primary_pb2, primary_pb2_grpc
from primacy.recovery.v1 import replica_pb2, replica_pb2_grpc


class ScriptedPrimaryService(primary_pb2_grpc.PrimaryServiceServicer):
    """Sends the newest scripted response on each stream. Serves while it is entered.

    Attributes:
        stream_count: Streams that were opened.
        is_failing: Streams fail, each with another message.
        replicas: The endpoints that `WatchReplicas` repeats; None = it is silent.
        replica_reports: How often it has sent them.
    """

    def __init__(self, *, repeats: bool = False) -> None:
        """Create it; unless it `repeats` its response as a real node does, a stream is silent between changes."""
        self._repeats = repeats
        self.stream_count = 0
        self.is_failing = False
        self.replicas: list[str] | None = None
        self.replica_reports = 0
        self._changed = threading.Condition()
        self._response: primary_pb2.WatchPrimaryResponse | None = None
        self._threads = ThreadPoolExecutor(32)
        self._server = grpc.server(self._threads)
        primary_pb2_grpc.add_PrimaryServiceServicer_to_server(self, self._server)
        replica_pb2_grpc.add_ReplicaServiceServicer_to_server(self, self._server)
        self.endpoint = f"127.0.0.1:{self._server.add_insecure_port('127.0.0.1:0')}"

    def __enter__(self) -> Self:
        self._server.start()
        return self

    def __exit__(self, *exception: object) -> None:
        self._server.stop(None).wait()
        self._threads.shutdown()

    def publish(
        self,
        endpoint: str,
        *,
        epoch: int,
        revision: int,
        cluster_id: str = "c1",
        notify: bool = True,
        publish_time: int = 0,
        former: str = "",
        writes_closed: bool = False,
        expiring: str = "",
    ) -> None:
        """Replace the primary; without `notify`, only new streams get it."""
        host, _, port = endpoint.rpartition(":")
        primary = primary_pb2.Primary(cluster_id=cluster_id, endpoint=endpoint, host=host, port=int(port), epoch=epoch)
        primary.publish_time.seconds, primary.writes_closed = publish_time, writes_closed
        if former:
            primary.former.add(endpoint=former)
        with self._changed:
            self._response = primary_pb2.WatchPrimaryResponse(primary=primary, revision=revision, changed=notify)
            if expiring:
                self._response.expiring_credential.name = expiring
            self._changed.notify_all()

    def has_renewed(self, count: int) -> Callable[[], bool]:
        """Return a condition that is true once so many further streams have been opened."""
        wanted = self.stream_count + count
        return lambda: self.stream_count >= wanted

    def report_late_drain(self) -> None:
        """Add a drain whose deadline has passed to the primary; call it before a stream is opened."""
        assert self._response is not None
        self._response.primary.drain.log_index = self._response.revision

    def WatchPrimary(self, request: Any, context: Any) -> Iterator[primary_pb2.WatchPrimaryResponse]:
        self.stream_count += 1
        sent = None
        while context.is_active():
            if self.is_failing:
                context.abort(grpc.StatusCode.UNAVAILABLE, f"no leader for stream {self.stream_count}")
            with self._changed:
                if self._repeats and sent is self._response:
                    self._changed.wait(0.3)
                    sent = None
                    continue
                response = self._response
                if response is None or response is sent or (sent is not None and not response.changed):
                    self._changed.wait(0.05)
                    continue
            sent = response
            yield response

    def WatchReplicas(self, request: Any, context: Any) -> Iterator[replica_pb2.WatchReplicasResponse]:
        while context.is_active():
            if (endpoints := self.replicas) is not None:
                replicas = [{"endpoint": endpoint} for endpoint in endpoints]
                yield replica_pb2.WatchReplicasResponse(route={"replicas": replicas, "read_from_primary": True})
                self.replica_reports += 1
            with self._changed:
                self._changed.wait(0.1)

    def GetPrimary(self, request: Any, context: Any) -> Any:
        raise NotImplementedError

    ListPrimaries = WatchPrimaries = GetReplicas = GetPrimary
