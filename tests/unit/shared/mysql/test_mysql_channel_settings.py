from copy import replace
from datetime import timedelta
from typing import Any

import pytest

from services.shared.mysql.change_source import ChannelConfig, change_source
from services.shared.mysql.dialect import Dialect
from services.shared.mysql.replication_status import with_mysql_settings, with_status_settings
from services.shared.topology.channel import (
    BinlogPosition,
    ChannelSettings,
    ReplicationChannel,
    ReplicationFilters,
    TlsProfile,
)
from services.shared.topology.key import InstanceKey
from services.shared.topology.server import Flavor

SOURCE = InstanceKey("db1", 3307)
CHANNEL = ReplicationChannel(SOURCE)
MYSQL = Dialect.for_server(Flavor.MYSQL, "9.7.0")
OLD_MYSQL = Dialect.for_server(Flavor.MYSQL, "8.0.20")
MYSQL_5_7 = Dialect.for_server(Flavor.MYSQL, "5.7.20-log")
MARIADB = Dialect.for_server(Flavor.MARIADB, "10.11.6-MariaDB")

CONNECTION: dict[str, Any] = {
    "CHANNEL_NAME": "",
    "USER": "repl",
    "NETWORK_INTERFACE": "10.0.0.1",
    "SSL_CA_FILE": "/ca.pem",
    "SSL_CA_PATH": "",
    "SSL_CERTIFICATE": "/cert.pem",
    "SSL_CIPHER": "",
    "SSL_KEY": "/key.pem",
    "SSL_VERIFY_SERVER_CERTIFICATE": "YES",
    "SSL_CRL_FILE": "",
    "SSL_CRL_PATH": "",
    "CONNECTION_RETRY_INTERVAL": 7,
    "CONNECTION_RETRY_COUNT": 77,
    "HEARTBEAT_INTERVAL": 3.5,
    "TLS_VERSION": "TLSv1.3",
    "PUBLIC_KEY_PATH": "",
    "GET_PUBLIC_KEY": "NO",
    "NETWORK_NAMESPACE": "blue",
    "COMPRESSION_ALGORITHM": "zstd,uncompressed",
    "ZSTD_COMPRESSION_LEVEL": 9,
    "TLS_CIPHERSUITES": None,
    "SOURCE_CONNECTION_AUTO_FAILOVER": "0",
    "GTID_ONLY": "1",
}
APPLIER: dict[str, Any] = {
    "CHANNEL_NAME": "",
    "DESIRED_DELAY": 5,
    "PRIVILEGE_CHECKS_USER": "'checks'@'%'",
    "REQUIRE_ROW_FORMAT": "YES",
    "REQUIRE_TABLE_PRIMARY_KEY_CHECK": "STREAM",
    "ASSIGN_GTIDS_TO_ANONYMOUS_TRANSACTIONS_TYPE": "OFF",
    "ASSIGN_GTIDS_TO_ANONYMOUS_TRANSACTIONS_VALUE": None,
}
FILTERS = [
    {"CHANNEL_NAME": "", "FILTER_NAME": "REPLICATE_IGNORE_TABLE", "FILTER_RULE": "app.a,app.b"},
    {"CHANNEL_NAME": "", "FILTER_NAME": "REPLICATE_REWRITE_DB", "FILTER_RULE": "(a,b),(c,d)"},
    {"CHANNEL_NAME": "other", "FILTER_NAME": "REPLICATE_DO_DB", "FILTER_RULE": "x"},
]


def read() -> ReplicationChannel:
    (channel,) = with_mysql_settings([CHANNEL], [CONNECTION], [APPLIER], FILTERS)
    return channel


def test_mysql_channel_is_read_in_full() -> None:
    channel = read()
    assert (channel.heartbeat_period, channel.sql_delay) == (timedelta(seconds=3.5), timedelta(seconds=5))
    settings = channel.settings
    assert settings is not None
    assert settings.tls_profile == TlsProfile(
        ca_file="/ca.pem",
        certificate_file="/cert.pem",
        key_file="/key.pem",
        versions="TLSv1.3",
        verify_server_certificate=True,
    )
    assert settings.filters == ReplicationFilters(ignore_tables=("app.a", "app.b"), rewrite_databases=("a->b", "c->d"))
    assert (settings.retry_count, settings.get_public_key, settings.gtid_only) == (77, False, True)
    assert (settings.privilege_checks_user, settings.network_namespace) == ("'checks'@'%'", "blue")


def test_column_an_older_server_lacks_is_not_known() -> None:
    old = {name: value for name, value in CONNECTION.items() if name not in ("GTID_ONLY", "COMPRESSION_ALGORITHM")}
    (channel,) = with_mysql_settings([CHANNEL], [old], [], [])
    assert channel.settings is not None
    assert (channel.settings.gtid_only, channel.settings.compression_algorithms) == (None, "")
    assert channel.settings.require_row_format is None


def test_filters_of_an_old_server_are_read_from_its_status() -> None:
    status = {"Channel_Name": "", "Replicate_Do_DB": "app", "Replicate_Wild_Do_Table": "", "Master_Host": "db1"}
    (channel,) = with_mysql_settings([CHANNEL], [CONNECTION], [], [status])
    assert channel.settings is not None
    assert channel.settings.filters == ReplicationFilters(do_databases=("app",))


def test_mariadb_channel_is_read_from_its_status() -> None:
    row = {
        "Connection_name": "",
        "Master_User": "repl",
        "Connect_Retry": 7,
        "Master_SSL_CA_File": "/ca.pem",
        "Master_SSL_Verify_Server_Cert": "Yes",
        "Replicate_Ignore_Table": "app.a",
        "Replicate_Ignore_Server_Ids": "7, 8",
        "Replicate_Do_Domain_Ids": "0, 1",
        "Parallel_Mode": "optimistic",
    }
    (channel,) = with_status_settings([CHANNEL], [row])
    assert channel.settings is not None
    assert channel.settings.filters == ReplicationFilters(
        ignore_tables=("app.a",), ignore_server_ids=(7, 8), do_domain_ids=(0, 1)
    )
    assert channel.settings.retry_count is None


NEW_CHANNELS = [
    pytest.param(
        MYSQL,
        "CHANGE REPLICATION SOURCE TO SOURCE_HOST = 'db1', SOURCE_PORT = 3307, SOURCE_AUTO_POSITION = 1,"
        " SOURCE_USER = 'repl', SOURCE_CONNECT_RETRY = 7, SOURCE_SSL_CA = '/ca.pem', SOURCE_SSL_CERT = '/cert.pem',"
        " SOURCE_SSL_KEY = '/key.pem', SOURCE_SSL_VERIFY_SERVER_CERT = 1, SOURCE_TLS_VERSION = 'TLSv1.3',"
        " SOURCE_COMPRESSION_ALGORITHMS = 'zstd,uncompressed', SOURCE_BIND = '10.0.0.1', NETWORK_NAMESPACE = 'blue',"
        " SOURCE_RETRY_COUNT = 77, SOURCE_ZSTD_COMPRESSION_LEVEL = 9, GET_SOURCE_PUBLIC_KEY = 0,"
        " REQUIRE_ROW_FORMAT = 1, GTID_ONLY = 1, PRIVILEGE_CHECKS_USER = 'checks'@'%' FOR CHANNEL ''",
        id="mysql",
    ),
    pytest.param(
        MARIADB,
        "CHANGE MASTER '' TO MASTER_HOST = 'db1', MASTER_PORT = 3307, MASTER_USE_GTID = slave_pos,"
        " MASTER_USER = 'repl', MASTER_CONNECT_RETRY = 7, MASTER_SSL_CA = '/ca.pem', MASTER_SSL_CAPATH = '',"
        " MASTER_SSL_CERT = '/cert.pem', MASTER_SSL_KEY = '/key.pem', MASTER_SSL_CIPHER = '', MASTER_SSL_CRL = '',"
        " MASTER_SSL_CRLPATH = '', MASTER_SSL_VERIFY_SERVER_CERT = 1",
        id="mariadb",
    ),
    pytest.param(
        MYSQL_5_7,
        "CHANGE MASTER TO MASTER_HOST = 'db1', MASTER_PORT = 3307, MASTER_AUTO_POSITION = 1,"
        " MASTER_USER = 'repl', MASTER_CONNECT_RETRY = 7, MASTER_SSL_CA = '/ca.pem', MASTER_SSL_CERT = '/cert.pem',"
        " MASTER_SSL_KEY = '/key.pem', MASTER_SSL_VERIFY_SERVER_CERT = 1, MASTER_TLS_VERSION = 'TLSv1.3',"
        " MASTER_BIND = '10.0.0.1', MASTER_RETRY_COUNT = 77 FOR CHANNEL ''",
        id="options that a server does not know are left out",
    ),
]


@pytest.mark.parametrize(("dialect", "expected"), NEW_CHANNELS)
def test_new_channel_is_written_with_all_settings(dialect: Dialect, expected: str) -> None:
    assert change_source(dialect, ChannelConfig(SOURCE, settings=read().settings)).sql() == expected


def test_new_channel_of_mariadb_12_gets_the_retry_count() -> None:
    (channel,) = with_status_settings([CHANNEL], [{"Connection_name": "", "Master_Retry_Count": 77}])
    config = ChannelConfig(SOURCE, settings=channel.settings)
    assert change_source(Dialect.of_session("12.3.3-MariaDB"), config).sql().endswith("MASTER_RETRY_COUNT = 77")


POSITIONS = [
    pytest.param(MYSQL, "SOURCE_LOG_FILE = 'b.7', SOURCE_LOG_POS = 42, SOURCE_AUTO_POSITION = 0", id="mysql"),
    pytest.param(OLD_MYSQL, "MASTER_LOG_FILE = 'b.7', MASTER_LOG_POS = 42, MASTER_AUTO_POSITION = 0", id="old mysql"),
    pytest.param(MARIADB, "MASTER_LOG_FILE = 'b.7', MASTER_LOG_POS = 42, MASTER_USE_GTID = no", id="mariadb"),
]


@pytest.mark.parametrize(("dialect", "expected"), POSITIONS)
def test_source_may_be_named_with_a_position(dialect: Dialect, expected: str) -> None:
    assert expected in change_source(dialect, ChannelConfig(SOURCE, position=BinlogPosition("b.7", 42))).sql()


def test_account_that_is_none_is_refused() -> None:
    with pytest.raises(ValueError, match="not an account"):
        change_source(MYSQL, ChannelConfig(SOURCE, settings=ChannelSettings(privilege_checks_user="a; DROP USER b")))


def test_status_of_mysql_keeps_the_settings_that_it_does_not_show() -> None:
    known = ChannelSettings(privilege_checks_user="'applier'@'%'", tls_profile=TlsProfile(versions="TLSv1.3"))
    row = {"Channel_Name": "east", "Source_User": "repl", "Source_SSL_CA_File": "ca.pem"}
    (channel,) = with_status_settings([replace(CHANNEL, name="east", settings=known)], [row])
    assert channel.settings == replace(
        known, user="repl", tls_profile=TlsProfile(ca_file="ca.pem", versions="TLSv1.3"), filters=ReplicationFilters()
    )
