"""The fixed seeds of `make test`. `make simulate` searches with others."""

from __future__ import annotations

import os
import pkgutil
import subprocess
import sys

import pytest

from tests.faults.claims import Violation
from tests.simulation.mutants import MUTANTS, Mutant
from tests.simulation.rounds import play
from tests.simulation.scenario import draw

pytestmark = pytest.mark.quick


@pytest.mark.parametrize("seed", [1, 2, 3, 4, 9, 40, 74, 1501, 3174, 1_000_043, 1_002_015, 1_002_016])
def test_a_round_has_no_violation(seed: int) -> None:
    outcome = play(draw(seed))

    assert not outcome.violations, outcome.report()


def test_a_seed_has_the_same_trace_in_another_process_with_another_hash_seed() -> None:
    other = subprocess.run(
        [sys.executable, "-m", "tests.simulation", "--replay", "2"],
        env=os.environ | {"PYTHONHASHSEED": "12345"},
        capture_output=True,
        text=True,
        check=False,
    )

    assert other.stdout.endswith(f"digest {play(draw(2)).digest}\n"), other.stderr


@pytest.mark.parametrize("mutant", MUTANTS, ids=lambda mutant: mutant.name)
def test_a_mutant_fits_the_code_and_is_taken_out_again(mutant: Mutant) -> None:
    function = pkgutil.resolve_name(mutant.function)
    original = function.__code__

    with mutant.applied():
        assert function.__code__ is not original

    assert function.__code__ is original


@pytest.mark.parametrize(
    ("seed", "violation"),
    [
        pytest.param(600, Violation.NOT_REOPENED, id="a promoted server that restarts waits for the former primary"),
        pytest.param(
            48, Violation.COPY_DISCARDS_WRITES, id="a primary restarts empty in a downtime, and its replica is rebuilt"
        ),
        pytest.param(28, Violation.REWOUND_WRITER, id="a primary that restarts empty and writable stays the primary"),
        pytest.param(
            113, Violation.COPY_DISCARDS_WRITES, id="every remedy destroys a branch that was cut off on purpose"
        ),
        pytest.param(114, Violation.TWO_WRITERS, id="a promotion by SQL leaves two writers"),
        pytest.param(
            26, Violation.NEEDLESS_FAILOVER, id="a primary is replaced because of a reading from before its restart"
        ),
        pytest.param(
            5030, Violation.USELESS_REMEDY, id="the applier of a restarted replica waits for acknowledgements"
        ),
        pytest.param(25046, Violation.USELESS_REMEDY, id="a MariaDB position hides what a replaced primary has sent"),
        pytest.param(25799, Violation.USELESS_REMEDY, id="a donor has hidden transactions of a former co-primary"),
        pytest.param(25121, Violation.USELESS_REMEDY, id="a relay log is newer than the reading of the primary"),
        pytest.param(20252, Violation.USELESS_REMEDY, id="a delay holds back the only copy of lost transactions"),
        pytest.param(25823, Violation.USELESS_REMEDY, id="a delayed replica has received what an adoption gave up"),
        pytest.param(20254, Violation.USELESS_REMEDY, id="a restored channel points into another cluster"),
        pytest.param(23022, Violation.USELESS_REMEDY, id="after a rewind, the donor of a rebuild differs too"),
        pytest.param(430007, Violation.USELESS_REMEDY, id="replicas are detached beside a pair of co-primaries"),
        pytest.param(1101168, Violation.USELESS_REMEDY, id="privileged clients write to the server to be adopted"),
        pytest.param(1004001, Violation.FOREIGN_CHANGE, id="an importing MariaDB primary returns at another address"),
        pytest.param(1004013, Violation.NEEDLESS_FAILOVER, id="a promotion in doubt is completed later"),
        pytest.param(28069, Violation.USELESS_REMEDY, id="the loss rule refuses to replace a primary without data"),
        pytest.param(28076, Violation.USELESS_REMEDY, id="the advised loss rule conflicts with a required fence"),
        pytest.param(28133, Violation.USELESS_REMEDY, id="a copy has a write of a server that the primary never saw"),
        pytest.param(4355, Violation.USELESS_REMEDY, id="the primary is gone, and only its predecessor is left"),
        pytest.param(4414, Violation.FALSE_NO_LOSS, id="the start of an applier admits privileged clients"),
        pytest.param(4204, Violation.FALSE_HEALTHY, id="a restored former primary skips its own transactions"),
        pytest.param(7109, Violation.USELESS_REMEDY, id="a primary that restarts writable keeps its restored channel"),
        pytest.param(7052, Violation.USELESS_REMEDY, id="a replica resumes in a log that is out of order"),
        pytest.param(7069, Violation.FALSE_NO_LOSS, id="a power cut during a switchover of unsynced servers"),
        pytest.param(4512, Violation.FALSE_NO_LOSS, id="a silent primary restarts before its failover"),
        pytest.param(4369, Violation.AVOIDABLE_LOSS, id="a restored channel skips what the primary has lost"),
        pytest.param(7204, Violation.USELESS_REMEDY, id="the applier of a restored channel waits for a replica"),
        pytest.param(1003016, Violation.FALSE_NO_LOSS, id="a second restart hides an acknowledged write"),
        pytest.param(1004021, Violation.USELESS_REMEDY, id="the import of a former primary waits for a replica"),
        pytest.param(21021, Violation.USELESS_REMEDY, id="an applier that waits for a replica holds up a fence"),
        pytest.param(20125, Violation.COPY_DISCARDS_WRITES, id="a primary that has just lost data is a donor"),
        pytest.param(24031, Violation.TWO_WRITERS, id="a former primary starts writable beside a read-only primary"),
        pytest.param(20318, Violation.TWO_WRITERS, id="a former primary starts writable beside a claimed member"),
        pytest.param(2123, Violation.USELESS_REMEDY, id="a replica is too old to rejoin, and no remedy says so"),
        pytest.param(1112, Violation.SECOND_PROMOTION, id="a restart ends the claim of a server with its own writes"),
        pytest.param(25929, Violation.COPY_DISCARDS_WRITES, id="a claimed member restarts before the primary does"),
        pytest.param(25349, Violation.SECOND_WRITER_ENABLED, id="a replica starts writable just before a failover"),
        pytest.param(25437, Violation.SECOND_PROMOTION, id="an operator opens the primary beside a claimed member"),
        pytest.param(24088, Violation.FALSE_HEALTHY, id="a restored server has skipped all that it wrote as primary"),
        pytest.param(3116, Violation.FALSE_HEALTHY, id="a replica gets a late transaction just before its rejoin"),
        pytest.param(21000, Violation.USELESS_REMEDY, id="a former primary would skip an early write of its successor"),
        pytest.param(20125, Violation.AVOIDABLE_LOSS, id="a filtered replica is promoted beside a complete server"),
        pytest.param(28507, Violation.TWO_WRITERS, id="a restart is confirmed before a promoted member is read"),
        pytest.param(28366, Violation.NOT_SETTLED, id="the applier of a candidate waits for acknowledgements"),
        pytest.param(28818, Violation.FALSE_NO_LOSS, id="a re-point hides the filters of a replica, which is copied"),
        pytest.param(28266, Violation.FALSE_HEALTHY, id="a passive co-primary has skipped its own transactions"),
        pytest.param(1007094, Violation.FOREIGN_CHANGE, id="a power cut restores the import of a former primary"),
        pytest.param(1007323, Violation.USELESS_REMEDY, id="a power cut starts the channel of a demotion"),
        pytest.param(1007300, Violation.CRASH, id="an import is started beside a restored channel"),
        pytest.param(1007217, Violation.USELESS_REMEDY, id="a relocation resumes in a log that is out of order"),
        pytest.param(1007276, Violation.USELESS_REMEDY, id="a restored channel hides the rewind of a writable primary"),
        pytest.param(1007438, Violation.FALSE_HEALTHY, id="a fence and a restored channel hide a rewind"),
        pytest.param(1007285, Violation.USELESS_REMEDY, id="a restored applier waits on a writable primary"),
        pytest.param(1007246, Violation.AVOIDABLE_LOSS, id="a filtered replica replaces a primary that has more"),
        pytest.param(1008023, Violation.USELESS_REMEDY, id="an import that was not accepted is lost with its server"),
        pytest.param(1009047, Violation.FOREIGN_CHANGE, id="a forgotten primary returns with its import"),
        pytest.param(1011039, Violation.USELESS_REMEDY, id="a repeated fence has an outdated reading of semi-sync"),
        pytest.param(1027035, Violation.UNFENCED_WRITER, id="after a power cut, the former primary returns first"),
        pytest.param(1029027, Violation.SECOND_PROMOTION, id="a promoted replica restarts before it is read"),
        pytest.param(1028008, Violation.USELESS_REMEDY, id="a failed failover leaves half a fence"),
        pytest.param(1024004, Violation.USELESS_REMEDY, id="the source of an import is rebuilt"),
        pytest.param(1135025, Violation.USELESS_REMEDY, id="the primary of a standby waits for its own replica"),
        pytest.param(1137000, Violation.USELESS_REMEDY, id="the target of a change of region dies in its promotion"),
        pytest.param(1102060, Violation.FALSE_NO_LOSS, id="a left-over channel opens the gate of a replaced primary"),
        pytest.param(3112, Violation.SILENT_LOSS, id="a power cut undoes a failover, which looks like a promotion"),
        pytest.param(4502, Violation.FALSE_HEALTHY, id="a rebuilt MariaDB server lacks what a delayed replica needs"),
        pytest.param(7340, Violation.FALSE_HEALTHY, id="a restored channel from a read-only server makes a pair"),
        pytest.param(
            1100009, Violation.FALSE_HEALTHY, id="a restored MariaDB replica has skipped its own transactions"
        ),
    ],
)
def test_a_known_fault_is_repaired(seed: int, violation: Violation) -> None:
    outcome = play(draw(seed))

    assert violation not in outcome.violations, outcome.report(up_to=violation)
