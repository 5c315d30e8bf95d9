"""Reads the table `hooks` of the node's file, which has the fields of a `HookConfiguration`. Errors name the field."""

import difflib
import json
import re
from collections.abc import Iterator
from typing import Final
from urllib.parse import urlsplit

from primacy.recovery.v1 import hook_pb2 as pb

from services.recovery.core.model.hooks import (
    DEFAULT_ATTEMPTS,
    DEFAULT_TIMEOUT,
    MAX_ATTEMPTS,
    MAX_TIMEOUT,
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
from services.shared.mapping import duration_from_proto
from services.shared.offline.snapshot_file import SnapshotFileError, read_message
from services.shared.runtime.config.values import parse_duration, parse_host_port
from services.shared.wording import without_url_secrets

_MAY_VETO: Final = "detection_may_veto"
_KEYS: Final = (*(point.value for point in HookPoint), _MAY_VETO)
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
        super().__init__(without_url_secrets(problem))
        self.path = path


def read_hooks(table: object) -> Hooks:
    """Return the hooks in a table, or raise `SnapshotFileError`."""
    if not isinstance(table, dict):
        raise SnapshotFileError((), "is not a table such as [[hooks.pre_failover]]")
    for key in sorted(table.keys() - _KEYS):
        nearest = difflib.get_close_matches(key, _KEYS, n=1, cutoff=0)[0]
        raise SnapshotFileError((key,), f"unknown point; did you mean {nearest}?")
    if not isinstance(may_veto := table.get(_MAY_VETO, False), bool):
        raise SnapshotFileError((_MAY_VETO,), "is not true or false")
    hooks: list[Hook] = []
    for point in HookPoint:
        if not isinstance(written := table.get(point.value, []), list):
            raise SnapshotFileError((point.value,), f"needs double brackets: [[hooks.{point.value}]]")
        for place, fields in enumerate(written):
            try:
                hook = _hook(point, _message(fields))
                if any(other.subject == hook.subject for other in hooks):
                    raise _Wrong(("name",), "is the name of another hook of this point")
            except _Wrong as wrong:
                raise SnapshotFileError((point.value, place, *wrong.path), str(wrong)) from None
            hooks.append(hook)
    for hook in hooks:
        if hook.point in (HookPoint.FENCE, HookPoint.REBUILD) and (hook.background or hook.on_failure is not None):
            problem = "are called once each, and recovery waits for them: background and on_failure are not allowed"
            raise SnapshotFileError((hook.point.value,), problem)
    if sum(hook.point is HookPoint.REBUILD for hook in hooks) > 1:
        raise SnapshotFileError((HookPoint.REBUILD.value,), "has more than one hook")
    return Hooks(tuple(hooks), may_veto)


def _message(fields: object) -> pb.Hook:
    """Parse a hook, whose `timeout` and `on_failure` are written as in the rest of the file: `500ms`, `abort`."""
    if not isinstance(fields, dict):
        raise _Wrong((), "is not a table")
    respelled = dict(fields)
    if "on_failure" in fields:
        if fields["on_failure"] not in ("abort", "warn", "retry"):
            raise _Wrong(("on_failure",), "is not abort, warn or retry")
        respelled["on_failure"] = f"ON_FAILURE_{fields['on_failure'].upper()}"
    if "timeout" in fields:
        try:
            respelled["timeout"] = f"{parse_duration(fields['timeout']).total_seconds():f}s"
        except ValueError as error:
            raise _Wrong(("timeout",), str(error)) from None
    try:
        return read_message(json.dumps(respelled, default=str), pb.Hook)
    except SnapshotFileError as error:
        raise _Wrong((), str(error)) from None


def _hook(point: HookPoint, message: pb.Hook) -> Hook:
    if not _NAME.fullmatch(message.name):
        raise _Wrong(("name",), "is not a name of letters, digits, `_`, `.` and `-`, at most 64")
    default = MAX_TIMEOUT if point is HookPoint.REBUILD else DEFAULT_TIMEOUT
    timeout = duration_from_proto(message.timeout) if message.HasField("timeout") else default
    if not timeout > timeout * 0 or timeout > MAX_TIMEOUT:
        raise _Wrong(("timeout",), "is not between 0 and one day")
    on_failure = _ON_FAILURE.get(message.on_failure)
    if message.background and on_failure is OnFailure.ABORT:
        raise _Wrong(("on_failure",), "nothing waits for a hook in the background, so it cannot abort anything")
    if message.attempts and on_failure is not OnFailure.RETRY:
        raise _Wrong(("attempts",), 'is allowed only with on_failure = "retry"')
    if message.attempts > MAX_ATTEMPTS:
        raise _Wrong(("attempts",), f"is more than {MAX_ATTEMPTS}")
    attempts = message.attempts or DEFAULT_ATTEMPTS
    check = _check(point, message) if message.check else None
    return Hook(point, message.name, _action(message), timeout, on_failure, message.background, attempts, check)


def _check(point: HookPoint, message: pb.Hook) -> RunProgram:
    if point is not HookPoint.REBUILD:
        raise _Wrong(("check",), "is allowed only for the rebuild hook")
    for (_, *place), problem in _wrong_arguments(tuple(message.check)):
        raise _Wrong(("check", *place), problem)
    return RunProgram(tuple(message.check), dict(message.exec.environment))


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
        within = [
            placeholder for placeholder in sorted(PLACEHOLDERS) if placeholder in argument and placeholder != argument
        ]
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
