"""Causes that only a real server shows: `primacy status` names each, and its remedy ends the problem."""

import asyncio
import copy
import json
from pathlib import Path

import pytest
from google.protobuf.json_format import ParseDict
from primacy.recovery.v1 import health_pb2

from lab import Flavor, Fleet, Lab
from lab.accounts import Account
from lab.eventually import eventually
from lab.nodes.operator import Operator, named_shop, suite_of
from lab.nodes.suite import Suite
from lab.replication import is_replicating
from services.shared.advice.advice import AdviceStep, Request, RunSql
from services.shared.advice.convert import advice_from_proto
from tests.support.recovery.lab_world import insert

pytestmark = pytest.mark.timeout(300)
PROTECTED = "and lose nothing"


async def await_story(operator: Operator, *texts: str) -> health_pb2.Story:
    """Return the first summary whose reasons and recommended action have all these texts."""
    story = health_pb2.Story()

    async def has_texts() -> bool:
        (cluster,) = json.loads(await operator.run("status shop --output json", code=None))["clusters"]
        story.CopyFrom(ParseDict(cluster["story"], health_pb2.Story()))
        return all(text in " ".join((*story.why, story.action)) for text in texts)

    await eventually(has_texts, within=60, message=lambda: story)
    return story


async def follow(operator: Operator, fleet: Fleet, *steps: AdviceStep) -> None:
    for step in steps:
        if isinstance(step, RunSql):
            server = next(server for server in fleet if server.endpoint == str(step.instance))
            await server.execute(*step.statements)
        else:
            assert isinstance(step, Request)
            await operator.run(step.command, within_s=90)


def steps_of(story: health_pb2.Story) -> tuple[AdviceStep, ...]:
    return advice_from_proto(story.advice).steps


@pytest.mark.mariadb
async def test_missing_grant_is_advised_on_the_primary(lab: Lab, tmp_path: Path) -> None:
    p, a = fleet = await lab.deploy("p -> a", flavor=Flavor.MARIADB, semi_sync=True)
    revoke = f"REVOKE RELOAD ON *.* FROM {fleet.credentials.management.user}"
    # A change of `read_only` would hide that the server has started read-only.
    await a.execute("SET sql_log_bin = 0", revoke)
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet, is_protected=False)
        (grant,) = steps_of(await await_story(operator, "lacks RELOAD", "GRANT RELOAD"))
        assert isinstance(grant, RunSql)
        assert str(grant.instance) == p.endpoint
        await follow(operator, fleet, grant)
        await await_story(operator, PROTECTED)


@pytest.mark.mariadb
async def test_shared_server_id_is_named_and_changed(lab: Lab, tmp_path: Path) -> None:
    shared_id = ["--server-id=77"]
    _, a, b = fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB, semi_sync=True, options_for={"a": shared_id})
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await await_story(operator, PROTECTED)
        await b.execute("STOP REPLICA", "SET GLOBAL server_id = 77", "START REPLICA")
        await operator.run("discover {b}")

        story = await await_story(operator, "its own server_id")
        assert "--degrade-after" not in await operator.run("status shop --full", code=None)
        twin = a if f"give {a.endpoint} " in story.action else b
        await twin.execute("SET GLOBAL server_id = 78")
        await follow(operator, fleet, *steps_of(story)[1:])
        await operator.run(f"discover {twin.endpoint}")
        await await_story(operator, PROTECTED)


@pytest.mark.mysql
async def test_full_relay_logs_are_named_while_commits_wait(lab: Lab, tmp_path: Path) -> None:
    limits = ["--relay-log-space-limit=65536", "--max-relay-log-size=16384"]
    p, a, b = fleet = await lab.deploy("p -> a b", flavor=Flavor.MYSQL, semi_sync=True, options=limits)
    await p.execute("CREATE TABLE app.pages (id INT PRIMARY KEY, body TEXT)")
    writes = [f"INSERT INTO app.pages VALUES ({number}, REPEAT('x', 10000))" for number in range(30)]
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await await_story(operator, PROTECTED)
        with a.connect(timeout_s=200) as first, b.connect(timeout_s=200) as second:
            for session in (first, second):
                session.query("LOCK TABLES app.pages READ")
            writing = asyncio.create_task(p.execute(*writes, timeout_s=200))
            story = await await_story(operator, "reached relay_log_space_limit", "end the lock")
            assert "raise relay_log_space_limit" in story.advice.text
        await writing
        await await_story(operator, PROTECTED)


@pytest.mark.parametrize(
    ("flavor", "has_reconnected"),
    [
        pytest.param(Flavor.MYSQL, True, marks=pytest.mark.mysql, id="refused-mysql"),
        pytest.param(Flavor.MARIADB, False, marks=pytest.mark.mariadb, id="still-connected-mariadb"),
    ],
)
async def test_one_command_gives_all_replicas_a_new_password(
    lab: Lab, flavor: Flavor, has_reconnected: bool, tmp_path: Path
) -> None:
    p, a, b = fleet = await lab.deploy("p -> a b", flavor=flavor, semi_sync=True)
    account = Account(fleet.credentials.replication.user, "the-new-password")
    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await await_story(operator, PROTECTED)

        async def has_old_connection() -> bool:
            return any(row["User"] == account.user and row["Time"] > 3 for row in await p.query("SHOW PROCESSLIST"))

        await eventually(has_old_connection, within=30)
        await p.execute(f"ALTER USER {account.user} IDENTIFIED BY '{account.password}'")
        await fleet.caught_up()
        for replica in (a, b) * has_reconnected:
            await replica.execute("STOP REPLICA", "START REPLICA")

        command = f"server replication set-password {p.endpoint}"
        assert "has another password" in await operator.run(command, code=1)
        account.password_file(tmp_path)
        story = await await_story(operator, command)
        await follow(operator, fleet, steps_of(story)[-1])
        assert [await is_replicating(replica) for replica in (a, b)] == [True, True]
        await await_story(operator, PROTECTED)

        await operator.run("switchover shop --to {a}", within_s=90)
        await insert(a, 1)
        await operator.await_roles("shop", {"p": "replica", "a": "primary", "b": "replica"})
        assert account.password not in suite.logs() + await operator.run("history --output json")


@pytest.mark.mysql
async def test_first_status_with_a_read_only_account_says_how_to_begin(lab: Lab, tmp_path: Path) -> None:
    fleet = await lab.deploy("p -> a")
    only_reader = copy.copy(fleet)
    only_reader.credentials = copy.replace(fleet.credentials, management=fleet.credentials.reader)
    async with Suite(only_reader, tmp_path, nodes=1, seeds=fleet.endpoints, policy="observe") as suite:
        operator, shown = Operator(suite, fleet), [""]

        async def has_next_step() -> bool:
            shown.append(" ".join((await operator.run("status {p} --full", code=None)).split()))
            return "Next step: let primacy replace a dead primary" in shown[-1] and "not-rehearsed" not in shown[-1]

        await suite.settled(fleet)
        await eventually(has_next_step, within=60, message=lambda: shown[-1])
        assert ("wait until" in shown[-1], "Alarms for" in shown[-1]) == (False, False), shown[-1]
        preflight = await operator.run("preflight {p}", code=None)
        assert ("read-only account" in preflight, "SYSTEM_USER" in preflight) == (True, False), preflight
