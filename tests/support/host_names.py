"""Host names that only a part of a test can resolve."""

import asyncio
import ctypes
import subprocess
import tempfile
from collections.abc import Coroutine, Mapping
from concurrent.futures import ThreadPoolExecutor
from typing import Final

from lab.errors import MissingPrerequisite

_CLONE_NEWNS: Final = 0x00020000


async def with_host_names[T](addresses: Mapping[str, str], work: Coroutine[object, object, T]) -> T:
    """Run a coroutine in a thread with its own /etc/hosts, which the threads that it starts share."""

    def run() -> T:
        if ctypes.CDLL(None).unshare(_CLONE_NEWNS):
            work.close()
            raise MissingPrerequisite("only root can create a mount namespace")
        with tempfile.NamedTemporaryFile("w") as hosts:
            hosts.writelines(f"{address} {name}\n" for name, address in addresses.items())
            hosts.flush()
            for options in (("--make-rprivate", "/"), ("--bind", hosts.name, "/etc/hosts")):
                subprocess.run(("mount", *options), check=True)
            return asyncio.run(work)

    with ThreadPoolExecutor(1) as thread:
        return await asyncio.wrap_future(thread.submit(run))
