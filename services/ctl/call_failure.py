"""Words a failed call as an error for the user."""

import os
from collections.abc import Mapping
from typing import Final

import grpc

from services.ctl.failure import CtlError, Exit
from services.shared.runtime.config.values import config_path, is_loopback
from services.shared.runtime.rpc.status import RemoteError

_CODES: Final[Mapping[grpc.StatusCode, Exit]] = {
    grpc.StatusCode.INVALID_ARGUMENT: Exit.USAGE,
    grpc.StatusCode.NOT_FOUND: Exit.NOT_FOUND,
    grpc.StatusCode.FAILED_PRECONDITION: Exit.REFUSED,
    grpc.StatusCode.ABORTED: Exit.REFUSED,
    grpc.StatusCode.ALREADY_EXISTS: Exit.REFUSED,
    grpc.StatusCode.OUT_OF_RANGE: Exit.REFUSED,
    grpc.StatusCode.PERMISSION_DENIED: Exit.REFUSED,
    grpc.StatusCode.UNAUTHENTICATED: Exit.REFUSED,
    grpc.StatusCode.UNAVAILABLE: Exit.UNAVAILABLE,
    grpc.StatusCode.DEADLINE_EXCEEDED: Exit.UNAVAILABLE,
    grpc.StatusCode.RESOURCE_EXHAUSTED: Exit.UNAVAILABLE,
    grpc.StatusCode.CANCELLED: Exit.UNAVAILABLE,
    grpc.StatusCode.UNIMPLEMENTED: Exit.UNAVAILABLE,
}

_NEXT_STEPS: Final[Mapping[str, str]] = {
    "INSTANCE_UNKNOWN": "`primacy topology` lists the known ones",
    "CLUSTER_UNKNOWN": "`primacy topology` lists the clusters",
    "ROUTER_UNKNOWN": "`primacy status` names those that do not follow",
    "NO_ACTIONABLE_FINDING": "`primacy explain HOST:PORT` shows why",
    "INSTANCE_UNREACHABLE": "check that mysqld is running there and that the address is correct",
    "ACCESS_DENIED": "check the MySQL account of the services and its privileges",
    "NO_PROMOTION_CANDIDATE": "--plan shows why each replica is refused, and `primacy status --full` what to do",
    "RECOVERY_OPEN": "watch it: primacy history ID --watch",
    "TOO_LATE_TO_CANCEL": "`primacy history ID` shows its progress",
    "NOT_PUBLIC": "this command needs the role node: run it on a node",
    "NOT_LEADER": "specify its node with --nodes",
}
"""What to do next, for errors whose message does not already say it."""

_CODE_STEPS: Final[Mapping[grpc.StatusCode, str]] = {
    grpc.StatusCode.DEADLINE_EXCEEDED: "see `primacy status --full`, or increase --timeout",
    grpc.StatusCode.UNIMPLEMENTED: "the node runs another version, or another program listens there",
    grpc.StatusCode.INTERNAL: "see the log of that service",
    grpc.StatusCode.UNKNOWN: "see the log of that service",
}


def exit_code_of(code: grpc.StatusCode) -> Exit:
    """Return the exit code for a gRPC status code; unexpected codes are internal errors."""
    return _CODES.get(code, Exit.INTERNAL)


def describe(where: str, error: RemoteError) -> CtlError:
    """Return the user's error for a failed call to `where`: what happened, and what to do next."""
    exit_code = Exit.REFUSED if error.reason == "NOT_PUBLIC" else exit_code_of(error.code)
    return CtlError(
        f"{where}: {_error_text(error)}{_next_step(where, error)}", exit_code, error.reason, error.violations
    )


def delay_text(where: str, error: RemoteError) -> str:
    """Return why a call that is being repeated has failed, without a next step."""
    if error.reason in ("NO_LEADER", "NOT_LEADER"):
        return "no node leads with a valid lease at the moment"
    return f"{where}: {_error_text(error)}"


_HUNG_UP: Final = ("Socket closed", "handshake failed")
"""Messages of gRPC when a server closes the connection before the first call."""


def _hung_up(error: RemoteError) -> bool:
    return error.code is grpc.StatusCode.UNAVAILABLE and any(phrase in error.message for phrase in _HUNG_UP)


def _error_text(error: RemoteError) -> str:
    if error.reason:
        return error.message
    if _hung_up(error):
        return "closed the connection"
    match error.code:
        case grpc.StatusCode.UNAVAILABLE:
            return "does not respond"
        case grpc.StatusCode.DEADLINE_EXCEEDED:
            return "did not respond in time"
        case _:
            return error.message or error.code.name


def _next_step(where: str, error: RemoteError) -> str:
    if not error.reason and _hung_up(error):
        return (
            "; if the node has stopped, start it, and see `primacy history` for work that had begun"
            "; if it uses TLS, set PRIMACY_CTL_TLS_CERT_FILE, _TLS_KEY_FILE and _TLS_CA_FILE"
        )
    if not error.reason and error.code is grpc.StatusCode.UNAVAILABLE:
        return f"; {_how_to_start(where.rpartition(' ')[2])}, or specify others with --nodes or PRIMACY_NODES"
    step = _NEXT_STEPS.get(error.reason) if error.reason else _CODE_STEPS.get(error.code)
    return f"; {step}" if step else ""


def _how_to_start(endpoint: str) -> str:
    """Return the advice for a silent service. `primacy up` beside an installed node would start a second group."""
    if is_loopback(endpoint) and config_path(os.environ) is None:
        return "start a node with `primacy up`"
    return "check that node (with the package: `systemctl status 'primacy@*'` on its host)"
