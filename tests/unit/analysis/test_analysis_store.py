"""The changelog outlives the process that wrote it, and shows what flaps."""

from collections.abc import Iterator
from datetime import timedelta
from pathlib import Path

import pytest
import sqlalchemy as sa

import services.analysis
from services.analysis.app import AnalysisApp
from services.analysis.core.analyst import Analyst
from services.analysis.core.changelog import COUNTED, NotWritten, Past, Unwritten
from services.analysis.core.kinds import Notice
from services.analysis.core.model import AnalysisLimits, TopologyDelta
from services.analysis.store import CHANGES, LAST, METADATA, SCHEMA_VERSION, ChangelogStore
from services.shared.advice.advice import by_hand
from services.shared.runtime.sql_store import StoreUnusable
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from tests.support.migrations import assert_migrations_match
from tests.unit.analysis.builders import PRIMARY, a_primary, a_replica, a_topology, at
from tests.unit.analysis.fakes import FakeHealth, FakeSource

K = FindingKind


@pytest.fixture
def url(tmp_path: Path) -> str:
    return f"sqlite:///{tmp_path / 'analysis.db'}"


@pytest.fixture
def store(url: str) -> Iterator[ChangelogStore]:
    opened = ChangelogStore.open(url)
    yield opened
    opened.close()


def reopened(url: str) -> Past:
    """Return what a later process finds."""
    store = ChangelogStore.open(url)
    try:
        return store.load()
    finally:
        store.close()


def take(analyst: Analyst, seconds: float, *instances: Instance) -> None:
    """Take changed instances."""
    analyst.take(TopologyDelta(changed_instances=instances), at(seconds))


def beginning() -> Analyst:
    """Return an analyst that has seen a healthy primary at the start, and its silence two seconds later."""
    analyst = Analyst(AnalysisLimits())
    analyst.take(a_topology(a_primary(), a_replica(1)), at(0))
    take(analyst, 2, a_primary(answers=False))
    return analyst


def flush(analyst: Analyst, store: ChangelogStore, seconds: float) -> None:
    """Write what is new."""
    news = analyst.changelog.unwritten()
    assert news is not None
    store.write(news, at(seconds))
    analyst.changelog.note_written(news)
    assert analyst.changelog.unwritten() is None


def test_a_later_process_goes_on_where_the_earlier_one_ended(store: ChangelogStore, url: str) -> None:
    assert store.load() == Past()
    earlier = beginning()
    flush(earlier, store, 2)
    later = Analyst(AnalysisLimits())
    later.changelog.restore(reopened(url))
    assert later.changelog.changes(None, None) == earlier.changelog.changes(None, None) != ()
    later.take(a_topology(a_primary(answers=False), a_replica(1)), at(60))
    take(later, 102, a_primary(seconds=102))
    newest, _ = later.changelog.changes(None, PRIMARY)
    assert (newest.number, newest.before, newest.after) == (2, K.UNREACHABLE_PRIMARY, K.NO_PROBLEM)
    assert newest.lasted == timedelta(seconds=100), "it began in the earlier process"
    flush(later, store, 102)
    assert [change.number for change in reopened(url).changes] == [1, 2]


def test_a_notice_that_has_ended_is_kept_as_well(store: ChangelogStore, url: str) -> None:
    analyst = beginning()
    broken = Notice(FindingKind.REPLICA_BROKEN, "c1", PRIMARY, "why", by_hand("do this"), detect_time=at(2))
    analyst.changelog.note_ended(broken, at(32))
    flush(analyst, store, 32)
    kept = reopened(url).changes[-1]
    assert (kept.before, kept.after, kept.lasted) == (FindingKind.REPLICA_BROKEN, K.NO_PROBLEM, timedelta(seconds=30))


def test_what_comes_while_something_is_written_is_written_next(store: ChangelogStore, url: str) -> None:
    analyst = beginning()
    news = analyst.changelog.unwritten()
    assert news is not None
    take(analyst, 3, a_primary(seconds=3))
    store.write(news, at(3))
    analyst.changelog.note_written(news)
    flush(analyst, store, 3)
    past = reopened(url)
    assert [change.after for change in past.changes] == [K.UNREACHABLE_PRIMARY, K.NO_PROBLEM]
    assert past.last[PRIMARY].kind is K.NO_PROBLEM


def test_an_instance_that_is_gone_is_no_more_known_and_its_rows_stay(store: ChangelogStore, url: str) -> None:
    analyst = beginning()
    flush(analyst, store, 2)
    analyst.take(TopologyDelta(removed_instances=(PRIMARY,)), at(3))
    flush(analyst, store, 3)
    past = reopened(url)
    assert PRIMARY not in past.last
    assert len(past.changes) == 1


def test_old_rows_are_deleted_and_those_of_a_later_version_passed_over(store: ChangelogStore, url: str) -> None:
    analyst = beginning()
    flush(analyst, store, 2)
    engine = sa.create_engine(url)
    with engine.begin() as connection:
        connection.execute(sa.update(LAST).values(kind="SOMETHING_NEW"))
        row = connection.execute(sa.select(CHANGES)).one()._asdict()
        connection.execute(sa.insert(CHANGES).values(**{**row, "number": 99, "kind_after": "SOMETHING_NEW"}))
    engine.dispose()
    past = reopened(url)
    assert ([change.number for change in past.changes], past.last) == ([1], {})
    take(analyst, 3, a_primary(seconds=3))
    flush(analyst, store, 241 * 3600)
    assert reopened(url).changes == ()


def test_migrations_end_with_the_schema_of_a_new_store() -> None:
    assert_migrations_match(services.analysis, METADATA, "analysis_version", SCHEMA_VERSION)


def test_a_store_that_cannot_be_opened_is_told() -> None:
    with pytest.raises(StoreUnusable, match="store sqlite"):
        ChangelogStore.open("sqlite:////no/such/directory/x.db")


class BrokenArchive:
    """An archive that fails, until it is fixed."""

    def __init__(self) -> None:
        self.broken = True
        self.written: list[Unwritten] = []

    async def write(self, news: Unwritten) -> None:
        """Fail, or remember."""
        if self.broken:
            raise NotWritten("disk full")
        self.written.append(news)


async def test_what_could_not_be_written_is_tried_again_with_what_came_since() -> None:
    archive = BrokenArchive()
    app = AnalysisApp(FakeSource(), FakeHealth(), lambda: at(2), AnalysisLimits(), 10, write=archive.write)
    await app.write_changelog()
    await app._take(a_topology(a_primary(), a_replica(1)), True)
    await app.write_changelog()
    await app._take(TopologyDelta(changed_instances=(a_primary(answers=False),)), False)
    archive.broken = False
    await app.write_changelog()
    await app.write_changelog()
    (written,) = archive.written
    assert [change.after for change in written.changes] == [K.UNREACHABLE_PRIMARY]


def test_a_finding_tells_how_often_it_came_and_went_within_the_hour() -> None:
    analyst = Analyst(AnalysisLimits())
    analyst.take(a_topology(a_primary(), a_replica(1)), at(0))
    for second in range(1, 8, 2):
        take(analyst, second, a_primary(answers=False))
        take(analyst, second + 1, a_primary(seconds=second + 1))
    take(analyst, 9, a_primary(answers=False))
    (found,) = analyst.findings()
    assert found.recent_changes == 9
    take(analyst, 10, a_primary(answers=False))
    assert analyst.findings() == (found,), "the number is that of the moment it began"
    assert analyst.differences(at(11)) == ()
    take(analyst, 3611, a_primary(seconds=3611))
    take(analyst, 3700, a_primary(answers=False))
    assert analyst.findings()[0].recent_changes == 2
    for second in range(4000, 4000 + 2 * COUNTED, 2):
        take(analyst, second, a_primary(seconds=second))
        take(analyst, second + 1, a_primary(answers=False))
    assert analyst.findings()[0].recent_changes == COUNTED
