"""The evidence that a MariaDB server will start read-only."""

from copy import replace

import pytest

from services.recovery.core.model.cluster.starts import Start, find_start, with_agent_report, with_start
from services.recovery.core.model.servers.option_files import OptionFile
from services.recovery.core.model.servers.record import MemberRecord
from services.shared.topology.role import Role
from services.shared.topology.server import ServerSettings
from tests.support.recovery.topologies import PROCESS, mariadb_primary, primary

SERVER = mariadb_primary(process=PROCESS)
RECORD = MemberRecord(SERVER.server_uuid, SERVER.key, Role.PRIMARY)
READ_ONLY, WRITABLE = Start(PROCESS, is_read_only=True), Start(PROCESS, is_read_only=False)
PENDING, INSTALLED = OptionFile({"read_only": "ON"}), OptionFile({"read_only": "ON"}, {"read_only": "ON"})


def will_start_read_only(record, server, file):
    return with_agent_report(record, server, file, refutes=False).starts_read_only


@pytest.mark.parametrize(
    ("options", "start"),
    [
        (("read_only=ON",), READ_ONLY),
        (("read_only=OFF",), WRITABLE),
        (("innodb_read_only=ON", "tx_read_only=ON"), None),
    ],
)
def test_start_is_known_only_while_the_server_shows_it(options, start):
    settings = ServerSettings(startup_options=options)
    assert find_start(replace(SERVER, settings=settings)) == start
    assert find_start(primary(settings=settings)) is None


@pytest.mark.parametrize(
    ("start", "file", "expected"),
    [
        pytest.param(None, None, False, id="unknown"),
        pytest.param(READ_ONLY, None, True, id="observed"),
        pytest.param(Start(PROCESS - 60, is_read_only=True), None, False, id="outdated observation"),
        pytest.param(None, OptionFile({"sync_binlog": "1"}), False, id="file without read_only"),
        pytest.param(WRITABLE, PENDING, True, id="file needs no restart"),
        pytest.param(None, INSTALLED, True, id="installed file"),
        pytest.param(WRITABLE, INSTALLED, False, id="overridden file"),
        pytest.param(READ_ONLY, OptionFile({}, {"read_only": "ON"}), False, id="line leaves the file"),
    ],
)
def test_evidence_of_a_read_only_start(start, file, expected):
    assert will_start_read_only(with_start(RECORD, SERVER, start), SERVER, file) == expected


def test_last_observed_start_counts_until_another_one_is_observed():
    restarted = replace(SERVER, process=PROCESS + 60)
    record = with_start(RECORD, SERVER, READ_ONLY)
    assert will_start_read_only(record, restarted, None)
    assert not will_start_read_only(with_start(record, restarted, Start(PROCESS + 60, False)), restarted, None)
    assert will_start_read_only(with_start(RECORD, SERVER, WRITABLE), restarted, INSTALLED)


def test_evidence_of_an_agent_outlasts_its_connection():
    record = with_agent_report(with_start(RECORD, SERVER, WRITABLE), SERVER, PENDING, refutes=False)
    assert will_start_read_only(with_start(record, SERVER, WRITABLE), SERVER, None)


def test_check_of_an_agent_overrules_all_other_evidence():
    assert not with_agent_report(with_start(RECORD, SERVER, READ_ONLY), SERVER, PENDING, refutes=True).starts_read_only
