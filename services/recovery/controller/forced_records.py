"""Lets the leader record the writes that an operator has forced without it; see `repair/forced_writes.py`."""

from copy import replace
from datetime import datetime, timedelta
from functools import partial
from typing import Final

from services.recovery.controller.node import RecoveryNode
from services.recovery.controller.recoveries import NO_BLOCK, Work
from services.recovery.core.model.cluster.starts import Start
from services.recovery.core.model.recovery import Recovery, RecoveryOptions
from services.recovery.core.model.servers.record import ClusterRecord
from services.recovery.core.model.step import RecoveryKind, RecoveryState, StepState
from services.recovery.core.model.steps.configure import record_degradation_step
from services.recovery.core.procedures.repair.forced_writes import ForcedWrites, note_forced_rival
from services.recovery.core.rules.decision.decision import Action, Decision, Row
from services.shared.runtime.clock import utc_now
from services.shared.topology.instance import Instance
from services.shared.topology.role import Role

_FENCE_WAIT: Final = timedelta(seconds=10)
"""How long a replaced primary keeps the role `deposed`, for its fence. No rule fences a `rival`."""
_REPORT_WAIT: Final = timedelta(seconds=15)


class ForcedRecords:
    """Chooses when an order is recorded. That precedes all other work, which may rely on the wait for replicas."""

    def __init__(self, node: RecoveryNode) -> None:
        self._node = node
        self._seen_times: dict[str, datetime] = {}

    def find_work(self, record: ClusterRecord, decision: Decision) -> Work | None:
        """Return the recording that replaces `decision`; None if no order is due."""
        orders = self._node.leaderless.list_unrecorded(self._node.state.journal.records)
        order = next((order for order in orders if order.cluster_id == record.cluster_id), None)
        if order is None:
            return None
        member = record.member(order.server_uuid)
        is_new = utc_now() < self._seen_times.setdefault(order.order_id, utc_now()) + _FENCE_WAIT
        is_harmless = decision.procedure is None or decision.procedure.is_fence
        if member is not None and member.role is Role.DEPOSED and is_new and is_harmless:
            return None
        return partial(self._record, order, record)

    def awaits_report(self, action: Action) -> bool:
        """Return whether a rebuild must wait, because a silent node may have forced writes on that server.

        When a partition ends, the leader reaches and fences the old primary seconds before it reaches that node.
        """
        fence_time = self._node.state.changed_times.get(action.server)
        if action.row is not Row.AUTOMATIC_REBUILD or fence_time is None:
            return False
        return bool(self._node.leaderless.silent_nodes) and utc_now() < fence_time + _REPORT_WAIT

    async def _record(self, order: ForcedWrites, record: ClusterRecord) -> None:
        node = self._node
        if (token := node.token) is None:
            return
        member = record.member(order.server_uuid) or record
        if order.read_only_start:
            node.state.note_start(member.endpoint, Start(order.read_only_start, is_read_only=True))
        outcome = f"{order.owner} forced its writes at {order.since}, when the nodes had no leader"
        step = record_degradation_step(Instance(member.endpoint))
        step = replace(step, number=1, state=StepState.DONE, start_time=utc_now(), outcome=outcome)
        if order.server_uuid != record.server_uuid:
            step = replace(step, operations=(), purpose="record the writes of a replaced primary")
        recovery = Recovery(
            order.order_id,
            RecoveryKind.DEGRADE,
            record.cluster_id,
            member.endpoint,
            started_by=order.owner,
            start_time=utc_now(),
            node=node.name,
            cluster_alias=node.state.alias_of(record),
            failed_server_uuid=order.server_uuid,
            description=outcome,
            options=RecoveryOptions(reason=order.reason),
            steps=(step,),
            fencing_token=token,
            expected_version=record.version,
        )
        rival = note_forced_rival(order, record)
        node.state.note_record(await node.consensus.register(recovery, [step], NO_BLOCK, 0, [rival] if rival else []))
        ended = replace(recovery, state=RecoveryState.SUCCEEDED, end_time=utc_now())
        node.state.note_record(await node.consensus.close(ended))
