"""Reads the hooks file: a `HookConfiguration` in protobuf JSON. Errors name the field."""

from __future__ import annotations

import re
from collections.abc import Iterator
from typing import Final
from urllib.parse import urlsplit

from primacy.recovery.v1 import hook_pb2 as pb

from services.recovery.core.hooks import (
    DEFAULT_ATTEMPTS,
    DEFAULT_TIMEOUT,
    LONGEST,
    MOST_ATTEMPTS,
    PLACEHOLDERS,
    Action,
    CallService,
    Hook,
    HookPoint,
    Hooks,
    OnFailure,
    PostEvent,
    RunProgram,
)
from services.shared.runtime.mapping import duration_from_proto
from services.shared.runtime.values import parse_host_port
from services.shared.topology.snapshot_file import SnapshotFileError, read_message

_NAME: Final = re.compile(r"[A-Za-z0-9][A-Za-z0-9_.-]{0,63}")
_LOOKS_LIKE_ONE: Final = re.compile(r"\{[A-Za-z]+\}")
_ON_FAILURE: Final = {
    pb.ON_FAILURE_ABORT: OnFailure.ABORT,
    pb.ON_FAILURE_WARN: OnFailure.WARN,
    pb.ON_FAILURE_RETRY: OnFailure.RETRY,
}


class _Wrong(ValueError):
    """An invalid field: its path within the hook, and the expected value."""

    def __init__(self, path: tuple[str | int, ...], problem: str) -> None:
        super().__init__(problem)
        self.path = path


def read_hooks(text: str) -> Hooks:
    message = read_message(text, pb.HookConfiguration)
    hooks: list[Hook] = []
    for point in HookPoint:
        names: set[str] = set()
        for place, hook_message in enumerate(getattr(message, point.value)):
            try:
                hook = _hook(point, hook_message)
                if hook.name in names:
                    raise _Wrong(("name",), "is the name of another hook of this point")
            except _Wrong as wrong:
                raise SnapshotFileError((point.value, place, *wrong.path), str(wrong)) from None
            names.add(hook.name)
            hooks.append(hook)
    for hook in hooks:
        if hook.point in (HookPoint.FENCE, HookPoint.REBUILD) and (hook.background or hook.on_failure is not None):
            problem = "are called once each, and recovery waits for them: background and on_failure are not allowed"
            raise SnapshotFileError((hook.point.value,), problem)
    if len(message.rebuild) > 1:
        raise SnapshotFileError((HookPoint.REBUILD.value,), "has more than one hook")
    return Hooks(tuple(hooks), message.detection_may_veto)


def _hook(point: HookPoint, message: pb.Hook) -> Hook:
    if not _NAME.fullmatch(message.name):
        raise _Wrong(("name",), "is not a name of letters, digits, `_`, `.` and `-`, at most 64")
    default = LONGEST if point is HookPoint.REBUILD else DEFAULT_TIMEOUT
    timeout = duration_from_proto(message.timeout) if message.HasField("timeout") else default
    if not timeout > timeout * 0 or timeout > LONGEST:
        raise _Wrong(("timeout",), "is not between 0 and one day")
    on_failure = _ON_FAILURE.get(message.on_failure)
    if message.background and on_failure is OnFailure.ABORT:
        raise _Wrong(("on_failure",), "nothing waits for a hook in the background, so it cannot abort anything")
    if message.attempts and on_failure is not OnFailure.RETRY:
        raise _Wrong(("attempts",), "is allowed with ON_FAILURE_RETRY only")
    if message.attempts > MOST_ATTEMPTS:
        raise _Wrong(("attempts",), f"is more than {MOST_ATTEMPTS}")
    attempts = message.attempts or DEFAULT_ATTEMPTS
    return Hook(point, message.name, _action(message), timeout, on_failure, message.background, attempts)


def _action(message: pb.Hook) -> Action:
    match message.WhichOneof("action"):
        case "exec":
            for path, problem in _wrong_arguments(tuple(message.exec.argv)):
                raise _Wrong(("exec", *path), problem)
            return RunProgram(tuple(message.exec.argv), dict(message.exec.environment))
        case "grpc":
            try:
                return CallService(parse_host_port(message.grpc.endpoint))
            except ValueError as error:
                raise _Wrong(("grpc", "endpoint"), str(error)) from None
        case "http":
            if not _is_url(message.http.url):
                raise _Wrong(("http", "url"), "is not http:// or https:// with a host")
            return PostEvent(message.http.url, dict(message.http.headers))
        case _:
            raise _Wrong((), "has none of exec, grpc and http")


def _wrong_arguments(argv: tuple[str, ...]) -> Iterator[tuple[tuple[str | int, ...], str]]:
    if not argv or not argv[0] or _LOOKS_LIKE_ONE.fullmatch(argv[0]):
        yield ("argv",), "does not start with a program"
    for place, argument in enumerate(argv):
        within = [placeholder for placeholder in PLACEHOLDERS if placeholder in argument and placeholder != argument]
        if "\0" in argument:
            yield ("argv", place), "contains a null character"
        elif within:
            yield (
                ("argv", place),
                f"{within[0]} must be a whole argument: text from servers is never inserted into an argument",
            )
        elif _LOOKS_LIKE_ONE.fullmatch(argument) and argument not in PLACEHOLDERS:
            yield ("argv", place), "is not a placeholder; every hook has all values in its environment"


def _is_url(text: str) -> bool:
    try:
        parts = urlsplit(text)
        return parts.scheme in ("http", "https") and bool(parts.hostname) and parts.port != 0 and text.isascii()
    except ValueError:
        return False
