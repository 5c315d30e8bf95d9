"""Finds the position for a change of source by commit times; see `servers/commit_times.py`. Runs in a thread."""

from contextlib import closing, suppress
from datetime import timedelta
from itertools import islice
from typing import Final

from services.recovery.core.model.operations import ChangeSource, Operation
from services.recovery.core.model.servers.commit_times import (
    ANCHOR_LENGTH,
    NoMatch,
    SourceBehind,
    find_continuation,
    why_log_unusable,
)
from services.recovery.execute.waiting import polls
from services.recovery.execute.work import AnyWork, StepFailed, describe
from services.shared.mysql.errors import MysqlError
from services.shared.runtime.clock import monotonic_s
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey

_MAX_SEARCH_S: Final = 15
"""Half of the step's hold; the statements need the rest."""
_MAX_SOURCE_LAG: Final = timedelta(seconds=5)


def matched(work: AnyWork, change: ChangeSource, *then: Operation) -> ChangeSource:
    """Return a change of source with its position, for a replica whose applier is stopped.

    Raises:
        StepFailed: The position is in doubt. The change and the operations `then` remain.
    """
    source = change.config.source
    try:
        return change.at(_continuation(work, source))
    except NoMatch as doubt:
        problem = str(doubt)
    except MysqlError as error:
        problem = f"{error.endpoint} could not be read: {describe(error)}"
    raise StepFailed(f"its position on {source} was not found by commit times: {problem}", (change, *then))


def _continuation(work: AnyWork, source_key: InstanceKey) -> BinlogPosition:
    deadline_s = monotonic_s() + _MAX_SEARCH_S

    def go_on() -> None:
        work.guard.check_wait()
        if monotonic_s() > deadline_s:
            raise NoMatch(f"the search of the binary logs took more than {_MAX_SEARCH_S} s")

    replica, log_end = work.session.read_log_settings(work.read()), work.session.end_of_log()
    with work.reader(source_key) as session:
        source = session.read_log_settings(session.read_server(Instance(source_key)))
    if problem := why_log_unusable(replica) or why_log_unusable(source):
        raise NoMatch(problem)
    if not replica.read_only or replica.has_running_applier:
        raise NoMatch("it is writable, or its applier runs")
    with closing(work.adapter.commits_backwards(replica.key, go_on)) as log:
        anchor = list(islice(log, ANCHOR_LENGTH))
    has_logged_since_start = bool(anchor) and 0 < replica.process < anchor[0].logged_us // 1_000_000
    if not (has_logged_since_start or replica.flushes_each_commit):
        raise NoMatch("it has restarted and does not flush each commit, so its binary log may differ from its tables")

    def search() -> BinlogPosition:
        with closing(work.adapter.commits_backwards(source_key, go_on)) as log:
            position = find_continuation(anchor, log, replica.server_id)
        if work.session.end_of_log() != log_end:
            raise NoMatch("its binary log has grown during the search")
        return position

    for _ in polls(_MAX_SOURCE_LAG) if source.replicating else ():
        with suppress(SourceBehind):
            return search()
    return search()
