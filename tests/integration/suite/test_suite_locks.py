"""Writes that queue behind a lock have stopped, and `primacy status` names the session whose end releases them."""

import asyncio
from contextlib import ExitStack
from dataclasses import dataclass

import pytest

from lab import Flavor, Lab
from lab.eventually import eventually
from lab.nodes.operator import named_shop, suite_of

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(400)]

READ = "SELECT * FROM app.writes"
WRITE = "UPDATE app.writes SET id = id WHERE id = 1"
ALTER = "ALTER TABLE app.writes COMMENT 'orders', FORCE"


@dataclass
class Queue:
    holder: list[str]
    request: str = ""
    client: str = WRITE
    has_other_transaction: bool = False


QUEUES = {
    "forgotten_transaction": Queue(["BEGIN", READ], ALTER),
    "clients_read_first": Queue(["BEGIN", READ], ALTER, client=f"{READ} FOR UPDATE"),
    "two_open_transactions": Queue(["BEGIN", READ], ALTER, has_other_transaction=True),
    "locked_row": Queue(["BEGIN", WRITE]),
    "locked_table": Queue(["LOCK TABLES app.writes READ"]),
}


@pytest.mark.parametrize("flavor", Flavor)
async def test_status_names_the_session_whose_end_releases_the_writes(lab: Lab, flavor, tmp_path):
    p, _ = fleet = await lab.deploy("p -> a", flavor=flavor, options=["--read-only=ON"])
    await p.execute("SET GLOBAL read_only = OFF")

    async def send(session, statement):
        async def has_begun():
            sessions = await p.query("SHOW PROCESSLIST")
            return any((row["Id"], row["Info"]) == (session.thread_id(), statement) for row in sessions)

        sent = asyncio.ensure_future(asyncio.to_thread(session.query, statement))
        await eventually(has_begun, within=30)
        return sent

    async def await_status(*texts):
        status = ""

        async def has_texts():
            nonlocal status
            status = " ".join((await operator.run("status shop", code=None)).split())
            return all(text in status for text in texts)

        await eventually(has_texts, within=40, message=lambda: f"{name}: {status}")

    async with suite_of(fleet, tmp_path) as suite:
        operator = await named_shop(suite, fleet)
        await p.execute("INSERT INTO app.writes (id) VALUES (1)", "CREATE TABLE app.other (id INT PRIMARY KEY)")
        for name, queue in QUEUES.items():
            await await_status("healthy: shop")
            with ExitStack() as stack:
                other, holder, changer, *clients = (stack.enter_context(p.connect(timeout_s=100)) for _ in range(6))
                for statement in ["BEGIN", "SELECT * FROM app.other"] * queue.has_other_transaction:
                    other.query(statement)
                for statement in queue.holder:
                    holder.query(statement)
                requests = [await send(changer, queue.request)] if queue.request else []
                writes = [await send(client, queue.client) for client in clients]

                # MariaDB lists no metadata locks.
                blocker = changer if flavor is Flavor.MARIADB and queue.has_other_transaction else holder
                kill = f"KILL {blocker.thread_id()}"
                is_known = (flavor, name) != (Flavor.MARIADB, "locked_table")
                await await_status("CRITICAL", "writes FAIL", "lock", kill if is_known else "SHOW PROCESSLIST")
                await p.execute(kill)
                await asyncio.gather(*writes)
                await asyncio.gather(*requests, return_exceptions=True)
