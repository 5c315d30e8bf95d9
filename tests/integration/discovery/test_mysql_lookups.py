"""What the address cache makes of the results of glibc's resolver. Runs this module in a network of its own."""

import asyncio
import os
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from lab.eventually import eventually
from services.shared.mysql.tcp import AddressCache
from services.shared.topology.key import InstanceKey
from tests.support.name_server import Response, name_server, require_isolated_python

KEY = InstanceKey("db", 3306)
NEW_ADDRESS = "10.9.0.2"
MODULE = "tests.integration.discovery.test_mysql_lookups"


async def look_up_after_fault(directory: Path, response: Response) -> str:
    """Let `db.test` get a response, and the bare name NXDOMAIN; then look the name up while DNS hangs.

    The address changes meanwhile, and must be adopted once DNS responds again.
    """
    os.environ["LOCALDOMAIN"] = "test"
    async with name_server(directory, "timeout:1 attempts:1") as dns:
        cache = AddressCache()
        addresses = await asyncio.to_thread(cache.resolve, KEY, timeout_s=30, max_age_s=600)
        dns.faults = {"db.test": response, "db": Response.NXDOMAIN}
        assert not await asyncio.to_thread(cache.lookup_hangs, KEY, timeout_s=30)
        dns.faults, dns.address = {"db": Response.NONE}, NEW_ADDRESS
        try:
            assert await asyncio.to_thread(cache.resolve, KEY, timeout_s=30, max_age_s=600) == addresses
        except socket.gaierror:
            outcome = "deleted"
        else:
            outcome = "kept"

        async def has_new_address() -> bool:
            found = await asyncio.to_thread(cache.resolve, KEY, timeout_s=30, max_age_s=600)
            return [address[0] for _, address in found] == [NEW_ADDRESS]

        dns.faults = {}
        await eventually(has_new_address, within=30)
        return outcome


@pytest.mark.parametrize(
    ("response", "expected"), [(Response.NONE, "kept"), (Response.SERVFAIL, "kept"), (Response.NXDOMAIN, "deleted")]
)
def test_short_name_counts_as_deleted_only_if_its_search_domain_says_so(
    tmp_path: Path, response: Response, expected: str
) -> None:
    python = require_isolated_python()
    command = *python, "-m", MODULE, str(tmp_path), response.name
    result = subprocess.run(command, capture_output=True, text=True, check=False)
    assert result.stdout.strip() == expected, result.stderr


if __name__ == "__main__":
    print(asyncio.run(look_up_after_fault(Path(sys.argv[1]), Response[sys.argv[2]])))
