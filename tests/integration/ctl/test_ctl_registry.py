"""What people tell the registry on the command line, against a real group of one: text, JSON, exit codes."""

import asyncio
import json
import re
from collections.abc import AsyncIterator
from typing import Any, Protocol

import pytest
import pytest_asyncio

from lab.nodes.consensus_group import consensus_group, new_id
from services.ctl.__main__ import run
from services.shared.runtime.config.nodes import Service

pytestmark = pytest.mark.asyncio(loop_scope="module")

CLUSTER = "5e7c9a52-7c5e-4a53-8a0e-222222222222"


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def node(tmp_path_factory: pytest.TempPathFactory) -> AsyncIterator[str]:
    """A node with nothing but a leading consensus member, as `--nodes` takes it."""
    async with consensus_group(tmp_path_factory.mktemp("one"), 1) as group:
        group.members[0].start()
        await group.leader(within=60)
        host, _, port = group.members[0].api_endpoint.rpartition(":")
        yield f"{host}:{int(port) - list(Service).index(Service.CONSENSUS)}"


class Ask(Protocol):
    """Runs a command line and returns its exit code and what it printed."""

    async def __call__(self, line: str, *, code: int = 0) -> str: ...


@pytest.fixture
def ask(node: str, capsys: pytest.CaptureFixture[str]) -> Ask:
    """Runs a command line against the node."""

    async def asked(line: str, *, code: int = 0) -> str:
        arguments = [word.replace("~", " ") for word in line.split()]
        assert await asyncio.to_thread(run, [*arguments, "--nodes", node]) == code, capsys.readouterr().err
        shown = capsys.readouterr()
        return shown.err if code else shown.out

    return asked


async def as_json(ask: Ask, line: str) -> Any:
    value = json.loads(await ask(f"{line} --output json"))
    return value["policy"] if line.startswith("policy set") else value


@pytest.mark.parametrize(
    ("begin", "listed", "end", "text"),
    [
        pytest.param(
            "server downtime begin db1:3306 --for 2h --reason disk~dies",
            "server downtime list db1:3306",
            "server downtime end db1:3306",
            "db1:3306  from ",
            id="downtime-of-an-instance",
        ),
        pytest.param(
            f"cluster downtime begin {CLUSTER} --reason moving",
            f"cluster downtime list {CLUSTER}",
            f"cluster downtime end {CLUSTER}",
            f"cluster {CLUSTER}  from ",
            id="downtime-of-a-cluster",
        ),
        pytest.param(
            "server rule set db1:3306 prefer-not --for 1h",
            "server rule list db1:3306",
            "server rule delete db1:3306",
            "db1:3306  prefer-not  until ",
            id="rule",
        ),
        pytest.param(
            "server tag set db1:3306 rack=a7",
            "server tag list db1:3306 --tag rack=a7",
            "server tag delete db1:3306 rack",
            "db1:3306  rack=a7  ",
            id="tag",
        ),
        pytest.param(
            "server pool set readers db2:3306 db1:3306",
            "server pool list db2:3306",
            "server pool delete readers",
            "readers  db1:3306, db2:3306  until deleted  ",
            id="pool",
        ),
        pytest.param(
            f"cluster name set {CLUSTER} shop --domain shop.example",
            "cluster name list --fresh",
            "cluster name delete shop",
            f"shop  {CLUSTER}  shop.example  ",
            id="name",
        ),
        pytest.param(
            "policy set fleet --mode act --loss bounded --max-lost 5 --fence --observers 2 --without wait"
            " --block-period 1h --reason agreed",
            "policy list",
            "policy delete fleet",
            "fleet  mode act, loss bounded, max-lost 5, fence on, observers 2, without wait, block-period 1 h  until",
            id="policy-of-the-fleet",
        ),
        pytest.param(
            "policy set db1:3306 --mode observe --for 1h --reason watch",
            "policy list",
            "policy delete db1:3306",
            "db1:3306  mode observe  until ",
            id="policy-of-an-instance",
        ),
        pytest.param(
            "setting set recoveries off --reason storm",
            "setting list",
            "setting delete recoveries",
            "recoveries  off  ",
            id="setting",
        ),
    ],
)
async def test_what_is_told_is_listed_until_it_is_taken_back(
    ask: Ask, begin: str, listed: str, end: str, text: str
) -> None:
    async def last_sentence(line: str) -> str:
        """Return the result of a command; that of a policy follows its values."""
        return (await ask(line)).replace("\n  ", " ").splitlines()[-1]

    assert re.fullmatch(r".+ (lasts until|now) .+\.", await last_sentence(begin))
    await ask(end)
    told = await as_json(ask, begin + " --owner ops")
    assert told["written"]["owner"] == "ops"
    found = await as_json(ask, listed)
    ((plural, items),) = found.items()
    assert items == [told]
    assert (await ask(listed)).startswith(text)
    sentence = await last_sentence(end)
    assert re.fullmatch(r".+ (has ended|was deleted|no longer .+|has its default again)\.", sentence)
    assert (await as_json(ask, listed))[plural] == []
    await ask(end, code=3)


async def test_cluster_is_named_by_its_alias(ask: Ask) -> None:
    assert await ask(f"cluster name set {CLUSTER} orders") == f"Cluster {CLUSTER} is now named orders.\n"
    told = await as_json(ask, "cluster downtime begin orders --reason moving")
    assert told["cluster_id"] == CLUSTER
    await ask("cluster downtime end orders")
    assert "ALIAS" not in await ask(f"cluster name set {new_id()} orders", code=1)
    await ask("cluster name delete orders")
    assert "orders" in await ask("cluster downtime begin orders --reason moving", code=3)


async def test_repeated_request_id_changes_nothing(ask: Ask) -> None:
    request_id = new_id()
    first = await as_json(ask, f"server tag set db9:3306 once=1 --request-id {request_id}")
    await ask("server tag set db9:3306 once=2")
    assert await as_json(ask, f"server tag set db9:3306 once=1 --request-id {request_id}") == first
    assert (await as_json(ask, "server tag list db9:3306"))["tags"][0]["value"] == "2"
    await ask(f"server tag set db9:3306 once=3 --request-id {request_id}", code=1)


@pytest.mark.parametrize(
    "line",
    [
        pytest.param("server downtime begin db1:3306", id="no-reason"),
        pytest.param("server downtime begin db1:3306 --reason x --for 3", id="span-without-unit"),
        pytest.param("server rule set db1:3306 maybe", id="unknown-rule"),
        pytest.param("policy set db1:3306 --reason x --move-events", id="policy-field-of-a-cluster"),
        pytest.param("policy set fleet --reason x --replica-wait 5", id="policy-duration-without-unit"),
        pytest.param("policy set fleet --reason x --promotion-ignore-hosts [", id="policy-invalid-pattern"),
        pytest.param("policy set fleet --reason x", id="policy-says-nothing"),
        pytest.param("policy set fleet --reason x --loss bounded", id="policy-contradicts-itself"),
        pytest.param("policy set fleet --reason x --promotion-ignore-hosts 10.1.%", id="policy-futile-pattern"),
        pytest.param("policy set fleet --reason x --promotion-ignore-hosts=", id="policy-empty-pattern"),
        pytest.param(f"cluster name set {CLUSTER} fleet", id="name-of-the-fleet"),
        pytest.param(f"cluster name set {CLUSTER} a,b", id="name-is-a-list"),
        pytest.param("server tag set db1:3306 Rack", id="bad-name"),
        pytest.param("setting set recoveries maybe --reason x", id="bad-value"),
        pytest.param("setting set recoverys off --reason x", id="no-such-setting"),
        pytest.param("server tag set db1:3306 rack --request-id 7", id="bad-request-id"),
    ],
)
async def test_mistakes_exit_with_2(ask: Ask, line: str) -> None:
    assert await ask(line, code=2)


async def test_empty_lists_say_so(ask: Ask) -> None:
    for noun in ("server rule", "server pool", "policy"):
        assert len((await ask(f"{noun} list")).splitlines()) == 1


async def test_site_has_one_spelling(ask: Ask) -> None:
    await ask("server site set db1:3306 East")
    await ask("server site set db1:3306 east")
    assert "differs only in case from the site east" in await ask("server site set db2:3306 East", code=2)
    await ask("server site set db2:3306 East --force")
    for server in ("db1:3306", "db2:3306"):
        await ask(f"server site delete {server}")


async def test_policy_takes_values_as_people_type_them(ask: Ask) -> None:
    options = "--degrade-after 0 --block-period 1h30m --max-log-size 50.0~GiB --promotion-ignore-hosts DB2,db3:3306"
    await ask(f"policy set {CLUSTER} --reason x {options} --plan")
    policy = await as_json(ask, f"policy set {CLUSTER} --reason x {options}")
    assert (policy["degrade_after"], policy["block_period"]) == ("0s", "5400s")
    assert (int(policy["max_log_size"]), policy["promotion_ignore_hosts"]) == (50 << 30, ["DB2", "db3:3306"])
    await ask(f"policy delete {CLUSTER}")


async def test_name_set_keeps_the_domain_unless_it_is_given(ask: Ask) -> None:
    await ask(f"cluster name set {CLUSTER} shop --domain shop.example")
    assert (await as_json(ask, f"cluster name set {CLUSTER} store"))["domain"] == "shop.example"
    assert not (await as_json(ask, f"cluster name set {CLUSTER} store --domain="))["domain"]
    await ask(f"cluster name delete {CLUSTER}")


async def test_policy_set_keeps_the_other_fields_of_the_scope(ask: Ask) -> None:
    set_policy = f"policy set {CLUSTER} --reason x"
    await as_json(ask, f"{set_policy} --loss bounded --max-lost 5 --no-move-events --promotion-ignore-hosts ^backup")
    policy = await as_json(ask, f"{set_policy} --loss availability-first --replica-wait 0s")
    assert (policy["move_events"], policy["promotion_ignore_hosts"], policy["replica_wait"]) == (
        False,
        ["^backup"],
        "0s",
    )
    assert "max_lost_transactions" not in policy
    assert "would set" in await ask(f"{set_policy} --mode advise --plan")
    assert policy in (await as_json(ask, "policy list --fresh"))["policies"]
    temporary = await as_json(ask, f"{set_policy} --mode observe --for 1h")
    assert (temporary["move_events"], temporary["permanent"]["move_events"]) == (False, False)
    assert "; then loss availability-first" in " ".join((await ask("policy list --fresh")).split())
    assert "all end together" in await ask(f"{set_policy} --replica-wait 1s --for 2h", code=2)
    assert "move_events" not in await as_json(ask, f"{set_policy} --mode observe --replace")
    await as_json(ask, f"policy delete {CLUSTER}")
