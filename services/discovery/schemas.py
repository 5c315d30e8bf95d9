"""Reads and compares the schemas of one cluster; `core/detectors/schema_differences.py` has the rules."""

import asyncio
from collections.abc import Callable, Collection, Sequence
from copy import replace
from typing import Final

from services.discovery.core.detectors.schema_differences import (
    filter_comparable_objects,
    find_comparison_limits,
    find_schema_differences,
)
from services.discovery.core.detectors.shortfalls import Confirmations, SchemaResult, get_reported_schema_result
from services.discovery.core.probes.schema import SchemaObjects, SchemaSummary
from services.discovery.ports import ProfileReader
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.shortfall import Lack

_ROWS_PER_PERIOD: Final = 1000
"""The columns, indexes and other objects of about 80 tables. A larger schema is read less often, in proportion."""
_MAX_PERIODS: Final = 60
_NO_OBJECTS: Final = SchemaObjects("", {})


class _NotRead(Exception):
    """A server has not returned its schema; the text is the reason."""


class ClusterSchemas:
    """The comparisons of one cluster. A large schema is read on one server after another, so that it takes one thread.

    Attributes:
        results: The last one of each server.
        period_count: How many periods of the other comparisons should pass before the next one.
    """

    def __init__(self, reader: ProfileReader, ignored_tables: Callable[[InstanceKey], Collection[str]]) -> None:
        self._reader = reader
        self._ignored_tables = ignored_tables
        self.confirmations = Confirmations()
        self.results: dict[InstanceKey, SchemaResult] = {}
        self.period_count = 1

    async def compare(self, primary: Instance, replicas: Sequence[Instance]) -> None:
        """Replace `results`. A server that cannot be read keeps its differences."""
        self.confirmations.begin_comparison([replica.key for replica in replicas])
        try:
            summary = await self._summary(primary)
            self.period_count = min(1 + sum(summary.row_counts.values()) // _ROWS_PER_PERIOD, _MAX_PERIODS)
            results = {primary.key: await self._of_primary(primary, summary)}
        except _NotRead as error:
            self.period_count = min(2 * self.period_count, _MAX_PERIODS)  # It may be too large for the time limit.
            self.results = {server.key: self._unread(server, error) for server in (primary, *replicas)}
            return
        originals, together = _NO_OBJECTS, replicas if self.period_count == 1 else ()
        summaries = await asyncio.gather(*map(self._reader.read_schema_summary, together))
        for number, replica in enumerate(replicas):
            try:
                own = _as_summary(replica, summaries[number]) if together else await self._summary(replica)
                buckets = own.find_differing_buckets(summary)
                if unread := buckets - originals.buckets.keys():
                    further = await self._objects(primary, summary, unread)
                    originals = replace(further, buckets={**originals.buckets, **further.buckets})
                copies = await self._objects(replica, own, buckets)
            except _NotRead as error:
                results[replica.key] = self._unread(replica, error)
                continue
            coverage, ignored = (
                find_comparison_limits(primary, replica, summary, own),
                self._ignored_tables(replica.key),
            )
            sides = (
                filter_comparable_objects(replica, side.collect_objects(buckets), coverage, ignored)
                for side in (originals, copies)
            )
            differences = list(find_schema_differences(*sides))
            confirmed = self.confirmations.filter_confirmed(replica, differences, own.gtid_set, originals.gtid_set)
            pending = ("objects that may still be replicating",) if len(confirmed) < len(differences) else ()
            results[replica.key] = SchemaResult(confirmed, own.definers, (*coverage.gaps, *pending))
        self.results = results

    async def _of_primary(self, primary: Instance, summary: SchemaSummary) -> SchemaResult:
        """Return the objects that a primary has lacked since it was a replica. No other server may have them now."""
        missing = [shortfall for shortfall in primary.shortfalls if shortfall.lack is Lack.OBJECT]
        buckets = summary.checksums.keys() if missing else ()
        present = set(map(str, (await self._objects(primary, summary, buckets)).collect_objects(buckets)))
        return SchemaResult([shortfall for shortfall in missing if shortfall.subject not in present], summary.definers)

    def _unread(self, server: Instance, error: _NotRead) -> SchemaResult:
        last = self.results.get(server.key) or replace(get_reported_schema_result(server), error=str(error))
        return replace(last, gaps=(f"the schema ({error})",))

    async def _summary(self, server: Instance) -> SchemaSummary:
        return _as_summary(server, await self._reader.read_schema_summary(server))

    async def _objects(self, server: Instance, summary: SchemaSummary, buckets: Collection[int]) -> SchemaObjects:
        row_counts = {bucket: summary.row_counts.get(bucket, 0) for bucket in buckets}
        result = await self._reader.read_schema_objects(server, row_counts) if buckets else _NO_OBJECTS
        if not isinstance(result, SchemaObjects):
            raise _not_read(server, result)
        return result


def _as_summary(server: Instance, result: SchemaSummary | str | None) -> SchemaSummary:
    if not isinstance(result, SchemaSummary):
        raise _not_read(server, result)
    return result


def _not_read(server: Instance, error: str | None) -> _NotRead:
    return _NotRead(f"{server.key}: {error or 'no response in time'}")
