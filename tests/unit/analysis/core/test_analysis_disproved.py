"""A replica that says it still receives from a primary whose process has ended."""

import errno
from copy import replace

import pytest

from services.shared.topology.channel import ThreadState
from services.shared.topology.findings import FindingKind as K
from services.shared.topology.instance import Instance
from services.shared.topology.reading import Evidence, EvidenceKind, Suspicion
from tests.unit.analysis.builders import State, a_primary, a_replica, at, instance_facts, verdict, with_channel


def suspected(number: int = errno.ECONNREFUSED, kind: EvidenceKind = EvidenceKind.REFUSED) -> Instance:
    """Return a primary that was suspected at once, and what this node saw of it."""
    return replace(
        a_primary(answers=False), suspicion=Suspicion(at(0), evidence=(Evidence(None, kind, at(2), number),))
    )


def test_claim_does_not_hold_back_a_failover_once_nothing_listens_and_another_replica_is_refused() -> None:
    replicas = [a_replica(1, State.FAILING, seconds=1), a_replica(2, seconds=1)]
    assert verdict(suspected(), replicas) is K.DEAD_PRIMARY
    assert instance_facts(suspected(), replicas).silent == (replicas[1].key,)


def test_replica_that_has_not_responded_since_does_not_hold_it_back_either() -> None:
    replicas = [a_replica(1, State.FAILING, seconds=1), a_replica(2, seconds=-3)]
    assert verdict(suspected(), replicas) is K.DEAD_PRIMARY


@pytest.mark.parametrize(
    ("primary", "others_state", "seconds"),
    [
        pytest.param(suspected(), State.FAILING, 0.4, id="it may still read what was sent before"),
        pytest.param(suspected(), State.REPLICATING, 60, id="only this node is refused"),
        pytest.param(suspected(errno.EHOSTUNREACH), State.FAILING, 60, id="a firewall or a router refuses"),
        pytest.param(suspected(0, EvidenceKind.TIMED_OUT), State.FAILING, 60, id="the port is silent"),
        pytest.param(a_primary(answers=False), State.FAILING, 60, id="nothing is known of the port"),
    ],
)
def test_claim_counts_as_long_as_the_primary_may_be_alive(
    primary: Instance, others_state: State, seconds: float
) -> None:  # fmt: skip
    replicas = [a_replica(1, others_state, seconds=seconds), a_replica(2, seconds=seconds)]
    assert verdict(primary, replicas) is K.UNREACHABLE_PRIMARY


@pytest.mark.parametrize("answer", [1040, 1045, 1129, 1130, 1203, 3032])
def test_error_that_the_primary_itself_returned_to_a_replica_disproves_no_claim(answer: int) -> None:
    """A firewall may refuse this node, and a replica may have a wrong password: the primary is alive."""
    rejected = with_channel(a_replica(1, State.FAILING, seconds=60), io_errno=answer)
    assert verdict(suspected(), [rejected, a_replica(2, seconds=60)]) is K.UNREACHABLE_PRIMARY


def test_rejection_proves_life_only_while_it_is_current() -> None:
    rejected = with_channel(a_replica(1, State.FAILING, seconds=60), io_errno=1045)
    unanswered = a_replica(2, State.FAILING, seconds=60)
    assert verdict(suspected(), [rejected]) is K.UNREACHABLE_PRIMARY
    assert verdict(a_primary(answers=False), [rejected, unanswered]) is K.UNREACHABLE_PRIMARY
    assert verdict(suspected(), [rejected, unanswered]) is K.DEAD_PRIMARY, "its process has ended since"
    assert verdict(suspected(), [with_channel(rejected, io_state=ThreadState.OFF)]) is K.DEAD_PRIMARY
