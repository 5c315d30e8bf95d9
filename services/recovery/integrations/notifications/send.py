"""A program that sends one message, given as JSON in `PRIMACY_NOTIFICATION`.

A separate process, because the library needs a second of CPU to load, which a failover must not wait for. It keeps
the normal priority: with a lower one, it does not finish within its timeout on a busy host.
"""

import json
import logging
import os
import re
import sys
from typing import Any, Final

lazy import apprise
lazy import requests
lazy from apprise.plugins.opsgenie import OPSGENIE_API_LOOKUP

VARIABLE: Final = "PRIMACY_NOTIFICATION"
_SHORTEST_TITLE: Final = 130
"""Opsgenie cuts a title here, although Apprise states a higher limit for it."""
_URGENT: Final = ("Loss:", "To do:", "Details:")
_CLOSED_BY_SUCCESS: Final = ("Opsgenie", "Jira")
"""For these, Apprise takes `success` as an order to close an alert. It finds none, and silently sends nothing."""


def arrange_body(title: str, body: str, max_title: int, max_body: int) -> str:
    """Return the body in an order that survives a cut at a target's limits.

    Args:
        max_title: 0 = the target has no titles, and the title becomes the start of the body.
    """
    lines = body.split("\n")
    if len(title) + len("\r\n") + len(body) > max_body:
        lines.sort(key=lambda line: not line.startswith(_URGENT))
    # A title ends with its worst news, such as "TRANSACTIONS MAY BE LOST".
    is_title_cut = 0 < min(max_title, _SHORTEST_TITLE) < len(title)
    return "\n".join([title, *lines] if is_title_cut else lines)


def _close_in_opsgenie(target: Any, note: str) -> int:
    """Close an alert by its alias. Apprise can only close those that the same process has opened."""
    url = f"{OPSGENIE_API_LOOKUP[target.region_name]}/{target.alias}/close"
    if target._fetch(requests.post, url, {"note": note}, {"identifierType": "alias"})[0]:
        return 0
    sys.stderr.write("the target was not reached, or refused to close the alert\n")
    return 1


def main() -> int:
    message = json.loads(os.environ.pop(VARIABLE))
    sender = apprise.Apprise()
    if not sender.add(message["url"]):
        sys.stderr.write("the URL is not one that Apprise knows\n")
        return 1
    target: Any = sender[0]
    kind = message["type"]
    if not re.search(r"[?&]overflow=", message["url"]):
        target.overflow_mode = apprise.OverflowMode.TRUNCATE  # By default, the target would refuse a long message.
    service, incident_id, resolves = str(target.service_name), message.get("incident_id"), message.get("resolves")
    if service == "Pager Duty" and incident_id and not target.dedup:
        target.dedup, target.action = incident_id, "resolve" if resolves else "trigger"
    elif service == "Opsgenie" and incident_id and not target.alias:
        target.alias = incident_id
        if resolves:
            return _close_in_opsgenie(target, message["title"])
    if kind == "success" and service in _CLOSED_BY_SUCCESS and not resolves:
        kind = "warning"
    body = arrange_body(message["title"], message["body"], target.title_maxlen, target.body_maxlen)
    with apprise.LogCapture(level=logging.WARNING) as warnings:  # type: ignore[no-untyped-call]
        # Plain text, so that what a server says, such as an error, is no HTML or Markdown for the reader.
        if sender.notify(title=message["title"], body=body, notify_type=kind, body_format=apprise.NotifyFormat.TEXT):
            return 0
        status = re.search(r"error=(\d{3})\b", warnings.getvalue())  # The rest of a warning may quote a key.
    problem = f"responded with status {status[1]}" if status else "was not reached, or refused the message"
    sys.stderr.write(f"the target {problem}\n")
    return 1


if __name__ == "__main__":
    sys.exit(main())
