"""Sends messages to people. No recovery waits for one.

The leader sends what the group has not recorded as sent. Each message that a target accepted is in the audit log, which
is replicated.
"""

import asyncio
import json
import logging
import os
import re
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from copy import replace
from datetime import datetime, timedelta
from typing import Final, NoReturn, Protocol

from services.recovery.core.model.recovery import derive_trace_ids
from services.recovery.integrations.hooks.caller import run_program
from services.recovery.integrations.notifications.messages import digest
from services.recovery.integrations.notifications.send import VARIABLE
from services.recovery.integrations.notifications.targets import Notification, Severity, Target
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import DependencyUnavailable
from services.shared.runtime.interpreter import PYTHON
from services.shared.runtime.logs import log_with
from services.shared.runtime.security.system_authorities import system_authorities_path

log = logging.getLogger(__name__)

_TIMEOUT: Final = timedelta(seconds=30)
_PAUSES_S: Final = (0.0, 5.0, 30.0, 120.0)
"""Pause before each attempt to send a message."""
_MAX_WAITING: Final = 1_000
"""Messages that wait for one target; further ones are only logged."""
_MAX_SINGLE: Final = 5
"""More messages than this that wait for a target are sent as one: a lost data centre is many events."""
_MAX_LINE, _MAX_BODY = 4_000, 25_000
"""In characters of up to four bytes: Linux starts no program with a variable of more than 128 KiB."""
_TYPES: Final = {Severity.INFO: "success", Severity.WARNING: "warning", Severity.CRITICAL: "failure"}
_MAX_KNOWN: Final = 10_000
"""Events that are remembered, the latest ones."""
_SAME: Final = timedelta(hours=1)
"""A problem that returns within this time counts as the same event."""
_PERIOD_S: Final = 1.0
SETTLE_S: Final = _TIMEOUT.total_seconds()
"""How long a new leader waits before it sends older events: an attempt of the former one has ended by then."""


Waiting = tuple[str, Notification]
"""A message with its key."""
Send = Callable[[Target, Notification], Awaitable[str]]
"""Sends a message once; returns why it failed, or an empty text."""


class SentMessages(Protocol):
    """The messages that the group has sent, by a key for event and target."""

    async def recent(self) -> Mapping[str, datetime]:
        """Return those of the last day, with the time.

        Raises:
            DependencyUnavailable: Consensus does not respond.
        """

    def note(self, key: str, notification: Notification) -> None:
        """Record that a target accepted a message; never waits."""


class Notifier:
    """Sends messages to the configured targets, one process for each."""

    def __init__(
        self,
        targets: Callable[[], Sequence[Target]],
        links: Sequence[str],
        sent: SentMessages,
        leads: Callable[[], bool],
        send: Send | None = None,
        labels_of: Callable[[str], Mapping[str, str]] = lambda _: {},
    ) -> None:
        """Create the notifier.

        Args:
            targets: Returns the current targets.
            links: URLs of pages about a recovery, with `{recovery_id}` or `{trace_id}`.
            send: Sends a message once; None = by Apprise.
            labels_of: Returns the labels of a cluster, given its name.
        """
        self._targets = targets
        self._links = links
        self._labels_of = labels_of
        self._sent = sent
        self._leads = leads
        self._send = send or send_now
        self._sent_times: dict[str, datetime] = {}
        self._alerts: dict[tuple[str, str], None] = {}
        """The incidents that targets were told of, and that are not resolved for them; by ID and target."""
        self._waiting: dict[Target, asyncio.Queue[Waiting]] = {}
        self._target_added = asyncio.Event()

    def send(self, notification: Notification) -> None:
        """Send a message to all targets that want it and have not got it, without waiting.

        A message that resolves an incident goes only to the targets that were told of that incident.
        """
        labels, level = self._labels_of(notification.cluster), notification.resolves_above
        for number, target in enumerate(self._targets(), start=1):
            name = f"{target.name} {number}"
            key, alert = f"{notification.event} > {name}", (notification.incident_id, name)
            resolves = level is not None and target.severity > level
            if not (alert in self._alerts if resolves else target.wants(notification, labels)):
                continue
            if notification.incident_id:
                self._note_alert(alert, is_open=not resolves)
            if self._is_new(key, notification.begin_time):
                try:
                    self._queue_of(target).put_nowait((key, replace(self._linked(notification), resolves=resolves)))
                except asyncio.QueueFull:
                    log.error(
                        "recovery.notification_dropped", extra={"target": target.name, "title": notification.title}
                    )

    def _note_alert(self, alert: tuple[str, str], *, is_open: bool) -> None:
        self._alerts.pop(alert, None)
        if is_open:
            self._alerts[alert] = None
        if len(self._alerts) > _MAX_KNOWN:
            del self._alerts[next(iter(self._alerts))]

    async def _load_sent(self) -> None:
        """Learn what earlier leaders have sent. A resolution that they have sent is not new, so it is not repeated."""
        recent = await self._sent.recent()
        self._sent_times |= recent
        for key in sorted(recent, key=recent.__getitem__):
            event, _, name = key.partition(" > ")
            self._note_alert((event.partition(" ")[0], name), is_open=True)

    def _queue_of(self, target: Target) -> asyncio.Queue[Waiting]:
        if target not in self._waiting:
            self._waiting[target] = asyncio.Queue(_MAX_WAITING)
            self._target_added.set()
        return self._waiting[target]

    def _is_new(self, key: str, begin_time: datetime | None) -> bool:
        """Return whether no message about an event was sent; it counts as sent from now on, as long as it lasts."""
        now, last_sent = utc_now(), self._sent_times.pop(key, None)
        self._sent_times[key] = now
        if len(self._sent_times) > _MAX_KNOWN:
            del self._sent_times[next(iter(self._sent_times))]
        return last_sent is None or last_sent < min(begin_time or now, now - _SAME)

    def _linked(self, notification: Notification) -> Notification:
        if notification.recovery is None:
            return notification
        recovery_id, trace_id = notification.recovery.recovery_id, f"{derive_trace_ids(notification.recovery)[0]:032x}"
        links = (link.format(recovery_id=recovery_id, trace_id=trace_id) for link in self._links if link)
        return replace(notification, lines=(*notification.lines, *links))

    async def send_test(self, example: Notification) -> list[tuple[Target, str]]:
        """Send an example to every target; return why it failed, or an empty text, for each."""
        targets = self._targets()
        # Pagers route by severity, and some drop a mere success: the example must take the path of a real alert.
        examples = (replace(example, severity=max(example.severity, target.severity)) for target in targets)
        problems = await asyncio.gather(*map(self._send, targets, map(self._linked, examples), strict=False))
        return list(zip(targets, problems, strict=True))

    async def run(self) -> None:
        """Send messages until cancelled; a target that does not respond does not delay the others."""
        served: set[Target] = set()
        async with asyncio.TaskGroup() as tasks:
            while True:
                for target in [target for target in self._waiting if target not in served]:
                    served.add(target)
                    tasks.create_task(self._serve(target, self._waiting[target]))
                self._target_added.clear()
                await self._target_added.wait()

    async def _serve(self, target: Target, waiting: asyncio.Queue[Waiting]) -> NoReturn:
        """Send the messages for one target in order; if many have gathered, as one."""
        single_ids: set[str] = set()
        while True:
            queued = [await waiting.get()]
            while not waiting.empty():
                queued.append(waiting.get_nowait())
            # Each alert that a pager has got by itself needs its own resolution.
            joined = [item for item in queued if not (item[1].resolves and item[1].incident_id in single_ids)]
            if len(joined) > _MAX_SINGLE:
                await self._deliver(target, joined)
                queued = [item for item in queued if item not in joined]
            for item in queued:
                await self._deliver(target, [item])
                (single_ids.discard if item[1].resolves else single_ids.add)(item[1].incident_id)

    async def _deliver(self, target: Target, batch: Sequence[Waiting]) -> None:
        notification = digest([notification for _, notification in batch])
        name, title, problem = target.name, notification.title, ""
        log_with(recovery_id="" if notification.recovery is None else notification.recovery.recovery_id)
        for attempt, pause_s in enumerate(_PAUSES_S):
            await asyncio.sleep(pause_s)
            if attempt and not self._leads() and not notification.leaderless:
                problem += "; the new leader tries again"
                break
            problem = await self._send(target, notification)
            if not problem:
                for key, sent in batch:
                    self._sent.note(key, sent)
                log.info("recovery.notification_sent", extra={"target": name, "title": title})
                return
        log.error("recovery.notification_failed", extra={"target": name, "title": title, "problem": problem})

    async def watch(
        self,
        events: Callable[[], Iterable[Notification]],
        lost_quorum: Callable[[], Iterable[Notification]],
        settle_s: float = SETTLE_S,
        period_s: float = _PERIOD_S,
    ) -> NoReturn:
        """Send messages about all current events while this node leads, until cancelled.

        Args:
            events: Returns a message for each.
            lost_quorum: Returns the only messages that a node sends while it does not lead.
            settle_s: How long a new leader holds back the events from before its time.
        """
        led_since: datetime | None = None
        is_known = is_settled = False
        while True:
            await asyncio.sleep(period_s)
            if not self._targets():
                continue
            if not self._leads():
                led_since = None
                for notification in lost_quorum():
                    self.send(notification)
                continue
            if led_since is None:
                led_since, is_known, is_settled = utc_now(), False, False
            try:
                if not is_settled and utc_now() - led_since >= timedelta(seconds=settle_s):
                    is_known, is_settled = False, True
                if not is_known:
                    await self._load_sent()
                    is_known = True
                for event in events():
                    if is_settled or (event.begin_time or led_since) > led_since:
                        self.send(event)
            except DependencyUnavailable as error:
                log.debug("recovery.notifications_wait", extra={"problem": str(error)})


def _one_line(text: str) -> str:
    """Return a text of a message without line breaks, with which a server could forge lines such as `To do: …`."""
    return "".join(character if character.isprintable() else " " for character in text[:_MAX_LINE])


async def send_now(target: Target, notification: Notification) -> str:
    """Send a message once; return why it failed, or an empty text."""
    message = {
        "url": target.url,
        "title": _one_line(notification.title),
        "body": "\n".join(map(_one_line, notification.lines))[:_MAX_BODY],
        "type": _TYPES[Severity.INFO if notification.resolves else notification.severity],
        "incident_id": notification.incident_id,
        "resolves": notification.resolves,
    }
    authorities = {"REQUESTS_CA_BUNDLE": system_authorities_path()}
    environment = {**authorities, **os.environ, VARIABLE: json.dumps(message, ensure_ascii=False)}
    program = (*PYTHON, "-m", "services.recovery.integrations.notifications.send")
    outcome = await run_program(program, environment, _TIMEOUT)
    return "" if outcome.succeeded else re.sub(rf"{re.escape(target.name)}://\S+", target.name, outcome.text)
