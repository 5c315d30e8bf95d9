"""Compares a fleet file with the fleet, and lists the writes that make them equal. It changes nothing.

The core is imported lazily: the command line checks files with this module, and must not load statements for servers.
"""

import unicodedata
from collections import defaultdict
from collections.abc import Callable, Iterable, Mapping
from copy import replace
from functools import cached_property
from typing import Any, Final
from uuid import NAMESPACE_URL, uuid5

from primacy.advice.v1.impact_pb2 import ValueChange
from primacy.consensus.v1 import registry_pb2 as pb
from primacy.consensus.v1.state_pb2 import DeclaredItem, WriteDeclarationsResponse

from services.recovery.jobs.fleet.declared import DeclaredFleet, digest, drill_of, permanent_values, temporary_values
from services.recovery.jobs.fleet.overrides import list_overrides
from services.shared.registry.fleet_file import ClusterTable, FleetFile, KeyPath, ServerTable, file_value, path_text
from services.shared.registry.items import FLEET, Scope, expires, why_site_is_misspelt
from services.shared.registry.policy import LossRule, stored_policy
from services.shared.runtime.clock import from_wall, utc_now, wall_now
from services.shared.topology.convert import rule_to_proto
from services.shared.topology.instance import why_invalid_alias
from services.shared.topology.key import InstanceKey, endpoint_in
lazy from services.recovery.core.model.errors import DeclarationRefused
lazy from services.recovery.core.model.planned_work import Drill
lazy from services.recovery.core.model.servers.record import ClusterRecord, RecordUpdate
lazy from services.recovery.core.rules.decision.standby_declarations import declare_attached_standbys

type Values = Mapping[str, Any]
_NOT_SET: Final = "not set"


class Difference:
    """The difference between a file and the fleet.

    Attributes:
        items: The writes to the registry, each with the path of its table in the file.
        updates: The changes of standbys and drills, by cluster ID.
        cluster_keys: The key in the file of each cluster that it has, by ID. One that is not discovered has a stand-in.
        undiscovered: The seeds of each such cluster, by its key.
        unpublished: The IDs of the clusters whose mistake would end if their primary were published.
        labelled: The names that need no write, because a label gives them; before a discovery they are changes.
        kept: Number of values that only `prune` would remove.
        overrides: The sentence about each temporary order that overrides the file, by its part without a time.
    """

    def __init__(
        self, fleet: DeclaredFleet, file: FleetFile, owner: str, *, prune: bool, force: bool, is_offline: bool = False
    ) -> None:
        """Compare. If it `is_offline`, the fleet is empty because it is not known, so any name may be monitored."""
        self.fleet, self._owner, self._prune, self._force = fleet, owner, prune, force
        self._file, self._is_offline = file, is_offline
        self.items: list[tuple[DeclaredItem, KeyPath]] = []
        self.updates: dict[str, RecordUpdate] = {}
        self.changes: list[ValueChange] = []
        self.labelled: list[ValueChange] = []
        self.warnings: list[str] = []
        self.mistakes: list[tuple[KeyPath, str]] = []
        self.cluster_keys: dict[str, str] = {}
        self.undiscovered: dict[str, tuple[InstanceKey, ...]] = {}
        self._stand_ins: dict[InstanceKey, str] = {}
        self._taken_names = set(fleet.names.values())
        self.unpublished, self.kept = set[str](), 0
        self._compare_settings(file.settings)
        self._compare_policy(("policy",), FLEET, file.policy.given())
        self._compare_clusters(file.clusters)
        self._compare_servers(file)
        if not force:
            self._check_sites()
        removes_all = not file.model_fields_set and (self.changes or (is_offline and prune))
        if removes_all and not force:  # As after `export > FILE` has failed.
            self.mistakes.append((("document",), "is empty, so everything would be removed; --force does that"))
        replaced = {Scope.of(write.item.policy) for write, _ in self.items if write.item.HasField("policy")}
        self.overrides = dict(sorted(list_overrides(fleet, replaced, utc_now())))

    def add_refusals(self, refusals: Iterable[WriteDeclarationsResponse.Refusal]) -> None:
        """Add the mistakes that consensus has found in `items`."""
        for refusal in refusals:
            write, path = self.items[refusal.item]
            key = write.item.setting.name or ("" if refusal.field in ("alias", "policy", "labels") else refusal.field)
            problem = f"its name {refusal.problem}" if refusal.field == "alias" else refusal.problem
            self.mistakes.append(((*path, key) if key else path, problem))

    @property
    def listed(self) -> set[tuple[str, ...]]:
        """What a plan is confirmed for. It is the same before and after the discovery of the file's clusters."""
        return {(change.scope, change.name, change.before, change.after) for change in (*self.changes, *self.labelled)}

    @cached_property
    def etag(self) -> str:
        """It covers the seeds of all clusters, because it must still match when a former leader has discovered some."""
        seeds = sorted((_composed(key), sorted(set(table.seeds))) for key, table in self._file.clusters.items())
        return f"{self.fleet.etag}-{digest((sorted(self.listed), seeds, list(self.overrides)))}"

    def _compare(
        self, path: KeyPath, before: Values, declared: Values, temporary: Values = frozendict()
    ) -> Values | None:
        """Note the changes in the table at `path`, and return its resulting values; None = it stays as it is.

        `before` has the permanent values. A change of them also ends the `temporary` ones.
        """
        self.kept += 0 if self._prune else len(before.keys() - declared.keys())
        merged = declared if self._prune else {**before, **declared}
        after = {name: value for name, value in merged.items() if value not in (None, (), "")}
        changed = {name for name in (*before, *after) if before.get(name) != after.get(name)}
        if not changed:
            return None
        if not self._prune and (names := ", ".join(sorted(temporary.keys() - declared.keys()))):
            self.mistakes.append((path, f"would replace a temporary policy that also sets {names}; --prune does that"))
        for name in sorted({*changed, *temporary}):
            former = (
                f"{_text(name, temporary[name])} (temporary)" if name in temporary else _text(name, before.get(name))
            )
            change = ValueChange(scope=path_text(path), name=name, before=former, after=_text(name, after.get(name)))
            self.changes.append(change)
        return after

    def _compare_item(
        self, path: KeyPath, stored: Any, declared: Values, build: Callable[[Values], pb.RegistryItem]
    ) -> Values | None:
        """Note the write of one item, which `build` makes from its values, or its deletion."""
        before = permanent_values(stored)
        after = self._compare(path, before, declared, temporary_values(stored) if expires(stored) else {})
        if after is not None:
            self.items.append((DeclaredItem(item=build(after or before), remove=not after), path))
        return after

    def _compare_settings(self, settings: Mapping[str, str]) -> None:
        stored = self.fleet.registry.settings
        for name in sorted({*stored, *settings}):
            self._compare_item(
                ("settings",), stored.get(name), {name: settings[name]} if name in settings else {}, _setting
            )

    def _compare_policy(self, path: KeyPath, scope: Scope, declared: Values) -> None:
        def build(values: Values) -> pb.RegistryItem:
            policy = stored_policy(**values)
            if scope.instance is not None:
                policy.instance = str(scope.instance)
            elif scope.cluster_id:
                policy.cluster_id = scope.cluster_id
            else:
                policy.fleet = True
            return pb.RegistryItem(policy=policy)

        if declared.get("loss_rule", LossRule.BOUNDED) is not LossRule.BOUNDED:  # The limit is a part of that rule.
            declared = {"max_lost_transactions": None, **declared}
        self._compare_item(path, self.fleet.registry.policies.get(scope), declared, build)

    def _compare_clusters(self, tables: Mapping[str, ClusterTable]) -> None:
        fleet, ids = self.fleet, {key: cluster_id for cluster_id, key in self.fleet.keys.items()}
        composed = {_composed(key): cluster_id for key, cluster_id in ids.items()}
        for key, table in sorted(tables.items()):
            cluster_id = self._find_cluster(key, table, ids.get(key) or composed.get(_composed(key), ""))
            if cluster_id and (other := self.cluster_keys.setdefault(cluster_id, key)) != key:
                self.mistakes.append((("clusters", key), f"is the same cluster as {other}"))
        absent = {cluster_id: key for key, cluster_id in sorted(ids.items()) if cluster_id not in self.cluster_keys}
        if absent:
            self.warnings.append(f"Not in the file, and still monitored: {', '.join(absent.values())}")
        for cluster_id, key in (self.cluster_keys | absent).items():
            table, path = tables[key] if cluster_id in self.cluster_keys else ClusterTable(), ("clusters", key)
            self._compare_name(path, cluster_id, table)
            self._compare_labels((*path, "labels"), cluster_id, table.labels)
            self._compare_policy((*path, "policy"), Scope(cluster_id), table.policy.given())
            self._compare_record(path, cluster_id, table)
        parts = {name: cluster_id for cluster_id, record in fleet.records.items() for name in record.subclusters}
        parts |= {name: cluster_id for cluster_id, key in self.cluster_keys.items() for name in tables[key].standbys}
        self._free_names(parts)

    def _find_cluster(self, key: str, table: ClusterTable, named_id: str) -> str:
        """Return the ID of the cluster that a table describes; empty after a mistake. Seeds count before the name."""
        path = ("clusters", key, "seeds")
        listed = (endpoint_in(key), *table.seeds, *(seed for seeds in table.standbys.values() for seed in seeds))
        seeds = {seed: self.fleet.cluster_at(seed) for seed in listed if seed is not None}
        cluster_ids = set(seeds.values()) - {""}
        if named_id in cluster_ids or (named_id and not cluster_ids) or len(cluster_ids) == 1:
            cluster_id = named_id if named_id in cluster_ids or not cluster_ids else cluster_ids.pop()
            if others := [str(seed) for seed, seed_id in seeds.items() if seed_id != cluster_id]:
                self.warnings.append(f"Not monitored as servers of {key}: {', '.join(others)}")
            return cluster_id
        if cluster_ids:
            first_seeds = (next(str(seed) for seed in seeds if seeds[seed] == seed_id) for seed_id in cluster_ids)
            self.mistakes.append((path, f"are servers of different clusters: {' and '.join(sorted(first_seeds))}"))
        elif not seeds and not self._is_offline:
            self.mistakes.append((path, "are required, because no monitored cluster has this name"))
        else:
            self.undiscovered[key] = tuple(seeds)
            stand_in = next((self._stand_ins[seed] for seed in seeds if seed in self._stand_ins), "")
            stand_in = stand_in or str(uuid5(NAMESPACE_URL, key))
            self._stand_ins |= dict.fromkeys(seeds, stand_in)
            return stand_in
        return ""

    def _compare_name(self, path: KeyPath, cluster_id: str, table: ClusterTable) -> None:
        def build(values: Values) -> pb.RegistryItem:
            name = pb.ClusterName(cluster_id=cluster_id, alias=values.get("name", ""), domain=values.get("domain", ""))
            return pb.RegistryItem(cluster_name=name)

        stored, declared, present = self.fleet.registry.names.get(cluster_id), table.given("domain"), path[1]
        former = self.fleet.names.get(cluster_id, "")
        present = former if _composed(former) == _composed(present) else present
        is_from_label = stored is None and former == present and not table.domain
        if cluster_id in self.cluster_keys and endpoint_in(present) is None:
            if is_from_label:
                self.labelled.append(ValueChange(scope=path_text(path), name="name", before=_NOT_SET, after=path[1]))
            else:
                declared["name"] = present
        after = self._compare_item(path, stored, declared, build)
        if after is not None and former and former != after.get("name"):
            self.warnings.append(f"Applications, routers and roles that use the name {former} lose this cluster")

    def _compare_labels(self, path: KeyPath, cluster_id: str, declared: Values) -> None:
        def build(values: Values) -> pb.RegistryItem:
            labels = sorted(f"{name}={value}" for name, value in values.items())
            return pb.RegistryItem(cluster_labels=pb.ClusterLabels(cluster_id=cluster_id, labels=labels))

        if any("=" in name for name in declared):  # It would be stored as another label.
            self.mistakes.append((path, 'has a name with `=`; write a label as team = "payments"'))
        self._compare_item(path, self.fleet.registry.labels.get(cluster_id), declared, build)

    def _free_names(self, parts: Mapping[str, str]) -> None:
        """Check the new names against those that stay; `parts` has the cluster ID of each standby, by name."""
        written = {write.item.cluster_name.cluster_id for write, _ in self.items}
        holders = {name.alias: name for key, name in self.fleet.registry.names.items() if key not in written}
        for write, path in [(write, path) for write, path in self.items if not write.remove]:
            name, holder = write.item.cluster_name, holders.get(write.item.cluster_name.alias)
            if parts.get(name.alias, name.cluster_id) != name.cluster_id:
                self.mistakes.append((path, "is the name of a standby of another cluster"))
            elif holder is not None and holder.cluster_id in self.fleet.names:
                server = min(self.fleet.servers_of(holder.cluster_id), default=holder.cluster_id)
                self.mistakes.append((path, f"is the name of the cluster of {server}; rename that one, or use --prune"))
            elif holder is not None:  # Its cluster was forgotten.
                self.items.append((DeclaredItem(item=pb.RegistryItem(cluster_name=holder), remove=True), path))

    def _compare_record(self, path: KeyPath, cluster_id: str, table: ClusterTable) -> None:
        record, present = self.fleet.records.get(cluster_id), self.fleet.standbys_of(cluster_id)
        weekly = drill_of(record)
        drill = self._compare(path, {"drill": weekly} if weekly else {}, table.given("drill"))
        added = {name: seeds for name, seeds in table.standbys.items() if not record or name not in record.subclusters}
        self._compare((*path, "standbys"), {}, added)
        for name in present.keys() & table.standbys.keys():
            if others := [str(seed) for seed in table.standbys[name] if seed not in present[name]]:
                self.warnings.append(f"Not members of the standby {name}: {', '.join(others)}")
        for name in present.keys() - table.standbys.keys():
            self.kept += not self._prune
            if self._prune:
                problem = "is not in the file, but only `primacy cluster standby unset` detaches a standby's servers"
                self.mistakes.append(((*path, "standbys", name), problem))
        are_names_free = self._reserve_standby_names(path, added)
        if (drill is None and not added) or not are_names_free or path[1] in self.undiscovered:
            return
        if record is None:
            self.unpublished.add(cluster_id)
            problem = "needs a published primary: one writable server with a running replica"
            self.mistakes.append(((*path, "standbys" if added else "drill"), problem))
            return
        update = self._add_standbys(path, record, added) if added else RecordUpdate()
        if drill is not None:
            next_time = from_wall(drill["drill"].next_after(wall_now())) if drill else None
            scheduled = Drill(self._owner, next_time, weekly=True) if drill else None
            update = replace(update, planned_work=replace(record.planned_work, drill=scheduled))
        self.updates[cluster_id] = update

    def _reserve_standby_names(self, path: KeyPath, names: Iterable[str]) -> bool:
        """Return whether new standbys may have these names; add a mistake otherwise."""
        for name in names:
            is_taken = not name.strip() or name == path[1] or name in self._taken_names
            if problem := "is empty, or that of a cluster or a standby" if is_taken else why_invalid_alias(name):
                self.mistakes.append(((*path, "standbys"), f"the name {name!r} {problem}"))
                return False
            self._taken_names.add(name)
        return True

    def _add_standbys(
        self, path: KeyPath, record: ClusterRecord, standbys: Mapping[str, tuple[InstanceKey, ...]]
    ) -> RecordUpdate:
        try:
            return declare_attached_standbys(record, path[1], self.fleet.snapshot, standbys)
        except DeclarationRefused as refusal:
            self.mistakes.append(((*path, "standbys"), str(refusal)))
            return RecordUpdate()

    def _compare_servers(self, file: FleetFile) -> None:
        keys: dict[InstanceKey, str] = {}
        for key in file.servers:
            try:
                if (other := keys.setdefault(InstanceKey.parse(key), key)) != key:
                    self.mistakes.append((("servers", key), f"is the same server as {other}"))
            except ValueError as error:
                self.mistakes.append((("servers", key), str(error)))
        seeds = {seed for table in file.clusters.values() for seed in table.seeds}
        for server in sorted({*keys, *self.fleet.servers}):
            table, count = file.servers[keys[server]] if server in keys else ServerTable(), len(self.items)
            path = ("servers", keys.get(server, str(server)))
            self._compare_server(path, server, table)
            is_written = any(not write.remove for write, _ in self.items[count:])
            if (
                not is_written
                or server in self.fleet.snapshot.instances
                or table.force
                or self._force
                or self._is_offline
            ):
                continue
            if known := self.fleet.snapshot.at(server):
                self.mistakes.append((path, f"is monitored as {known.key}: use that name"))
            elif server not in seeds and self.undiscovered:
                self.warnings.append(f"The file is refused unless {server} is found in one of its new clusters")
            elif server not in seeds:
                self.mistakes.append((path, "is not monitored: correct its name, or add `force = true`"))

    def _compare_server(self, path: KeyPath, server: InstanceKey, table: ServerTable) -> None:
        def site(values: Values) -> pb.RegistryItem:
            return pb.RegistryItem(instance_site=pb.InstanceSite(instance=str(server), site=values["site"]))

        def rule(values: Values) -> pb.RegistryItem:
            item = pb.InstancePromotionRule(instance=str(server), rule=rule_to_proto(values["rule"]))
            return pb.RegistryItem(promotion_rule=item)

        self._compare_item(path, self.fleet.registry.sites.get(server), table.given("site"), site)
        self._compare_item(path, self.fleet.registry.rules.get(server), table.given("rule"), rule)
        self._compare_policy(path, Scope(instance=server), table.given("mode"))

    def _check_sites(self) -> None:
        writes = [(write, path) for write, path in self.items if write.item.HasField("instance_site")]
        sites = {site.instance: site.site for site in self.fleet.registry.sites.values()}
        for write, _ in writes:
            sites[write.item.instance_site.instance] = "" if write.remove else write.item.instance_site.site
        spellings = defaultdict[str, set[str]](set)
        for name in sites.values():
            spellings[name.casefold()].add(name)
        problems = {name: why_site_is_misspelt(name, names) for names in spellings.values() for name in names}
        for write, path in writes:
            if problem := problems[sites[write.item.instance_site.instance]]:
                self.mistakes.append(((*path, "site"), problem))


def _composed(name: str) -> str:
    """An editor may save `ö` as two characters, which must not rename a cluster."""
    return unicodedata.normalize("NFC", name)


def _setting(values: Values) -> pb.RegistryItem:
    [(name, value)] = values.items()
    return pb.RegistryItem(setting=pb.Setting(name=name, value=value))


def _text(name: str, value: object) -> str:
    match shown := file_value(name, value):
        case None:
            return _NOT_SET
        case bool():
            return str(shown).lower()
        case list():
            return ", ".join(shown)
    return str(shown)
