"""Messages go through Apprise and a proxy to stand-ins that apply the documented rules of PagerDuty and Opsgenie."""

import asyncio
import json
import re
import ssl
from contextlib import closing
from copy import replace
from datetime import timedelta

import pytest

from services.ctl.certificates import Authority
from services.recovery.integrations.notifications.messages import example
from services.recovery.integrations.notifications.notifier import Notifier, send_now
from services.recovery.integrations.notifications.targets import Notification, Severity, Target
from services.shared.runtime.clock import utc_now
from tests.support.company_network import trust_system_wide, web_proxy

KEY = "right-secret"
PAGERDUTY, OPSGENIE = Target(f"pagerduty://{KEY}@{KEY}"), Target(f"opsgenie://{KEY}")
TO_DO = "To do: keep the data of db1."
LOSS = Notification(
    Severity.CRITICAL,
    "shop",
    f"shop: {'a' * 120}:3306 has failed, {'b' * 120}:3306 is the new primary; TRANSACTIONS MAY BE LOST",
    (f"Error: {'é' * 200_000}.", TO_DO),
)


def status_for(head: str, alert: dict) -> int:
    if head.startswith("post /v2/enqueue "):  # PagerDuty's Events API v2.
        if alert["event_action"] == "resolve":
            return 202 if alert["routing_key"] == KEY and alert["dedup_key"] else 400
        return 202 if alert["routing_key"] == KEY and len(alert["payload"]["summary"]) <= 1024 else 400
    assert head.startswith("post /v2/alerts")  # Opsgenie's Alert API.
    if f"authorization: geniekey {KEY}\r\n" not in head:
        return 401
    if closed := re.match(r"post /v2/alerts/([^/]+)/close\?identifiertype=alias ", head):
        alert["closed"] = closed[1]
        return 202
    return 202 if len(alert["message"]) <= 130 and len(alert["description"]) <= 15_000 else 422


@pytest.fixture
async def alerts(tmp_path, monkeypatch):
    """The alerts that were accepted."""
    accepted = []

    async def serve(reader, writer):
        with closing(writer):
            head = (await reader.readuntil(b"\r\n\r\n")).decode().lower()
            alert = json.loads(await reader.readexactly(int(head.partition("content-length:")[2].split()[0])))
            if (status := status_for(head, alert)) == 202:
                accepted.append(alert)
            writer.write(f'HTTP/1.1 {status} .\r\nContent-Length: 17\r\n\r\n{{"requestId":"1"}}'.encode())

    names = ("events.pagerduty.com", "api.opsgenie.com")
    certificate = Authority.create(tmp_path).issue("pagers", names, timedelta(days=1), None)
    tls = ssl.create_default_context(ssl.Purpose.CLIENT_AUTH)
    tls.load_cert_chain(certificate.cert, certificate.key)
    trust_system_wide(monkeypatch, certificate.ca)
    server = await asyncio.start_server(serve, "127.0.0.1", 0, ssl=tls)
    async with server, web_proxy(monkeypatch, server.sockets[0].getsockname()[1]):
        yield accepted


async def send_test(target: Target) -> str:
    ((_, problem),) = await Notifier(lambda: [target], (), None, lambda: True).send_test(example(utc_now()))
    return problem


async def test_long_page_is_cut_and_keeps_what_to_do(alerts):
    assert await send_now(PAGERDUTY, LOSS) == ""
    (alert,) = alerts
    assert LOSS.title in alert["payload"]["summary"]
    assert TO_DO in alert["payload"]["summary"]


async def test_title_that_is_cut_is_repeated_in_the_text(alerts):
    assert await send_now(OPSGENIE, LOSS) == ""
    (alert,) = alerts
    assert alert["description"].startswith(LOSS.title)
    assert TO_DO in alert["description"]


async def test_test_message_fails_with_a_wrong_key(alerts):
    problem = await send_test(Target("opsgenie://wrong-secret"))
    assert "status 401" in problem
    assert "secret" not in problem
    assert await send_test(OPSGENIE) == ""
    assert [alert["message"][:15] for alert in alerts] == ["TEST of primacy"]


async def test_test_message_has_the_urgency_and_the_size_of_a_real_one(alerts):
    assert await send_test(replace(PAGERDUTY, severity=Severity.CRITICAL)) == ""
    assert [alert["payload"]["severity"] for alert in alerts] == ["critical"]
    assert "status 400" in await send_test(Target(f"{PAGERDUTY.url}?overflow=upstream"))


async def test_message_about_a_requested_recovery_reaches_opsgenie(alerts):
    assert await send_now(OPSGENIE, Notification(Severity.INFO, "shop", "shop: db2 is the primary", ("Done.",))) == ""
    assert [alert["message"] for alert in alerts] == ["shop: db2 is the primary"]


PAGE = Notification(Severity.CRITICAL, "shop", "shop: Writes FAIL", (TO_DO,), incident_id="inc-1")


async def test_pagerduty_resolves_the_alert_that_the_incident_has_triggered(alerts):
    for page in (PAGE, replace(PAGE, resolves=True)):
        assert await send_now(PAGERDUTY, page) == ""
    assert [(alert["event_action"], alert["dedup_key"]) for alert in alerts] == [
        ("trigger", "inc-1"),
        ("resolve", "inc-1"),
    ]


async def test_opsgenie_closes_the_alert_that_the_incident_has_opened(alerts):
    for page in (PAGE, replace(PAGE, resolves=True)):
        assert await send_now(OPSGENIE, page) == ""
    assert [(alert.get("alias"), alert.get("closed")) for alert in alerts] == [("inc-1", None), (None, "inc-1")]
