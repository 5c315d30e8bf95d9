"""`primacy init --shared-backend` and `join`, with whole nodes."""

from collections.abc import Iterator
from pathlib import Path

import pytest

from lab import Lab
from lab.accounts import statements_of
from lab.eventually import eventually
from lab.nodes.backend_group import PASSWORD, BackendSchema
from lab.nodes.outcome import is_writable, writable
from tests.support.hosts import Host, Hosts, hosts_in

pytestmark = pytest.mark.timeout(600)


@pytest.fixture
def hosts(tmp_path: Path) -> Iterator[Hosts]:
    with hosts_in(tmp_path) as created:
        yield created


async def prints(host: Host, text: str, *command: str) -> bool:
    done = await host.run(*command)
    assert PASSWORD not in done.out + done.err
    assert text in " ".join(f"{done.out} {done.err}".split()), done
    return True


@pytest.mark.mysql
async def test_one_of_two_nodes_fails_over_but_never_changes_the_backend(hosts: Hosts, lab: Lab) -> None:
    fleet = await lab.deploy("p -> r; backend -> standby")
    primary, backend, standby = fleet["p"], fleet["backend"], fleet["standby"]
    schema = await BackendSchema.create(backend)
    first, second = map(hosts.new, ("db-a", "db-b"))
    first.configure('mysql = { user = "generated", reader_user = "generated_reader" }\n')  # The lab has the defaults.

    def init(seed: str, url: str) -> tuple[str, ...]:
        return "init", "--seed", seed, "--shared-backend", url, *first.options

    url = schema.url(backend.endpoint)
    await prints(first, "must be mysql://", *init(primary.endpoint, url.replace("mysql", "pg")))
    await prints(first, "is read-only", *init(primary.endpoint, schema.url(standby.endpoint)))
    await prints(first, "cannot fail over its own backend", *init(standby.endpoint, url))
    await first.json(*init(primary.endpoint, url))
    await prints(first, "without that shared backend", *init(primary.endpoint, f"{url}2"))

    tokens = await first.init(primary.endpoint)
    for server in (primary, backend):
        await server.execute(*statements_of(first.config_file.with_name("accounts.sql").read_text()))
    assert await second.join(first, tokens[0]) == ["db-a", "db-b"]
    await prints(second, f"shared backend {backend.endpoint}/{schema.name}", "node", "status")
    await prints(second, "shared_backend", "node", "config", "show")

    await eventually(lambda: prints(first, backend.endpoint, "discover", backend.endpoint), within=60)
    switchover = ("switchover", backend.endpoint, "--choose", "--no-wait")
    await eventually(lambda: prints(first, "never changes its own shared backend", *switchover), within=60)
    assert await is_writable(backend)

    await eventually(lambda: prints(second, "and lose nothing", "status", primary.endpoint), within=60)
    first.kill()
    primary.kill()
    await eventually(lambda: writable([fleet["r"]]), within=120, message=second.logs)
    await eventually(lambda: prints(second, fleet["r"].endpoint, "cluster", "primaries"), within=60)

    backend.kill()
    await eventually(lambda: prints(second, "cannot use the shared backend", "status"), within=60)
    assert await is_writable(fleet["r"])
