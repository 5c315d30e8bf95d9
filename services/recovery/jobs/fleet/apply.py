"""Applies a fleet file as a whole or not at all.

All changes are one entry of the log, which consensus refuses if a declaration has changed since the comparison. Only
the discovery of new clusters precedes that entry, because their IDs follow from their servers. Until it is committed,
those clusters are only observed: the file may forbid what the defaults would do. The log tells all nodes so,
because the leader may change. After a refusal the clusters are forgotten.
"""

import asyncio
import logging
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from datetime import timedelta
from functools import partial
from typing import Final

from primacy.advice.v1.impact_pb2 import Impact
from primacy.consensus.v1 import state_pb2

from services.recovery.controller.declarations.forgetting import Forgetting, ReleaseTerms
from services.recovery.controller.declarations.records import AGAIN_S, Records
from services.recovery.core.model.errors import DeclarationRefused
from services.recovery.core.model.plan import PlanRefusal
from services.recovery.jobs.fleet.declared import DeclaredFleet
from services.recovery.jobs.fleet.difference import Difference
from services.recovery.jobs.fleet.impact import describe_difference, list_new_durabilities
from services.recovery.ports import CheckSeed, FindCluster, FleetStore, JournalRefused, JournalUnavailable
from services.shared.registry.fleet_file import MAX_MISTAKES, FleetFile, KeyPath, locate_mistakes, parse_fleet_file
from services.shared.registry.items import DISCOVERING_POOL, FLEET
from services.shared.registry.policy import Policy
from services.shared.runtime.clock import utc_now
from services.shared.runtime.errors import DependencyUnavailable, DomainError, FleetChanged, RecordChanged
from services.shared.runtime.pacing import poll_until
from services.shared.runtime.system import in_thread
from services.shared.topology.key import InstanceKey

log = logging.getLogger(__name__)

_DISCOVERIES_AT_ONCE: Final = 16
_ARRIVAL_S: Final = 15.0
"""Longest wait until this node has a change that another service has made."""
_DISCOVERING: Final = timedelta(minutes=15)
"""How long new clusters are only observed if the leader fails, and the file is not applied again."""
_MAX_CHECKED_SEEDS: Final = 10
_MAX_READ_CLUSTERS: Final = 20
"""Clusters whose servers are read to check a new durability."""

_until: Final = partial(poll_until, within_s=_ARRIVAL_S, interval_s=AGAIN_S)


@dataclass(frozen=True, slots=True)
class Terms:
    """The fields of `ApplyFleetRequest`."""

    document: str
    owner: str
    reason: str
    etag: str
    prune: bool
    force: bool
    validate_only: bool


class FleetRequests:
    """Exports and applies the fleet file, on the leader; errors as in `Records`."""

    def __init__(
        self,
        records: Records,
        store: FleetStore,
        find_cluster: FindCluster,
        check_seed: CheckSeed,
        forgetting: Forgetting,
    ) -> None:
        self._records, self._store, self._find_cluster, self._forgetting = records, store, find_cluster, forgetting
        self._state = records.app.node.state
        self._check_seed = check_seed
        self._turn = asyncio.Lock()
        self._plan_turn = asyncio.Lock()
        """Any viewer may plan, so plans take one thread at most, and no apply waits for them."""

    async def export(self) -> tuple[str, str]:
        """Return the document, with all changes that were committed before the call, and its etag."""
        fleet = await self._records.repeating(self._read_fleet)
        return await in_thread(lambda: (fleet.export(), fleet.etag))

    async def apply(self, terms: Terms) -> tuple[Impact, Difference]:
        """Return the plan and its difference, and carry it out unless `terms.validate_only` is set.

        Raises:
            InvalidField: The document has mistakes.
            FleetChanged: `terms.etag` is that of another state or of another plan.
        """
        self._records.token()
        try:
            if terms.validate_only:
                async with self._plan_turn:
                    file = await self._parse(terms)
                    planned, impact = await self._records.repeating(partial(self._attempt, file, terms))
                    return impact, planned
            # A caller that leaves must not leave new clusters without their policies.
            return await asyncio.shield(self._apply(await self._parse(terms), terms))
        except RecordChanged:
            raise FleetChanged from None

    async def _parse(self, terms: Terms) -> FleetFile:
        await self._give_way()
        return await in_thread(parse_fleet_file, terms.document)

    async def _apply(self, file: FleetFile, terms: Terms) -> tuple[Impact, Difference]:
        async with self._turn:
            planned, impact = await self._records.repeating(partial(self._attempt, file, terms))
            if planned.undiscovered:
                impact = await self._apply_with_new_clusters(file, terms, planned)
            await self._end_discovering(terms)
            return impact, planned

    async def _apply_with_new_clusters(self, file: FleetFile, terms: Terms, planned: Difference) -> Impact:
        seed_ids: dict[InstanceKey, str] = {}
        await self._records.repeating(partial(self._store.mark_discovering, terms.owner, _DISCOVERING))
        if not await _until(lambda: self._state.settled_ids is not None):
            raise DependencyUnavailable("consensus", "its changes do not reach this node")
        try:
            await self._discover(terms, planned.undiscovered, seed_ids)
            return (await self._records.repeating(partial(self._attempt, file, terms, planned)))[1]
        except Exception:
            await self._forget(
                {*seed_ids.values(), *map(self._cluster_at, seed_ids)} - {"", *planned.fleet.names}, terms
            )
            if self._records.app.node.may_act:  # Otherwise they are not forgotten.
                await self._end_discovering(terms)
            raise

    async def _end_discovering(self, terms: Terms) -> None:
        if DISCOVERING_POOL in self._state.registry.pools:
            with suppress(JournalRefused, JournalUnavailable):  # It also expires.
                await self._store.mark_discovering(terms.owner, None)
                await _until(lambda: self._state.settled_ids is None)

    async def _attempt(
        self, file: FleetFile, terms: Terms, planned: Difference | None = None
    ) -> tuple[Difference, Impact]:
        """Check the file, and commit it if all of its clusters are known; `planned` is from before their discovery."""
        difference = await self._compare(file, terms)
        if difference.unpublished and not terms.validate_only:  # This leader or a former one has just discovered them.
            await _until(lambda: difference.unpublished <= self._state.primaries.keys())
            difference = await self._compare(file, terms)
        if (
            (difference.changes or difference.undiscovered)
            and terms.etag
            and not _is_confirmed(difference, terms.etag, planned)
        ):
            raise FleetChanged
        if planned is not None and difference.undiscovered:
            raise DependencyUnavailable("discovery", f"it has not listed {', '.join(difference.undiscovered)} in time")
        await _refuse_mistakes(terms, difference.mistakes)
        if not terms.force:
            await self._check_durabilities(difference)
        is_final = not (terms.validate_only or difference.undiscovered or difference.mistakes)
        await self._give_way()
        await self._write(difference, terms, validate_only=not is_final)
        if terms.validate_only:
            await self._check_seeds(difference)
        await _refuse_mistakes(terms, difference.mistakes)
        await self._give_way()
        return difference, await in_thread(describe_difference, difference, (planned or difference).undiscovered)

    async def _give_way(self) -> None:
        """Wait while a failover begins. It needs the processor, and a changed policy would make it decide again."""
        await _until(lambda: not self._state.is_failing_over(utc_now()))

    async def _read_fleet(self) -> DeclaredFleet:
        """Return the state of this node, or raise `RecordChanged` if it lacks a committed item."""
        self._records.app.node.require_ready()
        fleet = DeclaredFleet(self._state.registry, self._state.snapshot, dict(self._state.primaries))
        await self._store.write_declarations(self._request(fleet), ())
        return fleet

    async def _compare(self, file: FleetFile, terms: Terms) -> Difference:
        await self._give_way()
        fleet = await self._records.repeating(self._read_fleet)
        return await in_thread(partial(Difference, fleet, file, terms.owner, prune=terms.prune, force=terms.force))

    def _request(self, fleet: DeclaredFleet) -> state_pb2.WriteDeclarationsRequest:
        version = fleet.registry.declared_version
        return state_pb2.WriteDeclarationsRequest(fencing_token=self._records.token(), expected_version=version)

    async def _write(self, difference: Difference, terms: Terms, *, validate_only: bool) -> None:
        """Let consensus check and commit the writes, and wait until they apply here; add its refusals as mistakes."""
        fleet, request = difference.fleet, self._request(difference.fleet)
        request.owner, request.reason, request.validate_only = terms.owner, terms.reason, validate_only
        request.items.extend(write for write, _ in difference.items)
        updates = [(fleet.records[cluster_id], update) for cluster_id, update in difference.updates.items()]
        for record, update in updates:
            if update.notes and not validate_only:
                self._records.idle(record)
        if refusals := await self._store.write_declarations(request, updates):
            difference.add_refusals(refusals)
        elif not validate_only:
            state = self._state
            await _until(
                lambda: (
                    (not request.items or state.registry.declared_version != request.expected_version)
                    and all(state.primaries.get(record.cluster_id) is not record for record, _ in updates)
                )
            )

    async def _check_durabilities(self, difference: Difference) -> None:
        """Refuse a durability that a cluster cannot have, as `primacy policy set` does."""

        async def check(cluster_id: str, policy: Policy) -> None:
            fleet, requests = difference.fleet, self._records.app.requests
            key, primary = difference.cluster_keys.get(cluster_id, fleet.keys[cluster_id]), fleet.records[cluster_id]
            with suppress(DomainError):  # Its primary is not monitored.
                plan = await requests.durability.plan_durability(
                    primary.endpoint, policy.durability, policy.degrade_after
                )
                is_own, is_unmet = policy.scope_of("durability") != FLEET, plan.refusal is PlanRefusal.NOT_SUPPORTED
                if plan.refusal is PlanRefusal.PRIVILEGES_MISSING or (is_unmet and is_own):
                    path = (*(("clusters", key) if is_own else ()), "policy", "durability")
                    difference.mistakes.append((path, f"is refused without --force: in {key}, {plan.refusal_reason}"))
                elif is_unmet:  # Some cluster of a large fleet is always down.
                    difference.warnings.append(f"{key} cannot meet its durability now: {plan.refusal_reason}")

        policies = await in_thread(list_new_durabilities, difference)
        await asyncio.gather(*(check(*entry) for entry in policies[:_MAX_READ_CLUSTERS]))
        if unread := policies[_MAX_READ_CLUSTERS:]:
            difference.warnings.append(
                f"The new durability was not checked in {len(unread)} more clusters; `primacy status` shows the result"
            )

    async def _check_seeds(self, difference: Difference) -> None:
        """Add the mistake that `_discover` would find for each new cluster, or a warning if that is not known."""
        turns, untried = asyncio.Semaphore(_DISCOVERIES_AT_ONCE), list[str]()

        async def check(key: str, seeds: Sequence[InstanceKey]) -> None:
            problems = []
            async with turns:
                if len(difference.mistakes) >= MAX_MISTAKES:
                    return
                for seed in seeds[:_MAX_CHECKED_SEEDS]:
                    problems.append(await self._check_seed(seed))
                    if problems[-1] == "":
                        return
            if None in problems or len(problems) < len(seeds):
                untried.append(key)
            else:
                difference.mistakes.append((("clusters", key, "seeds"), f"none can be read: {problems[0]}"))

        await asyncio.gather(*(check(key, seeds) for key, seeds in difference.undiscovered.items()))
        if untried:
            difference.warnings.append(
                f"The file is refused unless a seed responds in each of these clusters: {', '.join(sorted(untried))}."
                f" A plan tries {_MAX_CHECKED_SEEDS} seeds of each, and for a viewer only those in allow_instances"
            )

    async def _discover(
        self, terms: Terms, clusters: Mapping[str, Sequence[InstanceKey]], seed_ids: dict[InstanceKey, str]
    ) -> None:
        """Discover the seeds of clusters, and put the cluster ID of each one that responds into `seed_ids`."""
        turns, mistakes = asyncio.Semaphore(_DISCOVERIES_AT_ONCE), list[tuple[KeyPath, str]]()

        async def discover(key: str, seeds: Sequence[InstanceKey]) -> None:
            problems = []
            async with turns:
                for seed in seeds if not mistakes else ():
                    try:
                        seed_ids[seed] = await self._find_cluster(seed)
                    except DeclarationRefused as refusal:
                        problems.append(str(refusal))
            if len(problems) == len(seeds):
                mistakes.append((("clusters", key, "seeds"), f"none can be read: {problems[0]}"))

        await asyncio.gather(*(discover(key, seeds) for key, seeds in clusters.items()))
        # The first ID of a cluster may be provisional, until its topmost server has been read.
        await _until(lambda: all(self._cluster_at(seed) == cluster_id for seed, cluster_id in seed_ids.items()))
        await _refuse_mistakes(terms, mistakes)

    def _cluster_at(self, endpoint: InstanceKey) -> str:
        server = self._state.snapshot.at(endpoint)
        return "" if server is None else server.cluster_id

    async def _forget(self, cluster_ids: Iterable[str], terms: Terms) -> None:
        async def forget(cluster_id: str) -> None:
            try:
                await self._forgetting.forget_cluster(cluster_id, ReleaseTerms(terms.owner), dry_run=False)
            except DomainError as error:
                log.warning("recovery.cluster_not_forgotten", extra={"cluster": cluster_id, "problem": str(error)})

        await asyncio.gather(*map(forget, sorted(cluster_ids)))


def _is_confirmed(difference: Difference, etag: str, planned: Difference | None) -> bool:
    """Return whether the etag of an export or a plan covers a difference. Discovery may make changes unnecessary."""
    if planned is None or etag == difference.fleet.etag:
        return etag in (difference.fleet.etag, difference.etag)
    return difference.fleet.etag == planned.fleet.etag and difference.listed <= planned.listed


async def _refuse_mistakes(terms: Terms, mistakes: Sequence[tuple[KeyPath, str]]) -> None:
    if mistakes:
        raise await in_thread(locate_mistakes, terms.document, mistakes)
