"""Answers requests below `/api/` as orchestrator does: a value, or an envelope with `Code`, `Message` and `Details`."""

import logging
import re
from typing import Any, Final
from urllib.parse import unquote

from connectrpc.errors import ConnectError

from services.gateway.directory import DirectoryFollower
from services.gateway.http import Request, Response
from services.gateway.orchestrator.actions import ACTIONS
from services.gateway.orchestrator.client import BadRequest, ServiceClient
from services.gateway.orchestrator.reads import READS, Asked, Envelope

log = logging.getLogger(__name__)

PREFIX: Final = "/api/"
_PSEUDO_GTID: Final = "Pseudo-GTID is not supported; `relocate` and `relocate-replicas` do the same"
_VIRTUAL_NAMES: Final = "virtual host names are not supported; set report_host to the name that replicas should use"
_INSTEAD: Final = {
    **dict.fromkeys(
        (
            *("match", "match-below", "match-up", "match-replicas", "match-up-replicas", "last-pseudo-gtid"),
            *("move-equivalent", "rematch", "regroup-replicas-pgtid", "master-equivalent"),
        ),
        _PSEUDO_GTID,
    ),
    "regroup-replicas-bls": "binlog servers are not supported; use `regroup-replicas`",
    "make-master": "use `force-master-takeover`",
    "make-local-master": "use `take-siblings` and `move-up`, or `take-master`",
    "change-master-credentials": "run CHANGE REPLICATION SOURCE on the server; re-points keep the account",
    "gtid-errant-reset-master": "it would discard the binary log; use `primacy server rebuild`",
    "locate-gtid-errant": "use `primacy server errant export`, which writes the transactions to files",
    "reload-configuration": "restart the node to apply its settings; those of the group take effect at once",
    "automated-recovery-filters": "use `primacy policy show`",
    "replication-analysis-changelog": "use `primacy history --findings`",
    "hostname-resolve-cache": "use `primacy node dns list`",
    "raft-add-peer": "use `primacy node add-member`",
    "raft-remove-peer": "use `primacy node remove`",
    "flush-binary-logs": "run FLUSH BINARY LOGS on the server",
    "register-hostname-unresolve": _VIRTUAL_NAMES,
    "deregister-hostname-unresolve": _VIRTUAL_NAMES,
}
"""Routes of orchestrator that are not supported, with the alternative."""
_NOTHING_TO_DO: Final = {
    "submit-masters-to-kv-stores": "primacy updates key-value stores itself after each change, and repairs them",
    "snapshot-topologies": "primacy records each change of a topology itself",
    "raft-snapshot": "members take snapshots themselves",
}


_REFUSAL: Final = re.compile("[45][0-9][0-9]")
"""Statuses that a client may choose."""


def acts(path: str) -> bool:
    """Return whether a GET request of a path may change something."""
    return path.startswith(PREFIX) and _route(path)[0] not in READS


def _route(path: str) -> tuple[str, list[str]]:
    """Return the name of the route, with current terms, and the parts after it.

    `orchestrator-client` ends each part that it encodes with a line feed.
    """
    name, *parts = path.removeprefix(PREFIX).rstrip("/").split("/")
    name = name.replace("enslave", "take").replace("slave", "replica").replace("sync-source", "sync-master")
    return name, [unquote(part).strip() for part in parts]


class OrchestratorApi:
    """Answers orchestrator's routes."""

    def __init__(self, client: ServiceClient, directory: DirectoryFollower) -> None:
        self._client = client
        self._directory = directory

    async def answer(self, request: Request, user: str) -> Response:
        name, parts = _route(request.raw_path)
        checked = self._check(name, parts)
        if checked is not None:
            return checked
        handler = READS.get(name) or ACTIONS.get(name)
        if name in _NOTHING_TO_DO:
            return _envelope("OK", _NOTHING_TO_DO[name], [])
        if handler is None:
            return error_response(_advice(name))
        query = {key: value.strip() for key, value in request.query.items()}
        try:
            result = await handler(Asked(self._client, parts, query, user))
        except BadRequest as error:
            return error_response(str(error))
        except ConnectError as error:
            return error_response(error.message)
        except (ValueError, OverflowError) as error:  # A value of the request does not fit its field.
            return error_response(f"invalid request: {error}")
        except Exception:  # The client repeats a request whose response is not JSON, even one that changes a server.
            log.exception("request.failed", extra={"path": request.path})
            return error_response("internal error; the log of the gateway shows it")
        if isinstance(result, Envelope):
            return _envelope("OK" if result.ok else "ERROR", result.message, result.details)
        return Response.of_json(result)

    def _check(self, name: str, parts: list[str]) -> Response | None:
        """Return the response to a health check, from memory; None for another route."""
        match name:
            case "leader-check":
                refused = int(parts[0]) if parts and _REFUSAL.fullmatch(parts[0]) else 404
                leads = self._directory.leads
                return Response.of_json("OK" if leads else "Not leader", 200 if leads else refused)
            case "routed-leader-check":
                return Response.of_json(self._directory.leader or "no leader", 200 if self._directory.leader else 404)
            case "lb-check" | "_ping":
                return Response.of_json("OK")
        return None


def _advice(name: str) -> str:
    """Return what to use instead of a route that is not supported."""
    if name in _INSTEAD:
        return _INSTEAD[name]
    if "agent" in name or "seed" in name:
        return "orchestrator's agents are not supported; `primacy server rebuild` copies a server"
    return "read the metrics at /metrics" if "metrics" in name else f"there is no /api/{name}"


def error_response(message: str, status: int = 500) -> Response:
    """Return an error. `orchestrator-client` ignores the HTTP status, and fails only if `Code` is `ERROR`."""
    return Response.of_json({"Code": "ERROR", "Message": message, "Details": None}, status)


def _envelope(code: str, message: str, details: Any) -> Response:
    return Response.of_json({"Code": code, "Message": message, "Details": details}, 200 if code == "OK" else 500)
