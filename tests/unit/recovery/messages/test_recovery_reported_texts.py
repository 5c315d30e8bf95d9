"""Any text that a server reports can be stored, written into a statement, and shown."""

import io
import re
from collections.abc import Iterable
from copy import replace

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from primacy.consensus.v1 import journal_pb2
from primacy.recovery.v1 import recovery_pb2

from services.analysis.convert import finding_to_proto
from services.analysis.core.analyst import Analyst
from services.analysis.core.model import AnalysisLimits
from services.ctl.output import json_line
from services.ctl.render import Renderer
from services.ctl.text import Line
from services.ctl.views.findings import findings_lines
from services.ctl.views.recoveries import recoveries_lines, recovery_lines
from services.ctl.views.topology import topology_lines
from services.gateway.console import rows
from services.gateway.orchestrator import values
from services.recovery.core.model.operations import ConnectUpstream, SetFilters, StartReplica, render_sql
from services.recovery.core.model.recovery import Recovery
from services.recovery.core.model.step import RecoveryKind, RecoveryState, Step, StepKind, StepState
from services.recovery.messages import convert
from services.shared.mysql.change_source import ChannelConfig, change_source
from services.shared.mysql.dialect import Dialect, Statement, literal
from services.shared.mysql.replication_status import channels_from_rows, with_status_settings
from services.shared.replication.upstreams import why_immovable
from services.shared.topology.channel import ChannelSettings, ReplicationChannel, ReplicationFilters, TlsProfile
from services.shared.topology.convert import snapshot_from_proto, snapshot_to_proto
from tests.support.recovery.topologies import P, planned, primary, replica, uuid
from tests.support.texts import TEXTS
from tests.unit.analysis.builders import START, a_primary, a_replica, a_topology

DIALECTS = st.sampled_from([Dialect.of_session("8.4.2"), Dialect.of_session("10.11.6-MariaDB")])
_COLUMNS = (
    *("Channel_Name", "Source_Host", "Source_User", "Source_UUID", "Source_Log_File", "Relay_Source_Log_File"),
    *("Source_SSL_CA_File", "Source_SSL_Cipher", "Last_IO_Error", "Last_SQL_Error"),
    *("Replicate_Do_DB", "Replicate_Ignore_Table", "Replicate_Wild_Ignore_Table", "Replicate_Rewrite_DB"),
)
_FAILED = {"Source_Port": 3306, "Auto_Position": 1, "Replica_IO_Running": "No", "Last_IO_Errno": 1, "Last_SQL_Errno": 1}


def _channel(texts: dict[str, str]) -> ReplicationChannel:
    status = [{**_FAILED, **texts}]
    return with_status_settings(channels_from_rows(status), status)[0]


CHANNELS = st.fixed_dictionaries(dict.fromkeys(_COLUMNS, TEXTS)).map(_channel)


def _show(lines: Iterable[Line]) -> str:
    output = io.StringIO()
    Renderer(output).print(lines)
    assert not re.search("[\0-\t\v-\x1f\x7f-\x9f\u202e]", output.getvalue())
    return output.getvalue()


def _stored(*steps: Step, error: str = "") -> Recovery:
    """Return a recovery as every node reads it from the journal."""
    recovery = Recovery(
        uuid(7), RecoveryKind.UPSTREAM, uuid(8), P, state=RecoveryState.FAILED, start_time=START, error=error
    )
    record = journal_pb2.RecoveryRecord(
        data=convert.recovery_to_proto(recovery, with_steps=False).SerializeToString(),
        steps=map(convert.step_record_to_proto, steps),
    )
    json_line(rows.recovery_row(record))
    return convert.record_from_proto(journal_pb2.RecoveryRecord.FromString(record.SerializeToString())).recovery


@given(TEXTS)
def test_literal_ends_at_its_last_quote_in_every_sql_mode(text: str) -> None:
    assert re.fullmatch(r"'([^'\\]|''|\\[^'])*'", literal(text))
    assert re.fullmatch(r"'([^']|'')*'", literal(text))


@given(TEXTS | st.just("***"), TEXTS, DIALECTS)
def test_password_goes_only_into_its_own_option(text: str, suffix: str, dialect: Dialect) -> None:
    options = ChannelSettings(text, tls_profile=TlsProfile(text))
    statement = change_source(dialect, ChannelConfig(P, text, password=f"s3cret{suffix}", settings=options))
    assert statement.sql().count("s3cret") == 1
    assert f"_PASSWORD = {literal(f's3cret{suffix}')}" in statement.sql()
    assert "s3cret" not in statement.hidden(statement.sql())


@settings(max_examples=50)
@given(CHANNELS, DIALECTS)
def test_channel_is_stored_in_a_recovery_and_listed(channel: ReplicationChannel, dialect: Dialect) -> None:
    assert channel.settings is not None
    assert channel.settings.filters is not None
    config = ChannelConfig(channel.source, channel.name, channel.read_position, settings=channel.settings)
    operations = (
        ConnectUpstream(config, password_name="x"),
        SetFilters(channel.name, channel.settings.filters),
        StartReplica(channel=channel.name),
    )
    step = Step(1, StepKind.UPSTREAM, P, operations, StepState.FAILED, error=channel.sql_error, dialect=dialect)

    recovery = _stored(step, error=channel.io_error)

    assert recovery.steps == (step,)
    message = convert.recovery_in_view(recovery, recovery_pb2.RECOVERY_VIEW_FULL)
    assert tuple(message.steps[0].statements) == render_sql(operations, dialect)
    _show([*recoveries_lines([message]), *recovery_lines(message)])
    assert json_line({"steps": values.steps(message), **values.recovery(message)}).isprintable()


@settings(max_examples=50)
@given(CHANNELS, TEXTS)
def test_server_is_published_analysed_and_shown(channel: ReplicationChannel, text: str) -> None:
    source = a_primary()
    server = replace(a_replica(1), version=text, data_center=text, binlog_format=text)
    server = replace(server, channels=(replace(channel, source=source.key),), upstreams=(channel,))
    message = snapshot_to_proto(a_topology(source, server))
    topology = snapshot_from_proto(type(message).FromString(message.SerializeToString()))
    assert topology.instances[server.key] == server

    analyst = Analyst(AnalysisLimits())
    analyst.take(topology, START)
    findings = [finding_to_proto(finding) for finding in analyst.findings()]
    assert findings
    assert source.key.host in _show(topology_lines(topology))
    _show(findings_lines(findings, None, START, everything=True))
    assert json_line(message).isprintable()
    json_line({"instances": list(map(rows.instance_row, message.instances)), "findings": rows.findings_row(findings)})
    why_immovable(channel, server, [server])


@settings(max_examples=50)
@given(CHANNELS, TEXTS)
def test_failover_is_planned_beside_any_replica(channel: ReplicationChannel, version: str) -> None:
    odd = replica("b", settings=channel.settings, io_error=channel.io_error, version=version)
    odd = replace(odd, channels=(replace(odd.channels[0], name=channel.name),))
    plan = planned(primary(), replica("a"), odd)
    assert plan.successor is not None
    convert.plan_to_proto(plan)


def test_step_that_cannot_be_written_as_sql_hides_no_recovery() -> None:
    config = ChannelConfig(P, settings=ChannelSettings(privilege_checks_user="no account"))
    recovery = _stored(Step(1, StepKind.UPSTREAM, P, (ConnectUpstream(config, password_name="x"),)))
    (statement,) = convert.recovery_in_view(recovery, recovery_pb2.RECOVERY_VIEW_FULL).steps[0].statements
    assert "cannot be written" in statement


def test_upstream_is_refused_if_the_server_lists_its_filters_ambiguously() -> None:
    for column, text in (("Replicate_Do_Table", "a.b,c"), ("Replicate_Rewrite_DB", "(a),b,c),(d,f)")):
        assert "without quotes" in why_immovable(_channel({"Source_Host": "x", column: text}), primary(), [])
    channel = _channel({"Source_Host": "x", "Replicate_Do_DB": " a ,b", "Replicate_Rewrite_DB": "(a),b),(c,d)"})
    assert channel.settings is not None
    assert channel.settings.filters == ReplicationFilters((" a ", "b"), rewrite_databases=("a)->b", "c->d"))


@pytest.mark.parametrize("password", ["abc0123456" * 11, "é'x" * 40, "8 letters'" + "\\z" * 50])
def test_error_that_quotes_the_start_of_a_password_shows_none_of_it(password):
    statement = Statement("CHANGE MASTER TO MASTER_PASSWORD = '***'", password)
    too_long = "String '{}...' is too long for MASTER_PASSWORD"  # Error 1470 of MariaDB.
    assert statement.hidden(too_long.format(password[:67])) == too_long.format("***")
    assert statement.hidden(f"near {statement.sql().partition('= ')[2][:80]}") == "near '***"
