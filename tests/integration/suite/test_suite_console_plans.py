"""The console and the command line state the same loss for every kind of plan, and what is confirmed is what runs."""

import asyncio
import json
import re
from datetime import timedelta
from pathlib import Path
from typing import Any

import pytest
from playwright.async_api import Page, Request, expect
from primacy.recovery.v1 import recovery_pb2 as pb

from lab import Flavor, Lab, LabInstance
from lab.browser import chromium
from lab.eventually import eventually
from lab.nodes.operator import Operator, named_shop, promote_by_hand, suite_of
from lab.nodes.outcome import ended_recovery, fence_of, writable
from lab.ports import ports_in_a_row
from lab.replication import execute_unlogged
from services.gateway.rpc import public_methods
from services.shared.registry.policy import Durability
from tests.support.console import address_of, begin, close, confirm, finish, open_page, photograph, select
from tests.support.recovery.lab_world import insert
from tests.support.suite.managed import managed, protected

pytestmark = pytest.mark.timeout(340)

_KINDS = {
    "protected": {
        *("StartSwitchover", "StartFailover", "Drain", "SetReadOnly", "StopReplication", "Detach", "Relocate"),
        *("SetPolicy", "RetireServer", "Roll", "ResetReplica", "ApplyFleet", "DeletePolicy"),
    },
    "changes": {
        *("RelocateReplicas", "MoveUp", "TakeSource", "TakeSiblings", "RegroupReplicas", "MakeCoPrimary", "Repoint"),
        *("RestartReplication", "ChangeDelay", "SetSemiSync", "KillQuery", "PurgeBinaryLogs", "SetGtidPositioning"),
        *("EnableClusterGtid", "Reattach", "InjectEmpty", "ConfigureServers"),
    },
    "roles": {"StartRejoin", "AdoptPrimary", "ResumeCluster"},
    "conflict": {"StartReplication", "SkipTransaction"},
    "loss": {"StartFailover", "StartRecovery", "ForgetMembers", "StartRebuild", "Acknowledge"},
    "copy": {"StartRejoin", "CancelRecovery"},
}
"""The methods whose plans each test compares. Each test ends with the proof that it has."""


@pytest.mark.quick
def test_every_kind_of_plan_is_compared() -> None:
    """A request with a plan is bound to it by `confirmed`, or for a fleet file by its `etag`."""
    fields = {path: method.request.DESCRIPTOR.fields_by_name for path, method in public_methods().items()}
    with_plan = {path.rpartition("/")[2] for path, names in fields.items() if "confirmed" in names}
    assert set().union(*_KINDS.values()) == with_plan | {"ApplyFleet"}


def _impact_in(response: dict[str, Any]) -> dict[str, Any]:
    """Return the impact of a response, or else that of its plan."""
    parts = (response, *(part for part in response.values() if isinstance(part, dict)))
    return next(part["impact"] for part in parts if part.get("impact"))


def _words(text: str) -> str:
    """Return a text without the line breaks of a terminal, and without the backticks around commands."""
    return " ".join(text.replace("`", "").split())


class _Desk:
    """An operator with the console and the command line side by side.

    Attributes:
        compared: The methods whose plans were compared.
    """

    def __init__(self, page: Page, operator: Operator) -> None:
        self._page, self._operator, self._planned = page, operator, ""
        self.compared: set[str] = set()
        page.on("request", self._note)

    def _note(self, request: Request) -> None:
        if '"validate_only":true' in (request.post_data or ""):
            self._planned = request.url.rpartition("/")[2]

    async def open(self, method: str, **body: object) -> None:
        """Open the dialog of a request that has no button, or only while advice recommends it."""
        (path,) = (path for path in public_methods() if path.endswith(f"/{method}"))
        action = {"label": "Confirm", "request": {"method": path[1:], "body": json.dumps(body)}}
        await self._page.evaluate("async (action) => (await import('/console/dialog.js')).openDialog(action)", action)

    async def read_dialog(self, name: str = "") -> None:
        """Wait for the plan of the open dialog, which must be possible, and count its method as compared."""
        await expect(self._page.locator("dialog footer")).to_be_visible()
        await expect(self._page.locator("dialog").get_by_role("status")).to_have_count(0)
        await photograph(self._page, name or self._planned)
        await expect(self._page.locator("dialog .notice", has_text="Not possible")).to_have_text([], timeout=1_000)
        self.compared.add(self._planned)

    async def compare(self, command: str, name: str = "", code: int = 0) -> str:
        """Assert that the open dialog and `primacy COMMAND --plan` state the same plan; return what it gives up."""
        await self.read_dialog(name)
        dialog, (words, separator, arguments) = self._page.locator("dialog"), command.partition(" -- ")
        as_json, as_text = await asyncio.gather(
            *(
                self._operator.run(f"{words} --plan{option}{separator}{arguments}", code=code)
                for option in (" -o json", "")
            )
        )
        impact = _impact_in(json.JSONDecoder().raw_decode(as_json)[0])
        losses = [_words(consequence["text"]) for consequence in impact.get("gives_up", ())]
        assurances = [_words(impact["assurance"])] if impact.get("assurance") else []

        assert not impact.get("changes_nothing"), command
        await expect(dialog.locator("h2")).to_have_text(_words(impact["headline"]))
        await expect(dialog.locator(".consequence:not(.good) p")).to_have_text(losses)
        await expect(dialog.locator(".consequence.good p")).to_have_text(assurances)
        await expect(dialog.locator("dt", has_text="New primary")).to_have_count(len(impact.get("primary_changes", ())))
        for text in (*losses, *assurances, _words(impact.get("cancellation", ""))):
            assert text in _words(as_text)
            await expect(dialog).to_contain_text(text)
        return " ".join(losses)

    async def compare_request(self, command: str, method: str, **body: object) -> str:
        """Open the dialog of a request, compare it, and close it."""
        await self.open(method, **body)
        losses = await self.compare(command)
        await close(self._page)
        return losses


@pytest.mark.mariadb
async def test_plans_of_a_protected_cluster_are_the_same_in_the_console_and_on_the_command_line(tmp_path: Path) -> None:
    async with protected("p -> a b", Flavor.MARIADB, tmp_path) as (suite, fleet), chromium() as browser:
        p, a, b = fleet
        await suite.set_policy(durability=Durability.STRICT, degrade_after=timedelta(seconds=5))  # Plans name these.
        operator = await named_shop(suite, fleet)
        await operator.run("server rule set {a} prefer")
        page = await open_page(browser, address_of(suite.node(1), "cluster/shop"))
        desk = _Desk(page, operator)
        await expect(page.locator(".if-died h2")).to_have_text("A failover now loses nothing")

        for label, command in (("Switchover", "switchover shop --to {a}"), ("Failover", "failover shop --reason test")):
            await begin(page, label)
            assert "write" in (await desk.compare(command, label)).lower()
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
            assert loss in await desk.compare(command, label)
            await close(page)
        await page.get_by_label("below another server").select_option(a.endpoint)
        assert "semi-sync" in await desk.compare("server relocate {b} --below {a}", "Move")
        await close(page)

        cluster_id = (await suite.node(1).health()).clusters[0].cluster_id
        policy = {"cluster_id": cluster_id, "durability": "DURABILITY_ASYNC"}
        await desk.open("SetPolicy", policy=policy, update_mask="durability")
        assert await desk.compare("policy set shop --durability async --reason test")
        await expect(page.get_by_label("Changed values")).to_contain_text("durabilitystrict (from the fleet)async")
        await close(page)
        assert await desk.compare_request("retire {b}", "RetireServer", instance=b.endpoint)
        roll = {"cluster": "shop", "client_id": "console", "begin": True}
        assert "Writes pause" in await desk.compare_request("roll shop -- true", "Roll", **roll)
        assert "Deletes" in await desk.compare_request(
            "server replication reset {b}", "ResetReplica", instance=b.endpoint
        )

        (file := tmp_path / "fleet.toml").write_text('[clusters.shop.policy]\ndurability = "async"\n')
        await desk.open("ApplyFleet", document=file.read_text(), validate_only=True)
        assert "Ends the strict durability of shop" in await desk.compare(f"apply {file}", code=5)
        await close(page)
        await operator.run("policy set shop --degrade-after 0s --reason test")
        assert "one copy" in await desk.compare_request(
            "policy delete shop", "DeletePolicy", policy={"cluster_id": cluster_id}
        )
        assert desk.compared == _KINDS["protected"]


@pytest.mark.mysql
async def test_plans_of_changes_are_the_same_in_the_console_and_on_the_command_line(lab: Lab, tmp_path: Path) -> None:
    p, a, c, b = fleet = await lab.deploy("p -> a(c) b", semi_sync=True)
    # Not the default: it refuses changes of semi-sync by hand.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite, chromium() as browser:
        operator = await named_shop(suite, fleet)
        page = await open_page(browser, address_of(suite.node(1), "cluster/shop"))
        desk = _Desk(page, operator)
        await expect(page.locator(".toolbar")).to_be_visible()

        async def compare(command: str, method: str, server: LabInstance, **body: object) -> str:
            return await desk.compare_request(f"server {command}", method, instance=server.endpoint, **body)

        await compare("relocate {a} --replicas --below {p}", "RelocateReplicas", a, source=p.endpoint)
        await compare("relocate {c} --up", "MoveUp", c)
        await compare("relocate {c} --take-source", "TakeSource", c)
        assert "semi-sync" in await compare("relocate {a} --take-siblings", "TakeSiblings", a)
        await operator.run("server rule set {a} prefer")
        assert "semi-sync" in await compare("relocate {p} --regroup", "RegroupReplicas", p)
        await compare("relocate {b} --co-primary", "MakeCoPrimary", b)
        await compare("replication repoint {b}", "Repoint", b)
        await compare("replication restart {b}", "RestartReplication", b)
        await compare("replication delay {c} 1h", "ChangeDelay", c, delay="3600s")
        await compare("semi-sync {b} --replica off", "SetSemiSync", b, replica_side=False)
        assert "may lose" in await compare("semi-sync {p} --source off", "SetSemiSync", p, source_side=False)
        with await asyncio.to_thread(p.connect) as session:
            number = session.thread_id()
            await compare(f"kill-query {{p}} {number}", "KillQuery", p, connection_id=number)

        await p.execute("FLUSH BINARY LOGS", "CREATE DATABASE later")
        await fleet.caught_up()
        assert "Deletes binary logs" in await compare("purge-logs {p}", "PurgeBinaryLogs", p)

        await compare("replication gtid {b} off", "SetGtidPositioning", b)
        await operator.run("server replication gtid {b} off")
        await desk.compare_request("cluster enable-gtid shop", "EnableClusterGtid", cluster="shop")
        await operator.run("server replication detach {c}")
        await compare("replication reattach {c}", "Reattach", c)

        await b.execute("SET GLOBAL super_read_only = OFF", "CREATE DATABASE errant", "SET GLOBAL super_read_only = ON")
        assert "stay on" in await compare("errant inject {b} --force", "InjectEmpty", b, force=True)

        # `preflight --apply` has no --plan: without a terminal, it prints its plan and ends.
        await a.execute("SET GLOBAL sync_binlog = 0")
        await suite.caught_up()
        fixes = json.loads(await operator.run("preflight shop -o json", code=None))["fixes"]
        await desk.open("ConfigureServers", instance=a.endpoint, fixes=fixes)
        await desk.read_dialog()
        printed = await operator.run("preflight shop --apply", code=2)
        await expect(page.locator("dialog .steps")).to_contain_text("sync_binlog")
        await expect(page.locator("dialog .consequence")).to_have_count(0)
        assert "sync_binlog" in printed
        assert not re.search("^(data|protection|writes):", printed, re.MULTILINE)
        assert desk.compared == _KINDS["changes"]


@pytest.mark.mysql
async def test_adoption_and_resumption_give_up_only_what_was_confirmed(lab: Lab, tmp_path: Path) -> None:
    p, a, b = fleet = await lab.deploy("p -> a b")
    # Not the default: the old primary must acknowledge writes that no replica has.
    async with suite_of(fleet, tmp_path, asynchronous=True) as suite, chromium() as browser:
        operator = await named_shop(suite, fleet)
        page = await open_page(browser, address_of(suite.node(1), "cluster/shop"))
        desk = _Desk(page, operator)

        # A split brain. The primary takes a further write while the dialog is open, as its plan has said.
        await b.execute("STOP REPLICA IO_THREAD")
        await promote_by_hand(a)
        await operator.await_roles("shop", {"p": "primary", "a": "rival", "b": "replica"})
        await select(page, a)
        await begin(page, "Rejoin", "aside")
        assert "is writable now" in await desk.compare("server rejoin {a}", "Rejoin of a rival")
        await close(page)
        await insert(p, 1)
        await photograph(page, "Split brain")
        await page.get_by_role("button", name=f"Adopt {a.endpoint}").first.click()
        losses = await desk.compare("adopt {a}")
        assert re.search(f"Gives up 1 transaction .* of {p.endpoint} .* further writes.* is made read-only", losses)
        await insert(p, 2)
        await finish(page)
        assert await writable(fleet) == [a]
        await operator.await_roles("shop", {"p": "diverged", "a": "primary", "b": "replica"})

        # Roles that were changed by SQL. The former primary gets a further write that the plan has not stated.
        await operator.run("pause shop --reason test")
        await promote_by_hand(b)
        await a.execute("CREATE DATABASE one", "SET GLOBAL read_only = ON")
        await begin(page, "Resume")
        assert "Gives up 1 transaction" in await desk.compare("resume shop")
        await a.execute("SET GLOBAL read_only = OFF", "CREATE DATABASE two", "SET GLOBAL super_read_only = ON")
        await confirm(page)
        await expect(page.get_by_role("alert")).to_contain_text("Refused: the plan has changed")
        await expect(page.locator("dialog .consequence")).to_contain_text("Gives up 2 transactions")
        await finish(page)
        assert (await operator.roles("shop"))[b.endpoint] == "ROLE_PRIMARY"
        assert desk.compared == _KINDS["roles"]


@pytest.mark.mysql
async def test_changed_plan_is_shown_instead_of_run_and_a_failed_start_is_a_failure(lab: Lab, tmp_path: Path) -> None:
    _, a, b = fleet = await lab.deploy("p -> a b")
    async with suite_of(fleet, tmp_path) as suite, chromium() as browser:
        operator = await named_shop(suite, fleet)
        page = await open_page(browser, address_of(suite.node(1), "cluster/shop"))
        desk = _Desk(page, operator)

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
        await desk.compare("server replication start {b}")
        await confirm(page)
        await expect(page.locator("dialog .result.critical")).to_contain_text("1062")
        await photograph(page, "Start replication, failed")
        await close(page)
        await desk.open("SkipTransaction", instance=b.endpoint)
        assert "never applies" in await desk.compare("server replication skip {b}")
        assert desk.compared == _KINDS["conflict"]


@pytest.mark.mariadb
async def test_lost_writes_are_stated_from_the_failover_to_the_rebuild(lab: Lab, tmp_path: Path) -> None:
    p, a, b = fleet = await lab.deploy("p -> a b", flavor=Flavor.MARIADB)
    # Not the default: the failover must lose writes.
    async with managed(fleet, tmp_path, asynchronous=True) as suite, chromium() as browser:
        operator, node = await named_shop(suite, fleet), suite.node(1)
        await operator.run("server rule set {a} prefer")
        page = await open_page(browser, address_of(node, "cluster/shop"))
        desk = _Desk(page, operator)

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
        assert "3 transactions" in await desk.compare("failover shop --reason test", "Failover with a loss")
        await close(page)
        await expect(page.locator(".toolbar")).to_contain_text("critical")
        await photograph(page, "Dead primary")
        recover = "failover shop --if-failed"
        assert "3 transactions" in await desk.compare_request(recover, "StartRecovery", instance=p.endpoint)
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
        assert await desk.compare("server forget {p}", "Forget")
        await close(page)

        await p.start("--read-only")
        await fence_of(suite, p)
        assert "up to 5 transactions" not in failover.narrative.loss
        await expect(record.locator(".consequence")).to_contain_text("up to 5 transactions")
        await expect(entry).to_contain_text("up to 5 transactions")
        await expect(page.locator("aside")).not_to_contain_text("ProblemConnection refused")
        await expect(page.locator(f"[data-server='{p.endpoint}'] .mark")).not_to_have_class(re.compile("good"))
        await photograph(record, "Record")
        await photograph(listed, "List")
        await photograph(page, "Cluster after a loss")

        await begin(page, "Rebuild", "aside")
        erased = await desk.compare("server rebuild {p}", "Rebuild")
        assert f"Erases all data of {p.endpoint}" in erased
        assert "Exports 5 transactions" in erased
        await close(page)

        acknowledge = f"acknowledge {failover.recovery_id} --reason test"
        await begin(page, "Acknowledge", ".notice.promotion")
        assert "Gives up 5 transactions" in await desk.compare(acknowledge, "Acknowledge")
        await close(page)
        await begin(record, "Acknowledge")
        await finish(record, "DISK_FULL on the old primary")
        await expect(record.locator(".facts")).to_contain_text("DISK_FULL on the old primary")
        await expect(page.locator(".notice.promotion button")).to_have_count(0)
        assert desk.compared == _KINDS["loss"]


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
        desk = _Desk(page, operator)

        await b.execute("STOP REPLICA", "RESET REPLICA ALL")
        await begin(page, "Rejoin", "aside")
        await desk.compare("server rejoin {b}", "Rejoin")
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
        assert "is not restored" in await desk.compare(f"cancel {rebuild.recovery_id}", "Cancel")
        await confirm(page)
        await expect(page.locator("dialog .result")).to_contain_text("was cancelled")
        assert desk.compared == _KINDS["copy"]
