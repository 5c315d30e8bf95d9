"""The console and the command line state the same loss for every kind of plan, and what is confirmed is what runs."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import Page, expect
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Lab, LabInstance
from lab.browser import chromium
from lab.eventually import eventually
from lab.nodes.operator import Operator, named_shop, suite_of
from lab.nodes.outcome import ended_recovery, fence_of, writable
from lab.ports import ports_in_a_row
from lab.replication import execute_unlogged
from tests.integration.suite.test_suite_cooldown import protected
from tests.integration.suite.test_suite_rebuild import managed
from tests.support.console import address_of, begin, close, confirm, finish, open_page, photograph, select
from tests.support.recovery.lab_world import insert

pytestmark = pytest.mark.timeout(340)


def _impact_in(response: dict[str, Any]) -> dict[str, Any]:
    """Return the impact of a response, or else that of its plan."""
    parts = (response, *(part for part in response.values() if isinstance(part, dict)))
    return next(part["impact"] for part in parts if part.get("impact"))


def _words(text: str) -> str:
    """Return a text without the line breaks of a terminal, and without the backticks around commands."""
    return " ".join(text.replace("`", "").split())


async def _compare(page: Page, operator: Operator, command: str, name: str) -> str:
    """Assert that the open dialog and `primacy COMMAND --plan` state the same plan; return what it gives up."""
    await expect(page.locator("dialog button.primary"), name).to_be_visible()
    await photograph(page, name)
    words, separator, arguments = command.partition(" -- ")
    impact = _impact_in(json.loads(await operator.run(f"{words} --plan --output json{separator}{arguments}")))
    losses = [_words(consequence["text"]) for consequence in impact.get("gives_up", ())]
    assurances = [_words(impact["assurance"])] if impact.get("assurance") else []

    await expect(page.locator("dialog h2")).to_have_text(_words(impact["headline"]))
    await expect(page.locator("dialog .consequence:not(.good) p")).to_have_text(losses)
    await expect(page.locator("dialog .consequence.good p")).to_have_text(assurances)
    await expect(page.locator("dialog dt", has_text="New primary")).to_have_count(
        len(impact.get("primary_changes", ()))
    )
    printed = _words(await operator.run(f"{words} --plan{separator}{arguments}"))
    for text in (*losses, *assurances, _words(impact.get("cancellation", ""))):
        assert text in printed
        await expect(page.locator("dialog")).to_contain_text(text)
    return " ".join(losses)


async def _open_request(page: Page, method: str, **body: object) -> None:
    """Open the dialog of a request that has a button only while advice recommends it."""
    action = {"label": "Confirm", "request": {"method": method, "body": json.dumps(body)}}
    await page.evaluate("async (action) => (await import('/console/dialog.js')).openDialog(action)", action)


@pytest.mark.mysql
async def test_plans_of_a_protected_cluster_are_the_same_in_the_console_and_on_the_command_line(tmp_path: Path) -> None:
    async with protected("p -> a b", Flavor.MYSQL, tmp_path) as (suite, fleet), chromium() as browser:
        p, a, b = fleet
        operator = await named_shop(suite, fleet)
        await operator.run("server rule set {a} prefer")
        page = await open_page(browser, address_of(suite.node(1), "cluster/shop"))
        await expect(page.locator(".if-died h2")).to_have_text("A failover now loses nothing")

        for label, command in (("Switchover", "switchover shop --to {a}"), ("Failover", "failover shop --reason test")):
            await begin(page, label)
            assert "write" in (await _compare(page, operator, command, label)).lower()
            await expect(page.locator("dialog .consequence.good")).to_contain_text("No data loss")
            await close(page)

        menu: list[tuple[LabInstance, str, str, str]] = [
            (p, "Drain", "drain {p}", "Writes pause"),
            (p, "Make read-only", "server read-only {p} on", "cannot write"),
            (b, "Stop replication", "server replication stop {b}", "semi-sync"),
            (b, "Detach", "server replication detach {b}", "semi-sync"),
        ]
        for server, label, command, loss in menu:
            await select(page, server)
            await begin(page, label, "aside")
            assert loss in await _compare(page, operator, command, label)
            await close(page)
        await page.get_by_label("below another server").select_option(a.endpoint)
        assert "semi-sync" in await _compare(page, operator, "server relocate {b} --below {a}", "Move")
        await close(page)

        policy = {"cluster_id": page.url.split("/")[-2], "durability": "DURABILITY_ASYNC"}
        await _open_request(page, "RegistryService/SetPolicy", policy=policy, update_mask="durability")
        assert await _compare(page, operator, "policy set shop --durability async --reason test", "Policy")
        await expect(page.get_by_label("Changed values")).to_contain_text("durabilitystrict (from the fleet)async")
        await close(page)
        await _open_request(page, "PlannedWorkService/RetireServer", instance=b.endpoint)
        assert await _compare(page, operator, "retire {b}", "Retire")
        await close(page)
        await _open_request(page, "PlannedWorkService/Roll", cluster="shop", client_id="console", begin=True)
        assert "Writes pause" in await _compare(page, operator, "roll shop -- true", "Roll")
        await close(page)
        await _open_request(page, "TopologyService/ResetReplica", instance=b.endpoint)
        assert "Deletes" in await _compare(page, operator, "server replication reset {b}", "Reset")
        await close(page)


@pytest.mark.mysql
async def test_changed_plan_is_shown_instead_of_run_and_a_failed_start_is_a_failure(lab: Lab, tmp_path: Path) -> None:
    _, a, b = fleet = await lab.deploy("p -> a b")
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite, chromium() as browser:
        operator = await named_shop(suite, fleet)
        page = await open_page(browser, address_of(suite.node(1), "cluster/shop"))

        # The replica becomes the primary while its dialog is open.
        await select(page, a)
        await begin(page, "Drain", "aside")
        await page.get_by_label("Reason").fill("new disks")
        await expect(page.locator("dialog")).not_to_contain_text("New primary")
        await operator.run("switchover shop --to {a}", within_s=90)
        await page.locator("dialog button.primary").click()
        await expect(page.get_by_role("alert")).to_contain_text("Refused: the plan has changed")
        await expect(page.locator("dialog")).to_contain_text(f"in place of {a.endpoint}")
        await expect(page.get_by_label("Reason")).to_have_value("new disks")
        await photograph(page, "Drain, changed")
        assert await writable(fleet) == [a]
        await close(page)

        # The duplicate key is still there when replication is started again.
        await execute_unlogged(b, "INSERT INTO app.writes (id) VALUES (7)")
        await insert(a, 7)
        await select(page, b)
        await begin(page, "Start replication", "aside")
        await confirm(page)
        await expect(page.locator("dialog .result.critical")).to_contain_text("1062")
        await photograph(page, "Start replication, failed")
        await close(page)
        await _open_request(page, "TopologyService/SkipTransaction", instance=b.endpoint)
        assert "never applies" in await _compare(page, operator, "server replication skip {b}", "Skip")


@pytest.mark.mariadb
async def test_lost_writes_are_stated_from_the_failover_to_the_rebuild(lab: Lab, tmp_path: Path) -> None:
    p, a, b = fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    async with managed(fleet, tmp_path) as suite, chromium() as browser:
        operator, node = await named_shop(suite, fleet), suite.node(1)
        await operator.run("server rule set {a} prefer")
        page = await open_page(browser, address_of(node, "cluster/shop"))

        # primacy sees 3 transactions that no replica has. The primary commits 2 more before it dies.
        await operator.run("setting set recoveries off --reason test")
        for replica in (a, b):
            await replica.execute("STOP SLAVE IO_THREAD")
        for number in range(10, 13):
            await insert(p, number)
        await suite.caught_up()
        await _commit_unseen_and_kill(p, range(13, 15))
        for replica in (a, b):
            await replica.execute("START SLAVE IO_THREAD")
        await begin(page, "Failover")
        assert "3 transactions" in await _compare(page, operator, "failover shop --reason test", "Failover with a loss")
        await close(page)
        await operator.run("setting set recoveries on --reason test")
        failover = await ended_recovery(suite, p, within=90)

        record = await open_page(browser, address_of(node, f"recovery/{failover.recovery_id[:8]}"))
        listed = await open_page(browser, address_of(node, "recoveries/shop"))
        entry = listed.locator(".line li", has_text="Failover:")
        await expect(record.locator(".consequence")).to_contain_text(failover.narrative.loss)
        outage = failover.narrative.outage
        await expect(entry).to_contain_text(f"{outage} without writes")
        await expect(record.locator(".facts")).to_contain_text(f"Without writes for{outage}")
        await expect(page.locator(".notice.promotion")).to_contain_text(f" {outage} ")
        assert f"outage {outage} " in _words(await operator.run(f"history {failover.recovery_id}"))

        await select(page, p)
        await begin(page, "Forget", "aside")
        assert await _compare(page, operator, "server forget {p}", "Forget")
        await close(page)

        await p.start("--read-only")
        await fence_of(suite, p)
        assert "up to 5 transactions" not in failover.narrative.loss
        await expect(record.locator(".consequence")).to_contain_text("up to 5 transactions")
        await expect(entry).to_contain_text("up to 5 transactions")
        await photograph(record, "Record")
        await photograph(listed, "List")
        await photograph(page, "Cluster after a loss")

        await begin(page, "Rebuild", "aside")
        erased = await _compare(page, operator, "server rebuild {p}", "Rebuild")
        assert f"Erases all data of {p.endpoint}" in erased
        assert "Exports 5 transactions" in erased
        await close(page)

        acknowledge = f"acknowledge {failover.recovery_id} --reason test"
        await begin(page, "Acknowledge", ".notice.promotion")
        assert "Gives up 5 transactions" in await _compare(page, operator, acknowledge, "Acknowledge")
        await close(page)
        await begin(record, "Acknowledge")
        await finish(record, "DISK_FULL on the old primary")
        await expect(record.locator(".facts")).to_contain_text("DISK_FULL on the old primary")
        await expect(page.locator(".notice.promotion button")).to_have_count(0)


async def _commit_unseen_and_kill(primary: LabInstance, numbers: range) -> None:
    """Kill a primary, and give it transactions while it listens on a port that primacy does not know."""
    port = primary.listen_port
    primary.kill()
    await primary.shutdown()
    primary.listen_port = ports_in_a_row(1)
    await primary.start()
    for number in numbers:
        await insert(primary, number)
    await primary.shutdown()
    primary.listen_port = port


@pytest.mark.mysql
async def test_cancellation_of_a_copy_says_beforehand_that_the_data_is_gone(lab: Lab, tmp_path: Path) -> None:
    p, _, b = fleet = await lab.deploy("p -> a b", options=("--plugin-load-add=mysql_clone.so",))
    # MySQL throttles a clone only after it has run for a while, so a small one can finish at full speed.
    await p.execute("CREATE TABLE app.ballast (id INT PRIMARY KEY, data LONGBLOB)")
    for number in range(4):
        await p.execute(f"INSERT INTO app.ballast VALUES ({number}, REPEAT(RANDOM_BYTES(1024), 8192))")
    async with managed(fleet, tmp_path) as suite, chromium() as browser:
        operator = await named_shop(suite, fleet)
        page = await open_page(browser, address_of(suite.node(1), f"cluster/shop/{b.endpoint}"))

        await b.execute("STOP REPLICA", "RESET REPLICA ALL")
        await begin(page, "Rejoin", "aside")
        await _compare(page, operator, "server rejoin {b}", "Rejoin")
        await close(page)

        await b.execute("SET GLOBAL clone_enable_compression = ON")
        await b.execute("SET GLOBAL clone_max_concurrency = 1, GLOBAL clone_max_data_bandwidth = 1")
        await begin(page, "Rebuild", "aside")
        await expect(page.locator("dialog .cancellation")).to_contain_text("the old data is gone")
        await confirm(page, "bad disk")
        await page.get_by_role("link", name="The record").click()
        await expect(page.locator(".facts")).to_contain_text("Reasonbad disk")

        async def copying() -> list[pb.Recovery]:
            recoveries = await suite.node(1).recoveries()
            return [recovery for recovery in recoveries if recovery.steps and "copied" in recovery.steps[-1].outcome]

        (rebuild,) = await eventually(copying, within=60, message=suite.logs)
        await begin(page, "Cancel")
        assert "is not restored" in await _compare(page, operator, f"cancel {rebuild.recovery_id}", "Cancel")
        await confirm(page)
        await expect(page.locator("dialog .result")).to_contain_text("was cancelled")
