"""What the group has agreed on forbids a recovery where it is registered (F7): it is told, and not tried in vain."""

from typing import Final

import pytest

from lab.eventually import eventually
from services.consensus.core.state.commands import Command
from services.recovery.core.model.finding import BlockerKind
from services.recovery.core.model.recovery import RecoveryOptions
from services.recovery.core.model.step import RecoveryState
from services.recovery.core.rules.decision.gates import parse_consensus_refusal
from tests.support.machine_script import Script, origin
from tests.support.recovery.machine_journal import MachineJournal
from tests.support.recovery.node import Node, dead_primary, quiet, running
from tests.support.recovery.topologies import CLUSTER, P
from tests.support.registry_commands import begin_downtime, end_downtime, set_setting

REQUEST: Final = "0b8e4d3a-0000-4000-8000-0000000000aa"
REGISTRY_BLOCKERS: Final = [
    pytest.param(
        set_setting(origin("q1"), "recoveries", "off"),
        set_setting(origin("q2"), "recoveries", "on"),
        BlockerKind.RECOVERIES_DISABLED,
        "primacy setting set recoveries on",
        id="switched-off",
    ),
    pytest.param(
        begin_downtime(origin("q1"), f"instance:{P}", None, None, 60_000),
        end_downtime(origin("q2"), f"instance:{P}"),
        BlockerKind.DOWNTIME,
        f"primacy server downtime end {P}",
        id="instance-in-downtime",
    ),
    pytest.param(
        begin_downtime(origin("q1"), f"cluster:{CLUSTER}", None, None, 60_000),
        end_downtime(origin("q2"), f"cluster:{CLUSTER}"),
        BlockerKind.DOWNTIME,
        f"primacy cluster downtime end {CLUSTER}",
        id="cluster-in-downtime",
    ),
]


@pytest.mark.parametrize(("forbid", "lift", "blocker", "remedy"), REGISTRY_BLOCKERS)
async def test_forbidden_recovery_is_a_blocker_until_what_forbids_it_changes(
    forbid: Command, lift: Command, blocker: BlockerKind, remedy: str
) -> None:
    journal = MachineJournal(Script())
    token = journal.grant()
    journal.script.apply(forbid)
    node = Node(dead_primary(), machine=journal, token=token)
    async with running(node):
        node.find()
        await eventually(lambda: [each.blocker for each in node.app.blocked("")] == [blocker], within=5)
        tried = journal.script.index
        (blocked,) = node.app.blocked("")
        assert "ops" in blocked.reason
        assert "because" in blocked.reason
        assert remedy in blocked.advice.text
        await quiet(node)
        assert journal.script.index == tried, "it is not tried again while nothing has changed"
        assert journal.kept == {}
        assert P in node.executor.released, "connections that were opened ahead are closed"
        journal.script.apply(lift)
        node.apply_registry()
        assert (await node.closed()).state is RecoveryState.SUCCEEDED


async def test_recovery_that_was_requested_is_not_forbidden() -> None:
    journal = MachineJournal(Script())
    token = journal.grant()
    journal.script.apply(set_setting(origin("q1"), "recoveries", "off"))
    node = Node(dead_primary(), machine=journal, token=token)
    async with running(node):
        node.find()
        await eventually(lambda: bool(node.app.blocked("")), within=5)
        await node.app.requests.findings.start(P, REQUEST, RecoveryOptions(), "ada")
        assert (await node.closed()).started_by == "ada"


@pytest.mark.parametrize(
    ("reason", "facts", "blocker", "words"),
    [
        pytest.param(
            "DOWNTIMED",
            {
                "scope": "instance:[::1]:3306",
                "owner": "ada",
                "reason": "disk",
                "until": "2026-11-21T12:00:00.000+00:00",
            },
            BlockerKind.DOWNTIME,
            (
                "[::1]:3306 is in downtime until 2026-11-21T12:00",
                "ada (disk)",
            ),
            id="downtime",
        ),
        pytest.param(
            "RECOVERIES_DISABLED", {"owner": "ada"}, BlockerKind.RECOVERIES_DISABLED, ("by ada",), id="switch"
        ),
        pytest.param("POLICY_CHANGED", {"newest": "41"}, BlockerKind.POLICY, ("log index 41",), id="policies"),
        pytest.param("DOWNTIMED", {}, BlockerKind.DOWNTIME, ("an unknown user",), id="facts-are-missing"),
    ],
)
def test_sentence_says_who_and_until_when(
    reason: str, facts: dict[str, str], blocker: BlockerKind, words: tuple[str, ...]
) -> None:
    forbidden = parse_consensus_refusal(reason, facts)
    assert forbidden is not None
    assert forbidden.blocker is blocker
    assert [word for word in words if word not in forbidden.reason] == []


def test_other_refusals_forbid_nothing() -> None:
    assert parse_consensus_refusal("RECOVERY_OPEN", {}) is None
