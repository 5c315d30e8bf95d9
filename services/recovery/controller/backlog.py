"""Reads the backlog of a stopped replica and the free space for it; see `core/procedures/repair/batches.py`."""

import asyncio
from pathlib import PurePosixPath
from typing import Final

from primacy.recovery.v1.health_pb2 import AgentReport

from services.recovery.controller.node import RecoveryNode
from services.recovery.core.model.binary_logs import LogDisk
from services.recovery.core.model.change import ChangeKind, ChangeRequest
from services.recovery.core.model.cluster.situation import instance_of
from services.recovery.core.model.step import StepState
from services.recovery.core.model.steps.command import StepResult
from services.recovery.core.model.steps.preflight import BacklogCommand, DiskResult
from services.recovery.core.procedures.changes.purge_policy import sum_sizes
from services.recovery.core.procedures.repair.batches import count_batch_files
from services.recovery.core.safety.binary_logs import find_backlog
from services.shared.runtime.config.values import size_text

REPORT_S: Final = 3.0
"""An agent reads its disks every 2 s, and reports every second."""


async def measure_backlog(command: BacklogCommand, node: RecoveryNode) -> StepResult:
    """Return a `DiskResult`, or a plain result if the backlog or the free space is unknown."""
    assert command.instance is not None
    assert command.step.source is not None
    executor, key = node.executor, command.instance.key
    source = instance_of(node.state.snapshot, command.step.source)
    policy = node.policies.policy(command.recovery.cluster_id, key)

    def read_disk(log_directory: str) -> LogDisk | None:
        report = node.agents.reports().get(key)
        return None if report is None or report.silent else disk_of(report, log_directory)

    async def read() -> StepResult:
        replica = await executor.read(instance_of(node.state.snapshot, key))
        request = ChangeRequest(ChangeKind.PURGE_BINARY_LOGS, key, min_log_age=policy.purge_logs_older_than)
        own, of_source = await asyncio.gather(
            executor.details(request, replica), executor.details(ChangeRequest(request.kind, source.key), source)
        )
        backlog, disk = find_backlog(replica, of_source.binary_logs), read_disk(own.log_directory)
        if disk is None or not backlog:
            return command.done("its backlog or its free space is unknown", replica)
        outcome = (
            f"its backlog is up to {size_text(sum_sizes(backlog))}, and its disk has {size_text(disk.free_bytes)} free"
        )
        return DiskResult(
            command.step.number,
            StepState.DONE,
            outcome,
            reading=replica,
            logs=own.binary_logs,
            backlog=backlog,
            disk=disk,
            policy=policy,
        )

    if read_disk("") is None:
        return command.done("no agent reports its free space")
    result = await read()
    if isinstance(result, DiskResult) and count_batch_files(result.backlog, result.disk.free_bytes // 2):
        await asyncio.sleep(REPORT_S)  # The agent's report may predate the server's start, or the last batch.
        return await read()
    return result


def disk_of(report: AgentReport, log_directory: str) -> LogDisk | None:
    """Return the file system with the binary logs; the fullest one if the agent knows it by another path."""
    names = [name for name in report.size_bytes if PurePosixPath(name) == PurePosixPath(log_directory)]
    name = min(names or sorted(report.size_bytes), key=lambda name: report.free_percent.get(name, 0), default=None)
    return None if name is None else LogDisk(name, report.size_bytes[name], report.free_percent.get(name, 0))
