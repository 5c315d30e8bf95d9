"""Each transcript has its expected output, and no violation apart from those that it names as known faults."""

import asyncio
import difflib
from copy import replace
from pathlib import Path
from typing import Any, Final

import pytest
from primacy.discovery.v1 import discovery_pb2

from lab.sites import Layout
from services.ctl.client import DISCOVERY
from tests.simulation.compare import differences
from tests.simulation.fleet import Fleet
from tests.simulation.model.session import Account, connect
from tests.simulation.rounds import play
from tests.simulation.scenario import Scenario, draw
from tests.simulation.transcript import Transcript, masked, output_of, paths

_QUICK_EVERY: Final = 10
"""`make test` plays every tenth transcript with one node and no known fault, and `make test-full` the others."""


class KnownFault(Exception):
    """A round has exactly the violations that its transcript names."""


def case_of(number: int, path: Path) -> Any:
    transcript = Transcript.parse(path.read_text())
    is_cheap = transcript.scenario.node_count == 1 and not transcript.known_faults
    marks = [pytest.mark.quick] if number % _QUICK_EVERY == 0 and is_cheap else []
    if causes := "; ".join(transcript.known_faults.values()):
        marks.append(pytest.mark.xfail(reason=causes, raises=KnownFault))
    return pytest.param(path, id=path.stem, marks=marks)


@pytest.mark.parametrize("path", [case_of(number, path) for number, path in enumerate(paths())])
def test_a_transcript_has_its_output_and_no_violation(path: Path) -> None:
    transcript = Transcript.parse(path.read_text())

    outcome = transcript.play()

    assert not transcript.missed_milestone(outcome), outcome.report()
    assert outcome.violations.keys() == transcript.known_faults.keys(), outcome.report()
    expected, actual = transcript.output.splitlines(), output_of(outcome).splitlines()
    if changes := "\n".join(difflib.unified_diff(expected, actual, path.name, "now", lineterm="")):
        advice = f"If this change is intended, run `make transcripts` (only this one: NAME={path.stem}), and commit it."
        pytest.fail(f"{changes}\n{advice}", pytrace=False)
    if outcome.violations:
        raise KnownFault(outcome.report())


@pytest.mark.quick
def test_a_transcript_has_the_default_durability_or_says_why_not() -> None:
    unexplained = []
    for path in paths():
        transcript = Transcript.parse(path.read_text())
        scenario = transcript.scenario
        options = {*scenario.policy.value.split(), *scenario.layout.fleet_policy.split()}
        has_default = scenario.has_default_durability and options.isdisjoint({"--durability", "--loss"})
        if not has_default and not transcript.why_declined:
            unexplained.append(path.stem)

    assert unexplained == [], "let these run the default, or add the line `declines_default REASON`"


@pytest.mark.quick
def test_the_scenario_of_a_seed_is_read_back_from_its_transcript() -> None:
    for scenario in map(draw, range(0, 1_200_000, 3989)):
        parsed = Transcript.parse(str(Transcript(scenario))).scenario

        assert replace(parsed, layout=replace(parsed.layout, name=scenario.layout.name)) == scenario


@pytest.mark.quick
@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("failed over 2 min ago, p.dc1:3306 -> r1.dc2, 0.1 s", "failed over TIME ago, p.dc1 -> r1.dc2, TIME"),
        ("failed over just now", "failed over TIME ago"),
        ("it has 1 transaction: 0-11-15-52,7-12-3.", "it has N transactions: GTIDS."),
        ("it lost 291cd90b-bf9e-5503-a328-fb57edfda405:3-9:12", "it lost GTIDS"),
        ("acknowledge 291cd90b-bf9e-5503-a328-fb57edfda405 --reason", "acknowledge ID --reason"),
        ("upgrade r1.dc2 to version 11.8", "upgrade r1.dc2 to version 11.8"),
    ],
)
def test_output_has_no_times_or_ids(text: str, expected: str) -> None:
    assert masked(text) == expected


@pytest.mark.quick
def test_further_messages_do_not_change_a_round() -> None:
    async def fail_over(fleet: Fleet) -> None:
        await asyncio.sleep(2)
        fleet.clusters[0].members[0].kill()
        fleet.checker.on_fault()
        await asyncio.sleep(3)

    async def send_messages(fleet: Fleet) -> None:
        while True:
            await fleet.workstation.read(DISCOVERY, discovery_pb2.GetTopologyRequest())
            with await connect(fleet.world, fleet.nodes[0].host, fleet.clusters[0].members[2].key, Account.PRIMACY, 1):
                await asyncio.sleep(0.3)

    async def fail_over_beside_messages(fleet: Fleet) -> None:
        fleet.world.spawn(send_messages(fleet))
        await fail_over(fleet)

    scenario = Scenario(1, Layout("three"), wan_delay_s=0.02, node_count=1)

    plain, disturbed = play(scenario, script=fail_over), play(scenario, script=fail_over_beside_messages)

    assert plain.operations["r1.dc2"]
    assert (disturbed.timeline, disturbed.digest) == (plain.timeline, plain.digest)


@pytest.mark.quick
def test_a_comparison_names_the_server_and_its_changed_operations() -> None:
    before = {"p": ["STOP", "SET a", "START"], "r1": ["STOP"]}
    now = {"p": ["STOP", "SET b", "START"], "r1": ["STOP"], "r2": ["STOP"]}

    assert list(differences(before, now)) == ["  p: - SET a", "  p: + SET b", "  r2: + STOP"]
