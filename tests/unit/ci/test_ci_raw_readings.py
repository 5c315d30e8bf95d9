"""Raw readings are interpreted only in their home."""

import pytest

from tests.ci.raw_readings import find_raw_lines, list_violations


def test_services_ask_and_do_not_derive():
    assert list(list_violations()) == []


@pytest.mark.parametrize(
    "line",
    [
        "server.reading.last_check_valid",
        "channel.io_state is ThreadState.ON",
        "server.channels[0].lag",
        "server.log_bin and server.log_replica_updates",
        "server.flavor is Flavor.MARIADB",
        "flavor in (None, Flavor.MYSQL)",
        "message.flavor == pb.FLAVOR_MARIADB",
        "one.flavor is not other.flavor",
        "match server.flavor:\n    case Flavor.MYSQL: pass",
    ],
)
def test_derivation_is_found(line):
    assert find_raw_lines(line)


@pytest.mark.parametrize(
    "line",
    [
        "channel.known_lag > view.context.lag",
        "parse(server.flavor, text)",
        "server.flavor is None",
        "altered(channel, io_state=ThreadState.OFF)",
        "settings['log_bin']  # not channel.lag",
    ],
)
def test_question_is_allowed(line):
    assert not find_raw_lines(line)
