"""Each transcript has its expected output, and no violation apart from those that it names as known faults."""

from __future__ import annotations

import difflib
from pathlib import Path
from typing import Any

import pytest

from tests.simulation.rounds import play
from tests.simulation.transcript import Transcript, output_of, paths


class KnownFault(Exception):
    """A round has exactly the violations that its transcript names."""


def case_of(path: Path) -> Any:
    causes = "; ".join(Transcript.parse(path.read_text()).known_faults.values())
    return pytest.param(path, id=path.stem, marks=[pytest.mark.xfail(reason=causes, raises=KnownFault)] * bool(causes))


@pytest.mark.parametrize("path", list(map(case_of, paths())))
def test_a_transcript_has_its_output_and_no_violation(path: Path) -> None:
    transcript = Transcript.parse(path.read_text())

    outcome = play(transcript.scenario)

    assert outcome.violations.keys() == transcript.known_faults.keys(), outcome.report()
    expected, actual = transcript.output.splitlines(), output_of(outcome).splitlines()
    if changes := "\n".join(difflib.unified_diff(expected, actual, path.name, "now", lineterm="")):
        advice = f"If this change is intended, run `make transcripts` (only this one: NAME={path.stem}), and commit it."
        pytest.fail(f"{changes}\n{advice}", pytrace=False)
    if outcome.violations:
        raise KnownFault(outcome.report())
