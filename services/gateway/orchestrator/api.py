"""Answers requests below `/api/` as orchestrator does: a value, or an envelope with `Code`, `Message` and `Details`."""

from __future__ import annotations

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
_PSEUDO_GTID: Final = "Pseudo-GTID is not supported; with GTID, `relocate` and `relocate-replicas` do the same"
_VIRTUAL_NAMES: Final = "virtual host names are not supported; set report_host to the name that replicas should use"
_INSTEAD: Final = {
    **dict.fromkeys(
        (
            *("match", "match-below", "match-up", "match-replicas", "match-up-replicas", "last-pseudo-gtid"),
            *("move-equivalent", "rematch", "regroup-replicas-pgtid", "master-equivalent"),
        ),
        _PSEUDO_GTID,
    ),
    "take-master": "use `graceful-master-takeover-auto`, or `primacy switchover`",
    "regroup-replicas": "use `relocate-replicas`, or `recover` if the source is dead",
    "gtid-errant-reset-master": "it would discard the binary log; use `primacy rebuild`",
    "flush-binary-logs": "run FLUSH BINARY LOGS on the server",
    "register-hostname-unresolve": _VIRTUAL_NAMES,
    "deregister-hostname-unresolve": _VIRTUAL_NAMES,
}
"""Routes of orchestrator that are not supported, with the alternative."""
_NOTHING_TO_DO: Final = {
    "submit-masters-to-kv-stores": "primacy updates key-value stores itself after each change, and repairs them",
    "snapshot-topologies": "primacy records each change of a topology itself",
    "reload-configuration": "settings of the group take effect at once",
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
    name, *parts = path.removeprefix(PREFIX).split("/")
    name = name.replace("enslave", "take").replace("slave", "replica")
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
            unknown = "agents are not supported" if "agent" in name or "seed" in name else f"there is no /api/{name}"
            return _envelope("ERROR", _INSTEAD.get(name, unknown), None)
        query = {key: value.strip() for key, value in request.query.items()}
        try:
            result = await handler(Asked(self._client, parts, query, user))
        except BadRequest as error:
            return _envelope("ERROR", str(error), None)
        except ConnectError as error:
            return _envelope("ERROR", error.message, None)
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


def _envelope(code: str, message: str, details: Any) -> Response:
    return Response.of_json({"Code": code, "Message": message, "Details": details}, 200 if code == "OK" else 500)
