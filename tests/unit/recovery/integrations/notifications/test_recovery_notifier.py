"""The group sends one message about each event, although the node that ended a recovery may die first."""

import asyncio
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import asynccontextmanager
from copy import replace
from dataclasses import dataclass, field
from datetime import UTC, datetime, timedelta

import pytest

from lab.eventually import eventually
from services.recovery.integrations.notifications.messages import digest
from services.recovery.integrations.notifications.notifier import Notifier
from services.recovery.integrations.notifications.targets import Notification, Severity, Target

EVENT = Notification(Severity.CRITICAL, "shop", "db1 has failed", ("what to do",), "r-1", datetime.now(UTC))
SLACK, MAIL = Target("slack://secret"), Target("mailto://secret")


@dataclass
class Group:
    """What the nodes share: the audit log, and the people who get the messages."""

    log: dict[str, datetime] = field(default_factory=dict)
    inbox: list[str] = field(default_factory=list)
    failures: int = 0
    targets: tuple[Target, ...] = (SLACK, MAIL)

    async def recent(self) -> Mapping[str, datetime]:
        return dict(self.log)

    def note(self, key: str, notification: Notification) -> None:
        self.log[key] = datetime.now(UTC)

    async def take(self, target: Target, notification: Notification) -> str:
        if self.failures:
            self.failures -= 1
            return "no answer"
        self.inbox.append(f"{target.name}: {notification.title}" + " (resolves)" * notification.resolves)
        return ""

    def node(self, *, leads: bool = True) -> Notifier:
        return Notifier(lambda: self.targets, (), self, lambda: leads, self.take)


@asynccontextmanager
async def running(notifier: Notifier, events: Iterable[Notification] = ()) -> AsyncIterator[None]:
    def current() -> Iterable[Notification]:
        return events

    tasks = [asyncio.ensure_future(each) for each in (notifier.run(), notifier.watch(current, tuple, 0, 0.001))]
    yield
    for task in tasks:
        task.cancel()
    await asyncio.wait(tasks)


async def rounds(count: int = 20) -> None:
    """Let the watches look several times."""
    for _ in range(count):
        await asyncio.sleep(0.001)


async def test_next_leader_sends_what_the_dead_one_could_not() -> None:
    group = Group()
    group.node().send(EVENT)  # It dies before it sends.
    async with running(group.node(), [EVENT]):
        await eventually(lambda: len(group.inbox) == 2, within=5)
        await rounds()
    assert sorted(group.inbox) == ["mailto: db1 has failed", "slack: db1 has failed"]


async def test_changed_targets_apply_without_a_restart() -> None:
    group = Group(targets=(SLACK,))
    async with running(notifier := group.node()):
        notifier.send(EVENT)
        await eventually(lambda: group.inbox, within=5)
        group.targets = (MAIL,)
        notifier.send(replace(EVENT, event="later"))
        await eventually(lambda: len(group.inbox) == 2, within=5)
    assert group.inbox == ["slack: db1 has failed", "mailto: db1 has failed"]


async def test_many_messages_at_once_become_one() -> None:
    group = Group()
    events = [replace(EVENT, event=str(number), cluster=str(number)) for number in range(30)]
    async with running(group.node(), events):
        await eventually(lambda: len(group.log) == 60, within=5)
    assert sorted(group.inbox) == [
        f"{target}: 30 events in 30 clusters. The worst: db1 has failed" for target in ("mailto", "slack")
    ]


@pytest.mark.xfail(strict=True, raises=AssertionError, reason="the alert for many incidents must be closed by hand")
def test_message_for_many_incidents_has_a_key_by_which_a_pager_can_resolve_it() -> None:
    pages = [replace(EVENT, event=str(number), incident_id=f"inc-{number}") for number in range(30)]
    assert digest(pages).incident_id


async def test_what_was_sent_is_not_sent_again_by_the_next_leader() -> None:
    group, first = Group(), None
    first = group.node()
    async with running(first):
        first.send(EVENT)
        first.send(EVENT)
        await eventually(lambda: len(group.log) == 2, within=5)
    async with running(group.node(), [EVENT]), running(group.node(leads=False), [EVENT]):
        await rounds()
    assert len(group.inbox) == 2


async def test_target_that_failed_gets_its_message_from_the_next_leader() -> None:
    group = Group(failures=1)
    first = group.node(leads=False)
    async with running(first):
        first.send(EVENT)
        await eventually(lambda: group.inbox, within=5)
    async with running(group.node(), [EVENT]):
        await eventually(lambda: len(group.inbox) == 2, within=5)
        await rounds()
    assert sorted(group.inbox) == ["mailto: db1 has failed", "slack: db1 has failed"]


async def test_problem_that_lasts_is_reported_once_and_one_that_returns_later_again() -> None:
    group = Group()
    now = datetime.now(UTC)
    group.log = {
        f"r-1 > {each.name} {number}": now - timedelta(hours=5) for number, each in enumerate((SLACK, MAIL), 1)
    }
    lasting = Notification(Severity.CRITICAL, "shop", "still down", (), "r-1", now - timedelta(hours=6))
    async with running(group.node(), [lasting]):
        await rounds()
    assert not group.inbox
    async with running(group.node(), [EVENT]):
        await eventually(lambda: len(group.inbox) == 2, within=5)


PAGE = replace(EVENT, event="inc-1 1", incident_id="inc-1")
EASED = replace(PAGE, severity=Severity.WARNING, title="eased", event="inc-1 2", resolves_above=Severity.WARNING)
ENDED = replace(PAGE, severity=Severity.INFO, title="ended", event="inc-1 resolved", resolves_above=0)


async def test_incident_is_resolved_once_for_each_target_that_was_told_of_it() -> None:
    pager, other_team = Target("pager://secret", Severity.CRITICAL), Target("mailto://secret", Severity.INFO, "mall")
    group = Group(targets=(pager, SLACK, other_team))
    async with running(notifier := group.node()):
        for notification in (replace(ENDED, incident_id="inc-0", event="inc-0 resolved"), PAGE, EASED, ENDED, ENDED):
            notifier.send(notification)
        await eventually(lambda: "slack: ended (resolves)" in group.inbox, within=5)
    assert sorted(group.inbox, key=lambda line: line[0]) == [
        *("pager: db1 has failed", "pager: eased (resolves)"),
        *("slack: db1 has failed", "slack: eased", "slack: ended (resolves)"),
    ]


async def test_next_leader_resolves_what_the_former_one_has_opened() -> None:
    group = Group(targets=(SLACK,))
    async with running(group.node(), [PAGE]):
        await eventually(lambda: group.log, within=5)
    async with running(group.node(), [ENDED]):
        await eventually(lambda: len(group.log) == 2, within=5)
    async with running(group.node(), [ENDED]):
        await rounds()
    assert group.inbox == ["slack: db1 has failed", "slack: ended (resolves)"]
