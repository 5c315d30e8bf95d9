"""The option file that agents keep for MariaDB, with a real node, real agents and real servers."""

import contextlib
import json
from pathlib import Path

import pytest
from primacy.recovery.v1 import health_pb2

from lab import Flavor, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.agent import Agent, agent_of, loopback_settings, reports
from lab.nodes.operator import is_read_only, named_shop, suite_of
from services.shared.mysql.option_file import parse_options
from tests.support.recovery.agents import allowing
from tests.support.recovery.connections import is_encrypted, with_defaults
from tests.support.suite.roll_command import command_for
from tests.support.suite.waits import expect

pytestmark = [pytest.mark.timeout(400), pytest.mark.mariadb]
_STOCK = ("--binlog-format=MIXED", "--sync-binlog=0", "--read-only=OFF")


async def test_stock_pair_becomes_strict_and_healthy_with_one_policy_and_one_roll(lab: Lab, tmp_path: Path) -> None:
    of_replica = ["--skip-log-bin", "--log-slave-updates=OFF"]
    p, r = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB, options=_STOCK, options_for={"r": of_replica})
    await r.execute("SET GLOBAL read_only = ON")
    files = {server: tmp_path / f"{server.name}.cnf" for server in fleet}

    async def restart(server: LabInstance) -> None:
        """The lab starts servers without option files, so the lines become arguments."""
        await server.shutdown()
        await agents[server].before_start(server.port)
        await server.start(*(f"--{name}={value}" for name, value in parse_options(files[server].read_text()).items()))

    async with contextlib.AsyncExitStack() as stack:
        suite = await stack.enter_async_context(suite_of(fleet, tmp_path, asynchronous=True))
        command = await stack.enter_async_context(command_for(fleet, tmp_path, restart))
        operator = await named_shop(suite, fleet)
        agents = {
            server: await stack.enter_async_context(
                agent_of(suite, tmp_path / server.name, server, **allowing(files[server]))
            )
            for server in fleet
        }

        output = await operator.run("policy set shop --durability strict --degrade-after 5s --reason test", within_s=90)
        assert "primacy roll shop" in output
        assert "needs these lines" not in output
        assert not any(file.exists() for file in files.values()), "only root writes it, before a start"
        cluster = await expect(suite, health_pb2.VERDICT_WARNING, "may start writable")  # An alarm prevents no roll.
        assert [reason.code for reason in cluster.replicas[0].reasons] == ["no-log"]
        status = await operator.run("status", code=None)
        assert "primacy roll shop" in status
        again = await operator.run("preflight shop --apply --yes", code=None)
        assert "[mysqld]" not in again, "it asks for no other settings than the policy"

        await operator.run(f"roll shop -- {command}", within_s=250)
        await expect(suite, health_pb2.VERDICT_HEALTHY)
        status = await operator.run("status")
        assert "roll" not in status.replace("rolling restart by", "")
        assert "log_bin" not in parse_options(files[p].read_text()), "it would rename the log"
        assert parse_options(files[r].read_text())["log_bin"] == "binlog"
        for server in fleet:
            assert (await server.variable("binlog_format"), int(await server.variable("sync_binlog"))) == ("ROW", 1)

        async def is_installed_everywhere() -> bool:
            by_endpoint = (await reports(suite))[0]
            for report in (by_endpoint[server.endpoint].option_file for server in fleet):
                assert report.options == report.installed, "the change of roles has not changed the list"
            return True

        await eventually(is_installed_everywhere, within=10)  # An agent reads the file every 2 s.

        await operator.run("cluster forget shop --undo-settings", within_s=60)
        for server in fleet:
            await agents[server].before_start(server.port)
            options = parse_options(files[server].read_text())
            assert not any(name.startswith("rpl_semi_sync") for name in options)
            assert ("read_only" in options) == await is_read_only(server)

        assert "keeps" in await agents[r].remove_package()
        assert not files[r].exists()
        assert parse_options((tmp_path / "zz-kept-settings.cnf").read_text())["log_bin"] == "binlog"


async def test_start_that_has_ignored_the_file_is_reported_and_the_lines_are_printed(lab: Lab, tmp_path: Path) -> None:
    _, r = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB, options=["--sync-binlog=0"])
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite:
        operator = await named_shop(suite, fleet)
        async with agent_of(suite, tmp_path / "r", r, **allowing(tmp_path / "r.cnf")):
            output = await operator.run("preflight shop --apply --yes", code=None)
            assert f"{fleet['p'].endpoint} needs these lines" in output
            assert f"{r.endpoint} needs these lines" not in output
            await r.restart()

            async def is_reported() -> bool:
                return "has not installed it" in await operator.run("status", code=None)

            await eventually(is_reported, within=30)
            assert "each of" in await operator.run("preflight shop --apply --yes", code=None)


async def test_status_follows_what_the_next_start_would_read(lab: Lab, tmp_path: Path) -> None:
    async def restart(server: LabInstance) -> None:
        await server.shutdown()
        await agents[server].before_start(server.port)
        await server.start(option_file=tmp_path / f"{server.name}.cnf")

    async def warns(*words: str) -> None:
        async def has_words() -> bool:
            status = " ".join((await operator.run("status", code=None)).split())
            assert all(word in status for word in ("starts writable", *words)), status
            return True

        await eventually(has_words, within=20)

    p, r = fleet = await lab.deploy("p -> r", flavor=Flavor.MARIADB)
    for server in fleet:
        (tmp_path / f"{server.name}.d").mkdir()
        (tmp_path / f"{server.name}.cnf").write_text(f"!includedir {tmp_path}/{server.name}.d\n")
    await p.shutdown()
    await p.start(option_file=tmp_path / "p.cnf")
    await r.execute("STOP REPLICA", "START REPLICA")
    file, later_file = tmp_path / "p.d/zz-primacy.cnf", tmp_path / "p.d/zzz-local.cnf"
    async with contextlib.AsyncExitStack() as stack:
        suite = await stack.enter_async_context(suite_of(fleet, tmp_path, asynchronous=True))
        command = await stack.enter_async_context(command_for(fleet, tmp_path, restart))
        operator = await named_shop(suite, fleet)
        agents = {
            server: await stack.enter_async_context(
                agent_of(suite, tmp_path / server.name, server, **allowing(tmp_path / f"{server.name}.d/{file.name}"))
            )
            for server in fleet
        }
        await operator.run("policy set shop --durability strict --degrade-after 5s --reason test", within_s=90)
        await warns(p.endpoint, "ExecStartPre")  # No unit of systemd starts the servers of the lab.
        await operator.run(f"roll shop -- {command}", within_s=250)
        await expect(suite, health_pb2.VERDICT_HEALTHY)

        later_file.write_text("[mariadbd]\nread-only = 0\n")
        await warns("an option file switches read_only off with `read-only=0`")
        later_file.unlink()
        await expect(suite, health_pb2.VERDICT_HEALTHY)

        file.unlink()
        await warns(p.endpoint)


async def test_file_is_installed_only_if_the_server_would_start_with_it(tmp_path: Path) -> None:
    file, port = tmp_path / "zz-primacy.cnf", 3306
    agent = Agent(tmp_path / "agent", loopback_settings(tmp_path, ["127.0.0.1"], [port], **allowing(file)))
    request, program = agent.directory / f"options-{port}.json", agent.directory / "bin/mariadbd"

    request.write_text(json.dumps({"options": {"read_only": "ON", "log_bin": "binlog"}}))
    assert f"wrote {file}" in await agent.before_start(port)
    installed = file.read_text()

    # The real program, as on a host whose other options it rejects.
    program.write_text(program.rename(program.with_name("real")).read_text().replace('"$@"', '"$@" --no-such-option'))
    program.chmod(0o755)
    request.write_text(json.dumps({"options": {"read_only": "ON", "sync_binlog": "1"}}))
    assert "would not start with it" in await agent.before_start(port)
    assert file.read_text() == installed


async def test_server_gets_a_certificate_unless_its_administrator_has_decided_on_tls(lab: Lab, tmp_path: Path) -> None:
    server = (await lab.deploy("p", flavor=Flavor.MARIADB, version="10.11")).primary
    file, own_file = tmp_path / "zz-primacy.cnf", tmp_path / "50-server.cnf"
    settings = allowing(file) | {"data_dir": str(server.data)}
    agent = Agent(tmp_path / "agent", loopback_settings(tmp_path, ["127.0.0.1"], [server.port], **settings))
    # The real program, as on a host whose main option file includes the others.
    own_file.write_text(f"[mysqld]\n!includedir {tmp_path}/conf.d\n")
    (tmp_path / "conf.d").mkdir()
    program = agent.directory / "bin/mariadbd"
    reading = f'case $1 in --print-defaults) set -- --defaults-file={own_file} "$@";; esac\nexec '
    program.write_text(program.read_text().replace("exec ", reading))

    await agent.before_start(server.port)
    (tmp_path / "conf.d/zz-primacy.cnf").symlink_to(file)
    certificate = tmp_path / "zz-primacy-tls.pem"
    assert file.read_text().endswith(f"[mysqld]\nssl_cert = {certificate}\n")
    assert certificate.stat().st_mode & 0o077 == 0
    await server.shutdown()
    await server.start(f"--ssl_cert={certificate}")
    assert is_encrypted(server, with_defaults(server, tmp_path))
    first = certificate.read_bytes(), file.read_text()
    assert "wrote" not in await agent.before_start(server.port)
    assert (certificate.read_bytes(), file.read_text()) == first

    usual = own_file.read_text()
    for decision in ("ssl-cert = /etc/mysql/own.pem", "skip_ssl", "loose-ssl = 0"):
        own_file.write_text(f"[mariadbd]\n{decision}\n{usual}")
        await agent.before_start(server.port)
        assert not file.exists()

    own_file.write_text(usual)
    await agent.before_start(server.port)
    assert "keeps ssl_cert" in await agent.remove_package()
    assert f"ssl_cert = {certificate}\n" in (tmp_path / "zz-kept-settings.cnf").read_text()
    assert certificate.read_bytes() == first[0]
