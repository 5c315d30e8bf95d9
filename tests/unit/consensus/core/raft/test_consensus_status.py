"""What a member says stands in its way, and what operators should look at (19)."""

from copy import replace
from typing import Any

import pytest

from services.consensus.core.raft.model import (
    MILLISECOND,
    NO_MEMBER,
    NO_MEMBERS,
    Configuration,
    RaftMember,
    RaftRole,
    StoreHealth,
    configuration_of,
)
from services.consensus.core.raft.outputs import CoreStatus, LeaderLease, PeerProgress, ReplicationState
from services.consensus.core.raft.status import (
    LocalConditions,
    MemberBlocker,
    Unreached,
    blockers,
    configuration_warnings,
    lag,
    spare,
    warnings,
)

AROUND = LocalConditions(300 * MILLISECOND)


def group(size: int) -> Configuration:
    return configuration_of(
        RaftMember(number, name=f"node{number}", raft_endpoint=f"h:{number}") for number in range(1, size + 1)
    )


def status(size: int = 3, **values: Any) -> CoreStatus:
    calm = CoreStatus(
        member_id=1,
        role=RaftRole.LEADER,
        term=3,
        voted_for=1,
        leader=1,
        commit_index=20,
        applied_index=20,
        last_index=20,
        last_term=3,
        durable_index=20,
        promise_until=0,
        leader_contact_at=1,
        lease=LeaderLease(3, 1, 1),
        peers=(),
        quorum_have=size,
        quorum_need=size // 2 + 1,
        store_health=StoreHealth.OK,
        configuration=group(size),
    )
    return replace(calm, **values)


def peer(number: int, **values: Any) -> PeerProgress:
    return replace(PeerProgress(number, 20, 21, ReplicationState.REPLICATE, 1, 20, StoreHealth.OK), **values)


def test_nothing_stands_in_the_way_of_a_calm_group() -> None:
    assert blockers(status(), StoreHealth.OK) == ()
    assert warnings(status(), AROUND, NO_MEMBERS) == ()


@pytest.mark.parametrize(
    ("values", "health", "expected"),
    [
        pytest.param({"quorum_have": 1}, StoreHealth.OK, MemberBlocker.NO_QUORUM, id="no-quorum"),
        pytest.param({"leader": NO_MEMBER}, StoreHealth.OK, MemberBlocker.NO_LEADER, id="no-leader"),
        pytest.param({}, StoreHealth.STALLED, MemberBlocker.STORE_STALLED, id="stalled"),
        pytest.param({}, StoreHealth.FULL, MemberBlocker.STORE_FAILED, id="full"),
        pytest.param({}, StoreHealth.FAILED, MemberBlocker.STORE_FAILED, id="failed"),
        pytest.param({"quarantine": "behind"}, StoreHealth.OK, MemberBlocker.QUARANTINED, id="quarantine"),
        pytest.param({"clock_drift_exceeded": True}, StoreHealth.OK, MemberBlocker.CLOCK_DRIFT, id="drift"),
        pytest.param({"ready": False}, StoreHealth.OK, MemberBlocker.NOT_READY, id="not-ready"),
        pytest.param({"commit_index": 20_000}, StoreHealth.OK, MemberBlocker.CATCHING_UP, id="behind"),
        pytest.param({"removed": True}, StoreHealth.OK, MemberBlocker.REMOVED, id="removed"),
    ],
)
def test_each_trouble_has_a_blocker_of_its_own(
    values: dict[str, Any], health: StoreHealth, expected: MemberBlocker
) -> None:
    assert blockers(status(**values), health) == (expected,)


def test_slow_store_blocks_nothing() -> None:
    assert blockers(status(), StoreHealth.SLOW) == ()


def test_version_above_what_this_member_speaks_blocks() -> None:
    seen = blockers(status(), StoreHealth.OK, group_version=2, max_group_version=1)
    assert seen == (MemberBlocker.VERSION,)


@pytest.mark.parametrize(("size", "warns"), [(1, False), (2, True), (3, False), (4, True), (5, False)])
def test_even_number_of_voters_is_warned_of(size: int, warns: bool) -> None:
    assert bool(configuration_warnings(group(size))) is warns


def test_timers_too_short_for_the_round_trip_are_warned_of() -> None:
    far = status(peers=(peer(2, rtt_ns=29 * MILLISECOND), peer(3, rtt_ns=31 * MILLISECOND)))
    assert warnings(far, AROUND, NO_MEMBERS) == (
        "the round trip to node3 takes 31 ms, more than a tenth of the election timeout: "
        "set consensus.profile to wan, or choose a nearer site",
    )


def test_list_in_the_settings_that_differs_from_the_group_is_warned_of() -> None:
    assert warnings(status(), AROUND, group(3)) == ()
    assert len(warnings(status(), AROUND, group(5))) == 1


def test_leader_without_a_voter_to_spare_names_who_is_missing() -> None:
    lonely = status(quorum_have=2, peers=(peer(2), peer(3, heard_at=None)))
    assert warnings(lonely, AROUND, NO_MEMBERS) == ("no further voter may be lost; no contact in this term: node3",)
    assert warnings(replace(lonely, role=RaftRole.FOLLOWER), AROUND, NO_MEMBERS) == ()


def test_members_that_are_not_reached_are_named_with_the_reason() -> None:
    around = replace(AROUND, unreached={2: Unreached(), 3: Unreached("its store is another one")})
    assert warnings(status(role=RaftRole.FOLLOWER), around, NO_MEMBERS) == (
        "no connection to node2",
        "no connection to node3: its store is another one",
    )


def test_clock_is_warned_of_before_leases_end() -> None:
    """L5."""
    clocks = status(peers=(peer(2, clock_rate_ppm=5_000), peer(3, clock_rate_ppm=-5_001)))
    assert warnings(clocks, AROUND, NO_MEMBERS) == (
        "the clock of node3 runs 5001 ppm too slow; beyond 10000 no lease is granted",
    )


def test_time_far_ahead_of_the_wall_clock_is_warned_of() -> None:
    """T4: machine time never goes back, so a leader whose wall clock was wrong is felt for long."""
    assert warnings(status(), replace(AROUND, ahead_ms=60_000), NO_MEMBERS) == ()
    (warning,) = warnings(status(), replace(AROUND, ahead_ms=86_400_000), NO_MEMBERS)
    assert "wall clock was wrong" in warning
    assert "86400 s" in warning


def test_spare_and_lag_are_never_negative() -> None:
    assert spare(status(quorum_have=1)) == 0
    assert lag(status(last_index=20), peer(2, match_index=25)) == 0
    assert lag(status(last_index=20), peer(2, match_index=5)) == 15
