"""Odd texts on real servers: what primacy reads from a channel creates the same channel again."""

import asyncio
import os
from collections.abc import Sequence
from contextlib import closing
from datetime import timedelta
from typing import Any

import pymysql
import pytest
from hypothesis import given, settings

from lab import Flavor, Lab, LabInstance
from services.recovery.core.model.operations import ConnectUpstream, ResetReplica, SetFilters, render_sql
from services.recovery.execute.mysql.adapter import MysqlSession
from services.recovery.execute.waiting import RetryPolicy
from services.shared.mysql.change_source import ChannelConfig
from services.shared.mysql.connect import ConnectionSettings
from services.shared.mysql.dialect import identifier, literal
from services.shared.topology.instance import Instance
from tests.support.recovery.lab_world import key_of
from tests.support.texts import FRAGMENTS, TEXTS

pytestmark = [pytest.mark.mysql, pytest.mark.parametrize("flavor", list(Flavor), ids=lambda flavor: flavor.value)]


def _session(server: LabInstance) -> MysqlSession:
    root = server.credentials.root
    return MysqlSession(
        key_of(server), ConnectionSettings(root.user, root.password), retry=RetryPolicy(timedelta(seconds=20))
    )


async def _server(lab: Lab, flavor: Flavor) -> LabInstance:
    (server,) = await lab.deploy("p", flavor=flavor, options=["--sql-mode=NO_BACKSLASH_ESCAPES,ANSI_QUOTES"])
    return server


def _creation(text: str, flavor: Flavor, name: str) -> Sequence[str]:
    """Return statements for a session with the server's SQL mode, in which only the quote is special."""

    def quoted(value: str) -> str:
        return "'" + value.replace("'", "''") + "'"

    word, rule = "SOURCE" if flavor is Flavor.MYSQL else "MASTER", quoted(f"d{text}.t{text}")
    user, path = quoted(f"u{text}u"), quoted(f"/{text}.pem")
    options = f"{word}_HOST = 'elsewhere', {word}_USER = {user}, {word}_SSL_CA = {path}"
    if flavor is Flavor.MARIADB:
        return (
            f"CHANGE MASTER {quoted(name)} TO {options}",
            f"SET default_master_connection = {quoted(name)}",
            f"SET GLOBAL replicate_wild_ignore_table = {rule}, GLOBAL replicate_do_db = {quoted(f'd{text}')}",
        )
    account, database = quoted(f"a{text}a"), identifier(f"d{text}d")
    return (
        f"CREATE USER IF NOT EXISTS {account}",
        f"CHANGE REPLICATION SOURCE TO {options}, PRIVILEGE_CHECKS_USER = {account} FOR CHANNEL {quoted(name)}",
        f"CHANGE REPLICATION FILTER REPLICATE_WILD_IGNORE_TABLE = ({rule}), REPLICATE_DO_DB = ({database}),"
        f" REPLICATE_DO_TABLE = ({database}.{database}), REPLICATE_REWRITE_DB = (({database}, b))"
        f" FOR CHANNEL {quoted(name)}",
    )


def _as_reported(session: MysqlSession) -> list[dict[str, Any]]:
    tables = () if session.dialect.mariadb else ("SELECT * FROM performance_schema.replication_applier_configuration",)
    rows = (row for result in session.query(session.dialect.show_replication_status, *tables) for row in result)
    kept = ("_name", "_user", "_ca_file", "_db", "_table")
    return [{column: value for column, value in row.items() if column.lower().endswith(kept)} for row in rows]


def _recreate(server: LabInstance, text: str) -> bool:
    """Create a channel, let primacy replace it, and compare; return False if it cannot exist, or would be refused."""
    with closing(server.connect()) as operator, operator.cursor() as cursor, _session(server) as session:
        is_valid = False
        # The name of a channel is part of file names. MariaDB cuts it at a NUL, and keeps only three bytes of UTF-8.
        for name in (f"c{text}c".replace("\0", "").replace("😀", ""), "plain"):
            try:
                for statement in _creation(text, server.flavor, name):
                    cursor.execute(statement)
            except pymysql.MySQLError:
                continue
            is_valid = True
            break
        reported = _as_reported(session)
        channels = session.read_settings(session.read_server(Instance(session.key))).channels
        for channel in channels:
            session.query(*ResetReplica(channel.name).sql(session.dialect))
        assert not _as_reported(session)
        filters = [channel.settings.filters for channel in channels if channel.settings and channel.settings.filters]
        if not is_valid or any(rules.ambiguous_rules for rules in filters):
            return False
        for channel, rules in zip(channels, filters, strict=True):
            config = ChannelConfig(channel.source, channel.name, settings=channel.settings)
            operations = ConnectUpstream(config, password_name=""), SetFilters(channel.name, rules)
            session.query(*render_sql(operations, session.dialect))
        assert _as_reported(session) == reported, text
        for channel in channels:
            session.query(*ResetReplica(channel.name).sql(session.dialect))
    return True


async def test_channel_is_created_again_as_it_was(lab: Lab, flavor: Flavor) -> None:
    server = await _server(lab, flavor)
    left_out = {text for text in FRAGMENTS if not await asyncio.to_thread(_recreate, server, text)}
    assert left_out <= {",", "->", "\n", "\0", "😀"}


async def test_literal_has_the_value_of_its_text(lab: Lab, flavor: Flavor) -> None:
    with _session(await _server(lab, flavor)) as session:

        @settings(max_examples=300, deadline=None)
        @given(TEXTS)
        def check(text: str) -> None:
            assert session.query(f"SELECT {literal(text)} AS text")[0][0]["text"] == text

        await asyncio.to_thread(check)


async def test_bytes_that_are_not_utf8_do_not_hide_a_server(lab: Lab, flavor: Flavor) -> None:
    """Statements reject such bytes, but an option file does not."""
    latin1 = os.fsdecode(b"caf\xe9")
    (server,) = await lab.deploy("p", flavor=flavor, options=[f"--replicate-ignore-db={latin1}"])
    change = "MASTER TO MASTER_" if flavor is Flavor.MARIADB else "REPLICATION SOURCE TO SOURCE_"
    await server.execute(f"CHANGE {change}HOST = 'elsewhere'")
    with _session(server) as session:
        (channel,) = session.read_settings(session.read_server(Instance(session.key))).channels
    assert "caf" in str(channel.settings)
