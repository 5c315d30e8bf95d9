"""TLS is on by default, and no change of a server's certificate costs a write or a failover."""

import asyncio
import contextlib
import json
import re
import uuid
from collections.abc import AsyncIterator
from datetime import timedelta
from pathlib import Path

import pytest
from primacy.consensus.v1 import state_pb2

from lab import Flavor, Fleet, Lab, LabInstance
from lab.eventually import eventually
from lab.nodes.operator import Operator, named_shop
from lab.nodes.outcome import assert_failed_over, await_protection, protect
from lab.nodes.suite import Suite
from lab.replication import is_replicating
from lab.writer import Writer
from tests.support.lab_servers import FLAVORS
from tests.support.server_certificates import (
    certificate_of,
    delete_keys,
    restart_with_certificate,
    rsa_key_of,
)
from tests.support.suite.waits import await_status

pytestmark = pytest.mark.timeout(300)
WITHOUT_TLS = "without TLS"


async def await_pin(operator: Operator, server: LabInstance, pin: str) -> None:
    async def is_pinned() -> bool:
        listed = json.loads(await operator.run(f"server key list {server.endpoint} --output json"))
        assert [key["fingerprint"] for key in listed["server_keys"]] == [pin]
        return True

    await eventually(is_pinned, within=60)


async def uses_tls(replica: LabInstance) -> bool:
    await eventually(lambda: is_replicating(replica), within=30)
    (channel,) = await replica.query("SHOW REPLICA STATUS" if replica.tls else "SHOW SLAVE STATUS")
    return channel.get("Source_SSL_Allowed", channel.get("Master_SSL_Allowed")) == "Yes"


async def restart_replica(suite: Suite, fleet: Fleet, replica: LabInstance, days: int, primary: LabInstance) -> None:
    await restart_with_certificate(replica, "--read-only=ON", valid_for=timedelta(days=days))
    await replica.execute("START REPLICA" if replica.tls else "START SLAVE")
    await suite.settled(fleet, primary=primary)


@contextlib.asynccontextmanager
async def hook_that_loses_keys(server: LabInstance) -> AsyncIterator[str]:
    """Yield a `rebuild` hook that leaves the rows of a MySQL replica as they are, but not its keys."""

    async def handle(reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        with contextlib.closing(writer):
            (length,) = re.findall(rb"Content-Length: (\d+)", await reader.readuntil(b"\r\n\r\n"))
            await reader.readexactly(int(length))
            await server.shutdown()
            delete_keys(server)
            await server.start()
            writer.write(b"HTTP/1.0 200 -\r\n\r\n")

    async with await asyncio.start_server(handle, "127.0.0.1") as service:
        url = f"http://127.0.0.1:{service.sockets[0].getsockname()[1]}/"
        yield json.dumps({"rebuild": [{"name": "restore", "http": {"url": url}}]})


@pytest.mark.parametrize("flavor", FLAVORS)
async def test_stored_pins_are_converted_and_new_certificates_cost_no_failover(flavor: Flavor, tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1", flavor=flavor)
        p, r1 = fleet
        old_pins = {server: rsa_key_of(server) if server.tls else "none" for server in fleet}
        async with Suite(fleet, tmp_path, nodes=1, seeds=(), settings=settings_of(fleet, tmp_path)) as suite:
            await suite.await_group_version()
            for server, pin in old_pins.items():
                request = state_pb2.PinServerKeyRequest(
                    request_id=str(uuid.uuid4()), owner="node1", instance=server.endpoint, fingerprint=pin, force=True
                )
                await suite.node(1).state.PinServerKey(request, timeout=10)
            await suite.discover(p)
            operator = await named_shop(suite, fleet)
            with Writer(list(fleet), pause_s=0.02) as writer:
                if flavor is Flavor.MARIADB:
                    await await_status(operator, WITHOUT_TLS, "--allow-option-file")
                    assert (await operator.run("status", code=None)).count("ssl_cert") == 1
                    await restart_replica(suite, fleet, r1, 365, p)
                await await_pin(operator, r1, f"{certificate_of(r1)} {old_pins[r1]}")

                await restart_replica(suite, fleet, r1, 365, p)
                await operator.run("switchover shop --to {r1}", within_s=90)
                assert await uses_tls(p)

                await restart_replica(suite, fleet, p, -1, r1)
                await await_status(operator, "expired", never=("key delete",))
                assert WITHOUT_TLS not in await operator.run("status", code=None)
                await eventually(lambda: writer.acknowledged[-1].endpoint == r1.endpoint, within=30)
                await await_protection(suite)
                r1.kill()
                await eventually(lambda: writer.acknowledged[-1].endpoint == p.endpoint, within=60, message=suite.logs)


def settings_of(fleet: Fleet, directory: Path) -> dict[str, str]:
    account = fleet.credentials.replication
    return {
        "PRIMACY_ALL_MYSQL_REPLICATION_USER": account.user,
        "PRIMACY_ALL_MYSQL_REPLICATION_PASSWORD_FILE": str(account.password_file(directory)),
    }


@pytest.mark.mysql
async def test_server_with_new_keys_from_a_rebuild_replicates_with_tls_and_is_promoted(tmp_path: Path) -> None:
    async with Lab() as lab:
        fleet = await lab.deploy("p -> r1")
        p, r1 = fleet
        async with hook_that_loses_keys(r1) as hooks:
            settings = settings_of(fleet, tmp_path) | {"PRIMACY_RECOVERY_HOOKS": hooks}
            async with Suite(fleet, tmp_path, nodes=1, settings=settings) as suite:
                operator = await named_shop(suite, fleet)
                await operator.run("policy set shop --rebuild-by-hook --reason test")
                await await_pin(operator, r1, f"{certificate_of(r1)} {rsa_key_of(r1)}")
                with Writer(list(fleet), pause_s=0.02) as writer:
                    await operator.run("server rebuild {r1} --yes", within_s=120)
                    assert await uses_tls(r1)
                    await await_pin(operator, r1, f"{certificate_of(r1)} {rsa_key_of(r1)}")
                    await protect(suite, fleet)
                    p.kill()
                    assert await assert_failed_over(suite, fleet, p) is r1
                    await eventually(lambda: writer.acknowledged[-1].endpoint == r1.endpoint, within=30)
