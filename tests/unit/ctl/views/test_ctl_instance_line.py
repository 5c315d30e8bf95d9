"""The cells and the notes of one instance: what was not read is `?`, never fine."""

from copy import replace
from datetime import timedelta

import pytest

from services.ctl.text import Style, plain
from services.ctl.views.topology import cells, notes, status
from services.shared.topology.channel import ThreadState
from services.shared.topology.instance import Downtime, Instance, PromotionRule
from services.shared.topology.reading import Reading
from services.shared.topology.server import Flavor, SemiSync
from tests.unit.ctl.instances import FRESH, NOW, channel, key, primary, replica

FAILED = replace(FRESH, last_seen_time=NOW - timedelta(seconds=9), last_check_valid=False, error="timed out")


@pytest.mark.parametrize(
    ("instance", "text"),
    [
        pytest.param(primary("p"), "- ok writable - - 9.7.0", id="a primary has no lag"),
        pytest.param(replace(replica("r", "p"), data_center="fra"), "fra ok read-only 0s - 9.7.0", id="replica"),
        pytest.param(replica("r", "p", lag_s=None), "- ok read-only ? - 9.7.0", id="unknown lag is not zero"),
        pytest.param(
            replica("r", "p", channel("q", "two", lag_s=7)), "- ok read-only 7s - 9.7.0", id="the longest lag counts"
        ),
        pytest.param(
            replica("r", "p", channel("q", "two", lag_s=None)),
            "- ok read-only ? - 9.7.0",
            id="one unknown lag makes it unknown",
        ),
        pytest.param(replica("r", "p", lag_s=300), "- lagging read-only 5m00s - 9.7.0", id="lagging"),
        pytest.param(replace(replica("r", "p"), reading=FAILED), "- unreachable ? ? - 9.7.0", id="an old reading"),
        pytest.param(Instance(key("n")), "- unchecked ? ? - ?", id="never read"),
        pytest.param(
            Instance(key("n"), reading=Reading(last_checked_time=NOW)), "- unreachable ? ? - ?", id="never answered"
        ),
        pytest.param(
            replace(replica("r", "p"), flavor=Flavor.MARIADB, version="10.11.6-MariaDB-log", gtid_mode=""),
            "- ok read-only 0s - 10.11.6-MariaDB",
            id="MariaDB",
        ),
        pytest.param(
            replace(primary("p"), semi_sync=SemiSync(source_enabled=True, source_status=True)),
            "- ok writable - waits 9.7.0",
            id="semi-sync source",
        ),
        pytest.param(
            replace(primary("p"), semi_sync=SemiSync(source_enabled=True, source_status=False)),
            "- ok writable - inactive 9.7.0",
            id="semi-sync fell back",
        ),
        pytest.param(
            replace(replica("r", "p"), semi_sync=SemiSync(replica_enabled=True)),
            "- ok read-only 0s inactive 9.7.0",
            id="semi-sync not known to work does not count as working",
        ),
    ],
)
def test_cells(instance: Instance, text: str) -> None:
    assert " ".join(cell.text for cell in cells(instance)) == text


@pytest.mark.parametrize(
    ("instance", "word", "style"),
    [
        pytest.param(primary("p"), "ok", Style.GOOD, id="healthy"),
        pytest.param(
            replace(primary("p"), reading=replace(primary("p").reading, outdated=True)),
            "stale",
            Style.BAD,
            id="not looked at lately",
        ),
        pytest.param(
            replace(replica("r", "p"), channels=(replace(channel("p"), io_state=ThreadState.CONNECTING),)),
            "not-replicating",
            Style.BAD,
            id="a connecting thread does not replicate",
        ),
        pytest.param(
            replace(replica("r", "p"), channels=(replace(channel("p"), sql_state=ThreadState.UNKNOWN),)),
            "not-replicating",
            Style.BAD,
            id="a thread not read does not replicate",
        ),
    ],
)
def test_status_is_the_worst_thing(instance: Instance, word: str, style: Style) -> None:
    assert (status(instance).text, status(instance).style) == (word, style)


@pytest.mark.parametrize(
    ("instance", "note"),
    [
        pytest.param(
            replace(
                replica("r", "p"),
                channels=(replace(channel("p"), io_state=ThreadState.CONNECTING, io_errno=2003, io_error="refused"),),
            ),
            "IO thread connecting: 2003 refused",
            id="error of the IO thread",
        ),
        pytest.param(
            replace(
                replica("r", "p"),
                channels=(replace(channel("p"), sql_state=ThreadState.OFF, sql_errno=1062, sql_error="x" * 99),),
            ),
            "SQL thread off: 1062 " + "x" * 47 + "…",
            id="long error is cut",
        ),
        pytest.param(
            replace(replica("r", "p"), channels=(replace(channel("p", "east"), sql_state=ThreadState.OFF),)),
            "SQL thread of channel east off",
            id="thread that was stopped",
        ),
        pytest.param(replace(replica("r", "p"), errant_gtid_set="u:1-5"), "errant u:1-5", id="errant GTIDs"),
        pytest.param(
            replace(primary("p"), shares_uuid=True),
            "another server has the same server UUID",
            id="copied UUID",
        ),
        pytest.param(replace(primary("p"), other_endpoints=(key("vip"),)), f"also {key('vip')}", id="other endpoint"),
        pytest.param(replace(primary("p"), reading=FAILED), "timed out", id="why it does not respond"),
        pytest.param(
            replace(primary("p"), promotion_rule=PromotionRule.MUST_NOT), "promotion rule must-not", id="promotion rule"
        ),
        pytest.param(
            replace(primary("p"), downtime=Downtime("ann", "disk swap", NOW)),
            "downtime by ann: disk swap",
            id="downtime",
        ),
        pytest.param(replace(primary("p"), log_bin=False), "no binary log", id="no binary log"),
        pytest.param(replace(primary("p"), gtid_mode="OFF"), "no GTIDs", id="no GTIDs"),
        pytest.param(
            replace(primary("p"), upstreams=replica("p", "old").channels), f"upstream {key('old')}", id="upstream"
        ),
        pytest.param(primary("p"), "", id="nothing to say"),
    ],
)
def test_notes(instance: Instance, note: str) -> None:
    assert plain(notes(instance, key("p"), {key("p"), key("r")})).strip() == note
