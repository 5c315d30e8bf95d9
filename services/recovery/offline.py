"""`python -m services.recovery.offline`: plans a recovery from a topology file, without any service or server.

    offline --failed HOST:PORT [--kind KIND] [--target HOST:PORT] [--any-target] FILE

Prints the plan that the recovery service would make of this topology as one JSON object, a
`primacy.recovery.v1.Plan`: `successor`, `candidates` in order with verdict and reason, `steps`, and so on. FILE is
protobuf JSON of a `TopologySnapshot`, as `primacy topology --output json` writes it; `-` is standard input. Beside the
snapshot's own fields it may have `policy`, a `primacy.consensus.v1.Policy`, and those that `primacy cluster analyze`
reads. Files written by discovery are complete for every reachable instance. In handwritten files, omitted values have
these defaults:

- no instance has a reading: all respond, except the failed one;
- `log_bin` and `log_replica_updates`: on, as in the servers;
- flavor, version and binary log format: those of most other instances;
- replication threads run, unless they have an error; an instance is writable if it has no source;
- a channel without `gtid_positioning` uses what its other fields show: `using_gtid`, else file and offset if it has a
  position, else GTID.

Exit codes: 0 planned; 1 the recovery is not possible, and the plan has the reason; 2 the arguments or the file are not
valid: standard error names the field, and standard output is empty; 3 the instance is not in the file.
"""

import argparse
import json
import sys
from collections import Counter
from collections.abc import Callable, Iterable, Sequence
from copy import replace
from datetime import UTC, datetime, timedelta
from functools import partial
from typing import Any, Final

from google.protobuf import json_format
from primacy.consensus.v1 import registry_pb2

from services.recovery.core.model.cluster.cluster import Cluster
from services.recovery.core.model.cluster.situation import Situation
from services.recovery.core.model.plan import Plan
from services.recovery.core.model.step import RecoveryKind
from services.recovery.core.procedures.engine.dry_run import plan
from services.recovery.core.procedures.engine.planning import choose_kind_if_dead
from services.recovery.messages.convert import plan_to_proto
from services.shared.offline.offline_file import (
    POLICY,
    complete_readings,
    problem_of,
    read_offline_file,
    read_text,
    taken_time,
)
from services.shared.offline.snapshot_file import SnapshotFile, SnapshotFileError
from services.shared.registry.policy import LossRule, Policy, invalid_fields, values_of
from services.shared.topology.channel import ReplicationChannel, ThreadState
from services.shared.topology.instance import Instance
from services.shared.topology.key import InstanceKey
from services.shared.topology.reading import Reading
from services.shared.topology.server import Flavor
from services.shared.topology.snapshot import TopologySnapshot


def with_omitted(
    file: SnapshotFile, snapshot: TopologySnapshot, failed: InstanceKey | None, taken: datetime
) -> TopologySnapshot:
    """Return the snapshot of a file with default values added.

    Args:
        failed: The failed instance; None = all are healthy.
    """
    instances = snapshot.instances
    has_readings = any(file.says(key, "reading") for key in instances)
    flavor = _usual(instance.flavor for instance in instances.values()) or Flavor.MYSQL
    version = _usual(instance.version for instance in instances.values() if instance.has_flavor(flavor)) or ""
    binlog_format = _usual(instance.binlog_format for instance in instances.values()) or ""
    answers = Reading(last_checked_time=taken, last_seen_time=taken, last_check_valid=True)

    def complete(instance: Instance) -> Instance:
        return replace(
            instance,
            flavor=instance.flavor or flavor,
            version=instance.version or (version if instance.flavor is None or instance.has_flavor(flavor) else ""),
            binlog_format=instance.binlog_format or binlog_format,
            reading=instance.reading if has_readings or instance.key == failed else answers,
            log_bin=not instance.lacks_binary_log,
            log_replica_updates=not instance.omits_replicated_from_log,
            read_only=bool(instance.channels) if instance.read_only is None else instance.read_only,
            channels=tuple(
                _complete(channel, partial(file.channel_says, instance.key, channel.name))
                for channel in instance.channels
            ),
        )

    return replace(snapshot, instances={key: complete(instance) for key, instance in instances.items()})


def _usual[Value](values: Iterable[Value]) -> Value | None:
    counts = Counter(value for value in values if value)
    return max(counts, key=lambda value: (counts[value], str(value)), default=None)


def _complete(channel: ReplicationChannel, says: Callable[[str], bool]) -> ReplicationChannel:
    by_position = channel.read_position is not None or channel.executed_position is not None
    by_gtid = channel.using_gtid.lower() != "no" if channel.using_gtid else not by_position
    defaults: dict[str, Any] = {
        "io_state": _state(channel.io_errno),
        "sql_state": _state(channel.sql_errno),
        "gtid_positioning": by_gtid,
    }
    return replace(channel, **{name: value for name, value in defaults.items() if not says(name)})


def _state(errno: int) -> ThreadState:
    return ThreadState.OFF if errno else ThreadState.ON


_WINDOW: Final = timedelta(seconds=6)
"""Time after a good reading during which a hanging probe leaves an instance valid; the default of discovery."""


def read_case(text: str, failed: InstanceKey, *, healthy: bool = False) -> Situation:
    """Return the situation in a file as the input of a plan.

    Args:
        healthy: It did not fail: the plan needs a working instance.

    Raises:
        SnapshotFileError: The file is not valid, or its policy contradicts itself.
    """
    file = read_offline_file(text)
    message = file.more.get(POLICY, registry_pb2.Policy())
    assert isinstance(message, registry_pb2.Policy)
    policy = Policy(**values_of(message))
    for field, problem in invalid_fields(message):
        raise SnapshotFileError((POLICY, field), problem)
    if policy.max_lost_transactions is not None and policy.loss_rule is not LossRule.BOUNDED:
        raise SnapshotFileError((POLICY, "max_lost_transactions"), "belongs to the loss rule `bounded`")
    taken = taken_time(file.snapshot) or datetime.fromtimestamp(0, UTC)
    snapshot = with_omitted(file, complete_readings(file, _WINDOW, taken), None if healthy else failed, taken)
    return Situation(Cluster(snapshot=snapshot, policy=policy), failed, taken)


EXIT_REFUSED: Final = 1
EXIT_USAGE: Final = 2
EXIT_UNKNOWN: Final = 3
_KINDS: Final = {kind.value.replace("_", "-"): kind for kind in RecoveryKind}
_OF_HEALTHY: Final = (
    RecoveryKind.SWITCHOVER,
    RecoveryKind.READ_ONLY_PRIMARY,
    RecoveryKind.RESTARTED_PRIMARY,
    RecoveryKind.RECONCILE,
    RecoveryKind.DEGRADE,
)
"""Kinds that are planned for a running primary."""


def main(arguments: Sequence[str] | None = None) -> int:
    given = _parser().parse_args(arguments)
    try:
        situation = read_case(read_text(given.file), given.failed, healthy=_KINDS.get(given.kind) in _OF_HEALTHY)
    except (OSError, UnicodeDecodeError, SnapshotFileError) as error:
        return _fail(f"{given.file}: {problem_of(error)}", EXIT_USAGE)
    if given.failed not in situation.snapshot.instances and not situation.replicas:
        return _fail(f"{given.failed} is not in {given.file}, and no server there replicates from it", EXIT_UNKNOWN)
    planned = plan(_asked(situation, given))
    sys.stdout.write(_json(planned) + "\n")
    return 0 if planned.successor is not None and planned.refusal is None else EXIT_REFUSED


def _asked(situation: Situation, given: argparse.Namespace) -> Situation:
    kind = _KINDS[given.kind] if given.kind else choose_kind_if_dead(situation)
    return replace(situation, kind=kind, target=given.target).with_options(choose_successor=given.any_target)


def _json(planned: Plan) -> str:
    values = json_format.MessageToDict(
        plan_to_proto(planned), preserving_proto_field_name=True, always_print_fields_with_no_presence=True
    )
    return json.dumps(values, ensure_ascii=False)


def _fail(problem: str, code: int) -> int:
    sys.stderr.write(f"plan: {problem}\n")
    return code


def _parser() -> argparse.ArgumentParser:
    parser = argparse.ArgumentParser(
        prog="python -m services.recovery.offline", description="Plan a recovery of a topology in a file."
    )
    parser.add_argument("file", metavar="FILE", help="TopologySnapshot in protobuf JSON; - for standard input")
    parser.add_argument("--failed", required=True, type=InstanceKey.parse, metavar="HOST:PORT")
    parser.add_argument("--kind", choices=sorted(_KINDS), help="default: chosen by its role in the topology")
    parser.add_argument("--target", type=InstanceKey.parse, metavar="HOST:PORT", help="the replica to promote")
    parser.add_argument(
        "--any-target", action="store_true", help="switchover: choose the best replica if none is named"
    )
    return parser


if __name__ == "__main__":
    sys.exit(main())
