"""Which readings show a gateway without a leader that the primary was not replaced."""

from copy import replace
from datetime import UTC, datetime, timedelta
from typing import Any

import pytest
from google.protobuf.timestamp_pb2 import Timestamp
from primacy.topology.v1 import topology_pb2 as pb

from services.gateway.directory import PublishedPrimary
from services.gateway.evidence import Evidence, evidence_about, is_safe_to_keep, list_members_to_probe
from services.shared.registry.durability import AFTER_SYNC, NO_FALLBACK
from services.shared.registry.policy import Durability, Policy
from services.shared.topology.convert import instance_from_proto, snapshot_from_proto
from services.shared.topology.server import CommitWait, SemiSync, WaitCause
from tests.support.recovery.topologies import primary, replica

NOW = datetime(2026, 1, 1, tzinfo=UTC)
SECOND = timedelta(seconds=1)
PRIMARY = PublishedPrimary("c1", "shop", "p:3306", 2)
WAITS = SemiSync(
    clients=1,
    source_enabled=True,
    source_status=True,
    waits_without_replicas=True,
    timeout=NO_FALLBACK,
    wait_point=AFTER_SYNC,
)


def server(host: str, source: str = "p", silent_s: int = 0, io: str = "ON", **facts: Any) -> pb.Instance:
    seen = Timestamp(seconds=int(NOW.timestamp()) - silent_s)
    reading = pb.Reading(
        last_check_valid=not silent_s, last_seen_time=seen, first_missed_time=seen if silent_s else None
    )
    member = pb.Instance(endpoint=f"{host}:3306", reading=reading, **facts)
    if source:
        member.channels.add(source=f"{source}:3306", io_state=f"THREAD_STATE_{io}")
    return member


def overdue(member: pb.Instance, age_s: int = 20) -> pb.Instance:
    """Return a member that a slow node has not probed for some time."""
    member.reading.last_seen_time.seconds -= age_s
    return member


def evidence_of(*others: pb.Instance, grace_s: int = 0) -> Evidence:
    snapshot = pb.TopologySnapshot(instances=[server("p", ""), *others])
    snapshot.snapshot_time.FromDatetime(NOW)
    return evidence_about(
        PRIMARY,
        snapshot_from_proto(snapshot),
        max_age=4 * SECOND,
        grace=grace_s * SECOND,
        lost_before=NOW - 50 * SECOND,
    )


@pytest.mark.parametrize(
    ("others", "is_kept"),
    [
        pytest.param([], True, id="no-replicas"),
        pytest.param([server("a"), server("b", "a")], True, id="chain"),
        pytest.param([server("a"), server("b", io="OFF")], True, id="stopped-for-a-backup"),
        pytest.param([server("a", io="OFF"), server("b", io="CONNECTING")], False, id="none-connected"),
        pytest.param([server("a"), server("b", silent_s=2)], False, id="cut-with-a-local-replica"),
        pytest.param([server("a"), server("b", silent_s=60)], True, id="replica-failed-earlier"),
        pytest.param([server("b", silent_s=60)], False, id="only-replica-failed-earlier"),
        pytest.param([server("b", silent_s=2, promotion_rule=pb.PROMOTION_RULE_MUST_NOT)], True, id="must-not"),
        pytest.param([server("b", silent_s=2, log_bin=False)], True, id="no-binary-log"),
        pytest.param([server("a"), server("b", "")], False, id="promoted"),
        pytest.param([server("a"), server("b", io="OFF", channels_left_over=True)], False, id="promoted-with-channel"),
        pytest.param([server("former", "", silent_s=2, role=pb.ROLE_DEPOSED)], True, id="dead-former-primary"),
        pytest.param([server("former", "", silent_s=2, role=pb.ROLE_CLAIMED)], False, id="being-promoted"),
        pytest.param([server("former", "", read_only=True, role=pb.ROLE_FENCED)], True, id="fenced-former-primary"),
        pytest.param(
            [server("a"), server("former", silent_s=2, role=pb.ROLE_FENCED)], False, id="rejoined-former-primary"
        ),
        pytest.param([server("a", "", group=pb.GroupState(name="g"))], True, id="galera"),
    ],
)
def test_primary_is_kept_only_on_evidence(others: list[pb.Instance], is_kept: bool) -> None:
    evidence = evidence_of(*others)
    assert (not evidence.doubt, evidence.followed_time == NOW) == (is_kept, is_kept), evidence


@pytest.mark.parametrize("member", [server("a"), server("a", io="OFF"), server("a", "")])
def test_old_reading_without_a_missed_probe_proves_nothing(member: pb.Instance) -> None:
    assert evidence_of(overdue(member), server("b")) == Evidence()


@pytest.mark.parametrize("relays", ["m", "mn"])
def test_relays_that_must_not_be_promoted_are_probed_and_awaited(relays: str) -> None:
    never: dict[str, Any] = {"promotion_rule": pb.PROMOTION_RULE_MUST_NOT}
    chain = [server(relay, source, **never) for relay, source in zip(relays, f"p{relays}", strict=False)]
    leaf, bystander = server("l", relays[-1]), server("x", io="OFF", **never)
    members = list(map(instance_from_proto, [server("p", ""), *chain, leaf, bystander]))
    assert [member.key.host for member in list_members_to_probe(PRIMARY, members)] == ["l", *reversed(relays)]
    assert evidence_of(*chain, leaf) == Evidence(followed_time=NOW)
    assert evidence_of(overdue(chain[0]), *chain[1:], leaf) == Evidence()
    assert evidence_of(server("m", io="CONNECTING", **never), *chain[1:], leaf).doubt


def test_replicas_that_an_operator_has_stopped_are_no_sign_of_a_failover() -> None:
    stopped, frozen = server("a", io="OFF", read_only=True), server("b", io="OFF", read_only=True)
    stopped.channels[0].sql_state, frozen.channels[0].sql_state = pb.THREAD_STATE_OFF, pb.THREAD_STATE_ON
    assert evidence_of(stopped) == Evidence()
    assert evidence_of(stopped, frozen).doubt
    assert evidence_of(stopped, server("b", silent_s=60)).doubt
    stopped.read_only = False
    assert evidence_of(stopped).doubt


def test_grace_period_of_a_replica_that_failed_earlier_begins_with_the_loss_of_the_quorum() -> None:
    assert evidence_of(server("a", silent_s=600), grace_s=51) == Evidence()
    assert evidence_of(server("a", silent_s=600), grace_s=50).doubt


@pytest.mark.parametrize(
    ("primary_silent_s", "replica_silent_s", "lost_before", "is_doubted"),
    [
        pytest.param(60, 60, NOW - 50 * SECOND, False, id="out-of-reach-before-the-leader-was-lost"),
        pytest.param(60, 60, None, False, id="out-of-reach-after-a-restart"),
        pytest.param(40, 40, NOW - 50 * SECOND, True, id="lost-with-the-leader"),
        pytest.param(60, 40, NOW - 50 * SECOND, True, id="primary-failed-earlier"),
        pytest.param(0, 60, None, True, id="restart-next-to-the-primary"),
    ],
)
def test_node_that_has_long_reached_no_server_has_no_evidence(
    primary_silent_s: int, replica_silent_s: int, lost_before: datetime | None, is_doubted: bool
) -> None:
    snapshot = pb.TopologySnapshot(instances=[server("p", "", primary_silent_s), server("a", "p", replica_silent_s)])
    snapshot.snapshot_time.FromDatetime(NOW)
    evidence = evidence_about(
        PRIMARY, snapshot_from_proto(snapshot), max_age=4 * SECOND, grace=timedelta(), lost_before=lost_before
    )
    assert (bool(evidence.doubt), evidence.followed_time) == (is_doubted, None)


def test_evidence_is_as_old_as_its_oldest_reading() -> None:
    assert evidence_of(overdue(server("a"), 3), server("b")).followed_time == NOW - 3 * SECOND


@pytest.mark.parametrize(
    ("others", "is_doubted"),
    [
        pytest.param([server("a"), server("b", silent_s=29)], False, id="silent"),
        pytest.param([server("a", silent_s=29)], False, id="pair"),
        pytest.param([server("a"), server("b", silent_s=30)], True, id="silent-for-too-long"),
        pytest.param([server("a", silent_s=2), server("b", "")], True, id="promoted"),
        pytest.param([server("a", io="CONNECTING")], True, id="none-connected"),
    ],
)
def test_grace_period_covers_only_missed_probes(others: list[pb.Instance], is_doubted: bool) -> None:
    evidence = evidence_of(*others, grace_s=30)
    assert (bool(evidence.doubt), evidence.followed_time) == (is_doubted, None)


@pytest.mark.parametrize(
    ("semi_sync", "is_blocked", "if_strict", "if_degradable"),
    [
        pytest.param(WAITS, False, True, True, id="acknowledged"),
        pytest.param(replace(WAITS, source_enabled=False), False, False, True, id="switched-off"),
        pytest.param(replace(WAITS, clients=0), False, False, True, id="replica-disconnected"),
        pytest.param(WAITS, True, False, True, id="replica-silent"),
        pytest.param(replace(WAITS, timeout=10 * SECOND), True, False, False, id="will-time-out"),
        pytest.param(SemiSync(), False, False, False, id="unknown"),
    ],
)
def test_which_primary_gets_the_grace_period(
    semi_sync: SemiSync, is_blocked: bool, if_strict: bool, if_degradable: bool
) -> None:
    wait = CommitWait(cause=WaitCause.SEMI_SYNC, begin_time=NOW) if is_blocked else None
    source = primary(semi_sync=semi_sync, commit_wait=wait)
    replicas = [replica("a", semi_sync=SemiSync(replica_enabled=True, replica_status=True))]
    degradable = Policy(durability=Durability.STRICT, degrade_after=5 * SECOND)
    assert is_safe_to_keep(source, replicas, degradable) == if_degradable
    assert is_safe_to_keep(source, replicas, replace(degradable, degrade_after=None)) == if_strict
    assert not is_safe_to_keep(source, replicas, replace(degradable, durability=Durability.SEMI_SYNC))
