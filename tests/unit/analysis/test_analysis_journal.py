"""What the journal says of recoveries that have ended."""

from typing import Any

from primacy.consensus.v1 import journal_pb2
from primacy.recovery.v1 import recovery_pb2

from services.analysis.clients import ended_in
from services.analysis.core.registry import Consequences
from services.shared.mapping import time_to_proto
from services.shared.topology.convert import key_to_proto
from tests.unit.analysis.builders import PRIMARY, at


def record(
    kind: recovery_pb2.RecoveryKind.ValueType, begun: float, ended: float, **fields: Any
) -> journal_pb2.RecoveryRecord:
    """Return a record of a recovery that has ended."""
    recovery = recovery_pb2.Recovery(kind=kind, instance=key_to_proto(PRIMARY), **fields)
    return journal_pb2.RecoveryRecord(
        register_time=time_to_proto(at(begun)),
        close_time=time_to_proto(at(ended)),
        data=recovery.SerializeToString(),
    )


def test_what_a_recovery_did_follows_from_its_kind_and_state() -> None:
    succeeded, failed = recovery_pb2.Recovery.STATE_SUCCEEDED, recovery_pb2.Recovery.STATE_FAILED
    told = [
        next(ended_in([record(kind, 5, 6, state=state)])).consequences
        for kind, state in (
            (recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY, succeeded),
            (recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY, failed),
            (recovery_pb2.RECOVERY_KIND_FENCE, succeeded),
            (recovery_pb2.RECOVERY_KIND_REJOIN, succeeded),
            (recovery_pb2.RECOVERY_KIND_DEAD_INTERMEDIATE, succeeded),
        )
    ]
    c = Consequences
    assert told == [c.REPLACED, c.OTHER, c.FENCED, c.REJOINED, c.OTHER]


def test_what_no_client_was_told_of_is_not_lost() -> None:
    bounded = recovery_pb2.Loss(state=recovery_pb2.Loss.STATE_BOUNDED, gtid_set="a:1-9")
    none = recovery_pb2.Loss(state=recovery_pb2.Loss.STATE_PROVEN_NONE, gtid_set="a:1-9")
    extra = recovery_pb2.ExtraTransactions(never_acknowledged="a:9", possibly_acknowledged="a:7", unknown="a:8")
    failover = recovery_pb2.RECOVERY_KIND_DEAD_PRIMARY
    told = [
        record(failover, 5, 6, loss=bounded),
        record(failover, 5, 6, loss=none),
        record(failover, 5, 6, extra=extra),
    ]
    assert [(each.lost, each.harmless) for each in ended_in(told)] == [("a:1-9", ""), ("", ""), ("a:7,a:8", "a:9")]


def test_loss_of_a_rival_is_not_that_of_the_failed_primary() -> None:
    rival = recovery_pb2.RivalTransactions(instance="rival:3306", server_uuid="b", gtid_set="0-8-101-105")
    loss = recovery_pb2.Loss(gtid_set="0-8-101-105", rivals=[rival], primary_gtid_set="0-9-101-104")
    (ended,) = ended_in([record(recovery_pb2.RECOVERY_KIND_FORCED_FAILOVER, 5, 6, loss=loss)])
    assert ended.lost == "0-9-101-104"
    assert [(rival.instance.host, rival.lost) for rival in ended.rivals] == [("rival", "0-8-101-105")]


def test_a_record_that_cannot_be_read_is_passed_over() -> None:
    assert not list(ended_in([journal_pb2.RecoveryRecord(data=b"\xff")]))
