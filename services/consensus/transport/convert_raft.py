"""Converts between messages of the Raft core and proto messages between members. Pure."""

from collections.abc import Callable
from typing import Any, Final

from primacy.consensus.v1 import raft_pb2 as pb

from services.consensus.core.raft.messages import (
    AppendAck,
    AppendReject,
    AppendRequest,
    Heartbeat,
    HeartbeatAck,
    Message,
    PreVoteRequest,
    PreVoteResponse,
    Removed,
    TimeoutNow,
    VoteRefusal,
    VoteRequest,
    VoteResponse,
)
from services.consensus.core.raft.model import Entry, EntryKind
from services.shared.mapping import enum_mapping, mapping

type StreamMessage = Heartbeat | HeartbeatAck | AppendRequest | AppendAck | AppendReject | Removed
"""Messages that are sent on a stream; votes and `TimeoutNow` are unary calls."""

_kind_to_proto, _kind_from_proto = enum_mapping(EntryKind, pb.LogEntry.Kind.DESCRIPTOR)
_REFUSALS: Final = {
    VoteRefusal.NONE: pb.VoteResponse.REFUSAL_UNSPECIFIED,
    VoteRefusal.LEADER_ALIVE: pb.VoteResponse.REFUSAL_LEADER_ALIVE,
    VoteRefusal.STALE_TERM: pb.VoteResponse.REFUSAL_STALE_TERM,
    VoteRefusal.STALE_LOG: pb.VoteResponse.REFUSAL_STALE_LOG,
    VoteRefusal.ALREADY_VOTED: pb.VoteResponse.REFUSAL_ALREADY_VOTED,
    VoteRefusal.STORE: pb.VoteResponse.REFUSAL_STORE,
    VoteRefusal.QUARANTINED: pb.VoteResponse.REFUSAL_QUARANTINED,
}
_REFUSALS_IN: Final = {value: refusal for refusal, value in _REFUSALS.items()}


class MalformedFrame(Exception):
    """A frame that no working member sends: the stream is closed (W5)."""


def _entries_to_proto(message: AppendRequest) -> pb.Entries:
    return pb.Entries(
        term=message.term,
        prev_index=message.prev_index,
        prev_term=message.prev_term,
        entries=[
            pb.LogEntry(term=entry.term, kind=_kind_to_proto(entry.kind), stamp_ms=entry.stamp_ms, data=entry.data)
            for entry in message.entries
        ],
        commit_index=message.commit,
        sent_at_ns=message.sent_at,
        promise_ns=message.promise_ns,
    )


def _entries_from_proto(message: pb.Entries, *, sender: int) -> AppendRequest:
    entries = tuple(
        _entry_from_proto(entry, index) for index, entry in enumerate(message.entries, message.prev_index + 1)
    )
    return AppendRequest(
        sender,
        message.term,
        message.prev_index,
        message.prev_term,
        entries,
        message.commit_index,
        message.sent_at_ns,
        message.promise_ns,
    )


def _entry_from_proto(entry: pb.LogEntry, index: int) -> Entry:
    kind = _kind_from_proto(entry.kind)
    if kind is None:
        raise MalformedFrame(f"entry {index} is of unknown kind {entry.kind}")
    return Entry(index, entry.term, kind, entry.stamp_ms, entry.data)


_NAMES: Final = {"sender": "", "commit": "commit_index", "sent_at": "sent_at_ns", "clock": "clock_ns"}
"""Names of fields in the protos, where they differ. The stream identifies the sender."""
_FRAMES: Final[dict[str, tuple[type[StreamMessage], Callable[..., Any], Callable[..., StreamMessage]]]] = {
    "heartbeat": (Heartbeat, *mapping(Heartbeat, pb.Heartbeat, names=_NAMES)),
    "heartbeat_ack": (HeartbeatAck, *mapping(HeartbeatAck, pb.HeartbeatAck, names=_NAMES)),
    "entries": (AppendRequest, _entries_to_proto, _entries_from_proto),
    "entries_ack": (AppendAck, *mapping(AppendAck, pb.EntriesAck, names=_NAMES)),
    "entries_reject": (AppendReject, *mapping(AppendReject, pb.EntriesReject, names=_NAMES)),
    "removed": (Removed, *mapping(Removed, pb.Removed, names=_NAMES)),
}
"""The class of the message in each kind of frame, and its conversion to the proto and back."""
_TO_FRAME: Final = {kind: (name, to_proto) for name, (kind, to_proto, _) in _FRAMES.items()}


def frame_of(message: StreamMessage) -> pb.AppendRequest:
    name, to_proto = _TO_FRAME[type(message)]
    return pb.AppendRequest(**{name: to_proto(message)})


def message_of(frame: pb.AppendRequest, sender: int) -> Message:
    name = frame.WhichOneof("frame")
    if name not in _FRAMES:
        raise MalformedFrame(f"a frame with {name} is not expected here")
    return _FRAMES[name][2](getattr(frame, name), sender=sender)


# Unary calls.


def vote_request_to_proto(message: PreVoteRequest | VoteRequest, hello: pb.Hello) -> pb.VoteRequest:
    return pb.VoteRequest(
        hello=hello,
        pre_vote=isinstance(message, PreVoteRequest),
        term=message.term,
        last_index=message.last_index,
        last_term=message.last_term,
        transfer_term=message.transfer_term if isinstance(message, VoteRequest) else 0,
    )


def vote_request_from_proto(request: pb.VoteRequest) -> PreVoteRequest | VoteRequest:
    sender, term = request.hello.member_id, request.term
    if request.pre_vote:
        return PreVoteRequest(sender, term, request.last_index, request.last_term)
    return VoteRequest(sender, term, request.last_index, request.last_term, request.transfer_term)


def vote_response_to_proto(message: PreVoteResponse | VoteResponse) -> pb.VoteResponse:
    return pb.VoteResponse(
        term=message.term,
        request_term=message.request_term,
        refusal=_REFUSALS[message.refusal],
        member_id=message.sender,
    )


def vote_response_from_proto(response: pb.VoteResponse, *, pre_vote: bool) -> PreVoteResponse | VoteResponse:
    """Return the response to a vote request; an unknown reason counts as a refusal."""
    kind = PreVoteResponse if pre_vote else VoteResponse
    refusal = _REFUSALS_IN.get(response.refusal, VoteRefusal.STORE)
    return kind(response.member_id, response.term, response.request_term, refusal)


def timeout_now_to_proto(message: TimeoutNow, hello: pb.Hello) -> pb.TimeoutNowRequest:
    return pb.TimeoutNowRequest(hello=hello, term=message.term)


def timeout_now_from_proto(request: pb.TimeoutNowRequest) -> TimeoutNow:
    return TimeoutNow(request.hello.member_id, request.term)
