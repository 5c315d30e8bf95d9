"""The servers of a shared backend, which the tests of one module share."""

from collections.abc import AsyncIterator
from dataclasses import dataclass

import pytest
import pytest_asyncio

from lab import Flavor, Lab, LabInstance
from lab.galera import GaleraCluster, form_galera

MYSQL = pytest.param("mysql", marks=pytest.mark.mysql)
GALERA = pytest.param("galera", marks=pytest.mark.mariadb)


@dataclass(frozen=True, slots=True)
class Backend:
    """No servers stand for Raft."""

    servers: tuple[LabInstance, ...] = ()
    galera: GaleraCluster | None = None


@pytest_asyncio.fixture(scope="module", loop_scope="module")
async def backend(request: pytest.FixtureRequest) -> AsyncIterator[Backend]:
    async with Lab() as lab:
        if request.param == "mysql":
            yield Backend(tuple(await lab.deploy("a")))
        elif request.param == "galera":
            servers = tuple(await lab.deploy("a; b; c", flavor=Flavor.MARIADB))
            yield Backend(servers, await form_galera(*servers))
        else:
            yield Backend()
