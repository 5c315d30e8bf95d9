"""Tests for what the lab makes of older versions."""

from pathlib import Path

import pytest

from lab.distribution import find_distribution
from lab.errors import MissingPrerequisite, ServerUnavailable
from lab.wording import row_of_today, worded
from services.shared.topology.server import Flavor


def test_statements_of_today_are_sent_in_the_words_of_an_older_server() -> None:
    change = "CHANGE REPLICATION SOURCE TO SOURCE_HOST='SOURCE', SOURCE_PORT=1, GET_SOURCE_PUBLIC_KEY=1, SOURCE_DELAY=0"
    assert worded(change, (8, 0, 23)) == change
    assert worded(change, (8, 0, 21)) == (
        "CHANGE MASTER TO MASTER_HOST='SOURCE', MASTER_PORT=1, GET_MASTER_PUBLIC_KEY=1, MASTER_DELAY=0"
    )
    assert worded("STOP REPLICA IO_THREAD", (8, 0, 21)) == "STOP SLAVE IO_THREAD"
    assert worded("RESET BINARY LOGS AND GTIDS", (8, 0, 33)) == "RESET MASTER"
    assert worded("--rpl-semi-sync-replica-enabled=ON", (8, 0, 25)) == "--rpl-semi-sync-slave-enabled=ON"
    assert worded("@@rpl_semi_sync_source_enabled", (8, 0, 26)) == "@@rpl_semi_sync_source_enabled"


def test_columns_of_an_older_server_have_the_names_of_today() -> None:
    row = {"Master_Host": "db1", "Slave_IO_Running": "Yes"}
    assert row_of_today(row, (5, 7, 20)) == {"Source_Host": "db1", "Replica_IO_Running": "Yes"}
    assert row_of_today(row, (8, 0, 22)) == row


def test_a_version_that_cannot_be_installed_is_named_with_what_to_do(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PATH", str(tmp_path))
    monkeypatch.setenv("PRIMACY_LAB_CACHE", str(tmp_path))
    with pytest.raises(MissingPrerequisite, match=r"installing MariaDB 10\.11 needs apt-get"):
        find_distribution(Flavor.MARIADB, "10.11")
    with pytest.raises(ServerUnavailable, match=r"There are MariaDB 10\.11 and MariaDB 11\.8"):
        find_distribution(Flavor.MARIADB, "10.4")
