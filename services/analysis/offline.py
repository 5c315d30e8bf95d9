"""`python -m services.analysis.offline FILE`: analyses a topology file without contacting any service or server.

Prints one line for each finding, in list order; with `--output json`, one JSON object per line:

    {"instance": "db0:3306", "code": "DEAD_PRIMARY", "orchestrator_code": "DeadMaster", "actionable": true,
     "structure_warnings": ["NoLoggingReplicasStructureWarning"], "description": "…", …}

Without `--downtimed`, findings of instances in downtime are left out, as are findings about replicas that are all in
downtime. Without `--healthy`, healthy instances are left out. With `--advice`, notices follow; they have `advice` in
place of a code.

The file is a `TopologySnapshot` in protobuf JSON with two more members: `settings` (`AnalysisSettings`) and `memory`
(`AnalysisMemory`). Values that discovery derives may be left out: whether the last check of an instance is valid, its
depth in the replication tree, whether it is a co-primary, and its cluster. Values in the file take precedence.

Exit codes: 0 the file was analysed, with or without findings; 2 invalid arguments or an invalid file: standard error
names the field, and standard output is empty.
"""

import argparse
import json
import sys
from collections.abc import Iterator, Mapping, Sequence
from copy import replace
from dataclasses import asdict, dataclass
from datetime import datetime, timedelta
from typing import Any, Final

from google.protobuf import duration_pb2
from primacy.analysis.v1 import analysis_pb2 as pb
from primacy.consensus.v1 import registry_pb2

from services.analysis.core.analyst import Analyst
from services.analysis.core.description import advice_for
from services.analysis.core.kinds import NOTICES, Notice, consequence_of
from services.analysis.core.model import AnalysisLimits, Finding, InstanceMemory
from services.analysis.core.registry import limits_with_policy
from services.analysis.core.view import with_clusters
from services.shared.mapping import duration_from_proto, time_from_proto
from services.shared.offline.offline_file import (
    MEMORY,
    POLICY,
    SETTINGS,
    complete_readings,
    problem_of,
    read_offline_file,
    read_text,
    taken_time,
)
from services.shared.offline.snapshot_file import Path, SnapshotFile, SnapshotFileError, wrong_time
from services.shared.runtime.clock import utc_now
from services.shared.runtime.config.patterns import parse_host_patterns
from services.shared.topology.channel import BinlogPosition
from services.shared.topology.findings import FindingKind
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.snapshot import TopologySnapshot
from services.shared.topology.value import altered


@dataclass(frozen=True, slots=True)
class Case:
    """The content of a file."""

    snapshot: TopologySnapshot
    limits: AnalysisLimits
    memories: tuple[InstanceMemory, ...]
    now: datetime


def read_case(text: str, now: datetime) -> Case:
    """Parse the text of a file.

    Args:
        now: The time to use if the file contains none.

    Raises:
        SnapshotFileError: The file is invalid; the message names the field.
    """
    file = read_offline_file(text)
    settings = file.more.get(SETTINGS, pb.AnalysisSettings())
    memory = file.more.get(MEMORY, pb.AnalysisMemory())
    policy = file.more.get(POLICY, registry_pb2.Policy())
    assert isinstance(policy, registry_pb2.Policy)
    assert isinstance(settings, pb.AnalysisSettings)
    assert isinstance(memory, pb.AnalysisMemory)
    taken = taken_time(file.snapshot) or now
    snapshot = _complete(file, _window(settings), taken)
    return Case(snapshot, limits_with_policy(_limits(settings), policy), tuple(_memories(memory, file)), taken)


def _limits(settings: pb.AnalysisSettings) -> AnalysisLimits:
    filters = "recovery_ignore_hostname_filters"
    for number, pattern in enumerate(settings.recovery_ignore_hostname_filters):
        try:
            parse_host_patterns([pattern])
        except ValueError as error:
            raise SnapshotFileError(("settings", filters, number), str(error)) from None
    locked = settings.reasonable_locked_semi_sync
    return AnalysisLimits(
        lag=_duration(settings, "reasonable_replication_lag", AnalysisLimits().lag),
        locked_semi_sync=duration_from_proto(locked) if settings.HasField("reasonable_locked_semi_sync") else None,
        enforce_exact_semi_sync_replicas=settings.enforce_exact_semi_sync_replicas,
        recover_read_only_primary=settings.recover_read_only_primary,
        reduce=settings.reduce_analysis_count if settings.HasField("reduce_analysis_count") else True,
        ignored_hosts=tuple(settings.recovery_ignore_hostname_filters),
    )


def _duration(settings: pb.AnalysisSettings, name: str, default: timedelta) -> timedelta:
    value: duration_pb2.Duration = getattr(settings, name)
    return duration_from_proto(value) if settings.HasField(name) else default  # type: ignore[arg-type]


def _memories(memory: pb.AnalysisMemory, file: SnapshotFile) -> Iterator[InstanceMemory]:
    for number, entry in enumerate(memory.instances):
        path: Path = ("memory", "instances", number)
        try:
            key = InstanceKey.parse(entry.instance)
        except ValueError as error:
            raise SnapshotFileError((*path, "instance"), str(error)) from None
        instance = file.snapshot.instances.get(key)
        if instance is None:
            raise SnapshotFileError((*path, "instance"), f"{key} is not among the instances")
        for place, problem in wrong_time(entry, "suspect_time", path):
            raise SnapshotFileError(place, problem)
        position = BinlogPosition(entry.suspected_position.file, entry.suspected_position.position)
        if entry.HasField("suspect_time") and instance.binlog_position is None:
            problem = f"{key} has no binlog_position, so its position since then is unknown"
            raise SnapshotFileError((*path, "suspect_time"), problem)
        yield InstanceMemory(
            key,
            position if entry.HasField("suspected_position") else instance.binlog_position,
            time_from_proto(entry.suspect_time) if entry.HasField("suspect_time") else None,
            pseudo_gtid=entry.pseudo_gtid,
        )


def _window(settings: pb.AnalysisSettings) -> timedelta:
    """Return for how long after a successful probe an instance stays valid while the next probe hangs."""
    poll = _duration(settings, "instance_poll", timedelta(seconds=5))
    return poll + _duration(settings, "reasonable_instance_check", timedelta(seconds=1))


def _complete(file: SnapshotFile, window: timedelta, taken: datetime) -> TopologySnapshot:
    """Fill in the derived values that the file leaves out."""
    read = complete_readings(file, window, taken)
    instances = read.instances
    depths = _Depths(instances, read)
    completed = {
        key: altered(
            instance,
            co_primary=instance.co_primary
            if file.says(key, "co_primary")
            else _reads_from_its_replica(instance, instances),
            depth=instance.depth if file.says(key, "depth") else depths.of(key),
            # A position without a timestamp is the current one, like every other value in the file.
            binlog_position_time=instance.binlog_position_time or taken,
        )
        for key, instance in instances.items()
    }
    return with_clusters(replace(read, instances=completed))


def _reads_from_its_replica(instance: Instance, instances: Mapping[InstanceKey, Instance]) -> bool:
    return any(instance.key in instances[source].sources for source in instance.sources if source in instances)


class _Depths:
    """The depth of instances: 0 for a primary, else the depth of the first source + 1; unknown in a ring of three."""

    def __init__(self, instances: Mapping[InstanceKey, Instance], snapshot: TopologySnapshot) -> None:
        self._instances = instances
        self._named = {cluster.primary for cluster in snapshot.clusters.values()}
        self._named_as = {cluster.alias for cluster in snapshot.clusters.values()}
        self._known: dict[InstanceKey, int | None] = {}

    def of(self, key: InstanceKey) -> int | None:
        """Return the depth of an instance; None if its chain of sources leads to an unknown instance."""
        way: list[InstanceKey] = []
        depth: int | None = None
        at: InstanceKey | None = key
        while at is not None and at not in self._known and at not in way:
            way.append(at)
            at = self._source(at)
            depth = -1 if at is None else None
        if at is not None:
            depth = self._known.get(at)
        for member in reversed(way):
            depth = None if depth is None else depth + 1
            self._known[member] = depth
        return self._known[key]

    def _source(self, key: InstanceKey) -> InstanceKey | None:
        """Return the source that determines the depth of an instance; None if it is the top of its tree."""
        instance = self._instances.get(key)
        if instance is None:
            return key  # A ring: its members have no depth.
        sources = instance.sources
        if not sources:
            return None
        other = self._instances.get(sources[0])
        if other is not None and other.sources[:1] == (key,) and self._is_top(instance, other):
            return None
        return sources[0]

    def _is_top(self, one: Instance, other: Instance) -> bool:
        """Return whether the cluster is named after `one` of the two co-primaries."""

        def rank(instance: Instance) -> tuple[bool, bool, bool, InstanceKey]:
            named = instance.key in self._named
            return (not named, str(instance.key) not in self._named_as, instance.read_only is not False, instance.key)

        return rank(one) < rank(other)


EXIT_USAGE: Final = 2


def main(arguments: Sequence[str] | None = None) -> int:
    given = _parser().parse_args(arguments)
    try:
        case = read_case(read_text(given.file), utc_now())
    except (OSError, UnicodeDecodeError, SnapshotFileError) as error:
        sys.stderr.write(f"analyze: {given.file}: {problem_of(error)}\n")
        return EXIT_USAGE
    analyst = _analyst_of(case)
    findings = _sorted_findings(analyst, case.now, downtimed=given.downtimed, healthy=given.healthy)
    advice = analyst.notices(case.now) if given.advice else ()
    json_wanted = given.output == "json"
    lines = [*map(_as_json if json_wanted else _as_text, findings)]
    lines += map(_advice_as_json if json_wanted else _advice_as_text, advice)
    sys.stdout.write("".join(f"{line}\n" for line in lines))
    return 0


def _analyst_of(case: Case) -> Analyst:
    analyst = Analyst(case.limits)
    analyst.take(case.snapshot, case.now)
    analyst.take_over(case.memories, case.now)
    return analyst


def _sorted_findings(analyst: Analyst, now: datetime, *, downtimed: bool, healthy: bool) -> list[Finding]:
    """Return the findings in list order.

    Args:
        downtimed: Include findings that are skipped because of a downtime.
        healthy: Include analysed instances without a problem.
    """
    findings = analyst.findings()
    if healthy:
        findings = (*findings, *analyst.healthy(now))
    shown = (finding for finding in findings if downtimed or not finding.skippable)
    return sorted(shown, key=lambda finding: finding.place)


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(prog="python -m services.analysis.offline", description="Analyse a topology file.")
    parser.add_argument("file", metavar="FILE", help="TopologySnapshot in protobuf JSON; - for standard input")
    parser.add_argument("--output", choices=("text", "json"), default="text")
    parser.add_argument("--downtimed", action="store_true", help="include findings of instances in downtime")
    parser.add_argument("--healthy", action="store_true", help="include healthy instances")
    parser.add_argument("--advice", action="store_true", help="include notices")
    return parser


def _advice_as_text(notice: Notice) -> str:
    text = "; ".join(filter(None, (notice.seen, notice.advice.text)))
    return f"{notice.instance} (cluster {notice.cluster_id}): {NOTICES[notice.kind]}\n  {text}"


def _advice_as_json(notice: Notice) -> str:
    fields = {
        "instance": str(notice.instance),
        "advice": notice.kind.name,
        "description": f"{NOTICES[notice.kind]}: {notice.seen}",
        "remedy": notice.advice.text,
        "cluster_id": notice.cluster_id,
    }
    return json.dumps(fields, ensure_ascii=False)


def _as_text(finding: Finding) -> str:
    words = [finding.kind.code] if finding.kind is not FindingKind.NO_PROBLEM or not finding.warnings else []
    summary = ", ".join([*words, *(warning.name.lower().replace("_", "-") for warning in finding.warnings)])
    marks = " [in downtime]" if finding.skippable else ""
    return f"{finding.instance} (cluster {_cluster(finding)}): {summary}{marks}\n  {finding.description}"


def _cluster(finding: Finding) -> str:
    return finding.cluster_alias or finding.cluster_id or str(finding.instance)


def _as_json(finding: Finding) -> str:
    recovery = consequence_of(finding.kind).recovery
    fields: dict[str, Any] = {
        "instance": str(finding.instance),
        "code": finding.kind.name,
        "orchestrator_code": finding.kind.orchestrator_code,
        "actionable": finding.actionable,
        "structure_warnings": [warning.orchestrator_name for warning in finding.warnings],
        "description": finding.description,
        "cluster_id": finding.cluster_id,
        "cluster_alias": finding.cluster_alias,
        "instance_type": finding.instance_type.value,
        "recovery": recovery.name if recovery is not None else "",
        "registered": consequence_of(finding.kind).registered,
        "way_out": advice_for(finding.kind, finding).text,
        "emergencies": [action.name for action in consequence_of(finding.kind).emergency],
        "downtimed": finding.downtimed,
        "replicas_downtimed": finding.replicas_downtimed,
        "counts": asdict(finding.counts),
        "replicas": [str(key) for key in finding.replicas],
    }
    return json.dumps(fields, ensure_ascii=False)


if __name__ == "__main__":
    sys.exit(main())
