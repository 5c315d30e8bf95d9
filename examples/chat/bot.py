"""Answers a Slack slash command: `status [CLUSTER]`, `topology CLUSTER`, and `acknowledge CLUSTER REASON`.

PRIMACY_TOKEN=… SLACK_SIGNING_SECRET=… SLACK_OPERATORS=U012AB3CD,U045EF6GH python bot.py https://NODE:14056 PORT

Only the Slack users in SLACK_OPERATORS may acknowledge. SSL_CERT_FILE names the `ca.pem` of a node. The bot listens on
loopback: put a proxy with TLS in front of it.
"""

import hashlib
import hmac
import json
import os
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from typing import Any
from urllib.error import HTTPError
from urllib.parse import parse_qsl
from urllib.request import ProxyHandler, Request, build_opener

GATEWAY, PORT = sys.argv[1:]
SECRET = os.environ["SLACK_SIGNING_SECRET"].encode()
OPERATORS = os.environ.get("SLACK_OPERATORS", "").replace(",", " ").split()


def call(method: str, **request: str) -> Any:
    headers = {"Content-Type": "application/json"}
    if token := os.environ.get("PRIMACY_TOKEN"):
        headers["Authorization"] = f"Bearer {token}"
    post = Request(f"{GATEWAY}/primacy.{method}", json.dumps(request).encode(), headers)  # noqa: S310
    without_proxy = build_opener(ProxyHandler({}))  # `http_proxy` is meant for the internet.
    with without_proxy.open(post, timeout=2.5) as response:  # Slack waits for 3 s.
        return json.load(response)


def describe(server: dict[str, Any]) -> str:
    access = "read-only" if server.get("readOnly") else "writable"
    state = access if server["reading"].get("lastCheckValid") else "unreachable"
    sources = (f", replica of {channel['source']}" for channel in server.get("channels", ()))
    return f"{server['endpoint']}: {state}{''.join(sources)}"


def answer(text: str, user_id: str, user_name: str) -> str:
    match text.split(maxsplit=2):
        case ["status"]:
            return str(call("recovery.v1.HealthService/GetHealth")["fleet"]["summary"])
        case ["status", cluster]:
            (health,) = call("recovery.v1.HealthService/GetHealth", cluster=cluster)["clusters"]
            return "\n".join((f"{health['name']}: {health['story']['now']}", *health["story"].get("why", ())))
        case ["topology", cluster]:
            snapshot = call("discovery.v1.DiscoveryService/GetTopology", cluster=cluster)["snapshot"]
            return "\n".join(map(describe, snapshot["instances"]))
        case ["acknowledge", cluster, reason] if user_id in OPERATORS:
            done = call("recovery.v1.RecoveryService/Acknowledge", cluster=cluster, owner=user_name, reason=reason)
            return f"Recoveries of {cluster} acknowledged for {user_name}: {done.get('count', 0)}"
        case ["acknowledge", _, _]:
            return f"{user_name} may not acknowledge recoveries."
        case _:
            return "Commands: status [CLUSTER], topology CLUSTER, acknowledge CLUSTER REASON"


class SlashCommand(BaseHTTPRequestHandler):
    """Handles the requests that Slack has signed within the last five minutes."""

    def do_POST(self) -> None:
        body = self.rfile.read(min(abs(int(self.headers.get("Content-Length", 0))), 65_536))
        sent = self.headers.get("X-Slack-Request-Timestamp", "")
        signature = "v0=" + hmac.new(SECRET, f"v0:{sent}:".encode() + body, hashlib.sha256).hexdigest()
        is_signed = hmac.compare_digest(signature.encode(), self.headers.get("X-Slack-Signature", "").encode())
        if not is_signed or abs(time.time() - int(sent)) > 300:
            self.send_error(401)
            return
        form = dict(parse_qsl(body.decode()))
        try:
            text = answer(form.get("text", ""), form["user_id"], form["user_name"])
        except HTTPError as error:
            text = f"Refused: {json.load(error)['message']}"
        except OSError as error:
            text = f"{GATEWAY} does not respond: {error}"
        self.send_response(200)
        self.send_header("Content-Type", "application/json")
        self.end_headers()
        self.wfile.write(json.dumps({"response_type": "in_channel", "text": text}).encode())


ThreadingHTTPServer(("127.0.0.1", int(PORT)), SlashCommand).serve_forever()
