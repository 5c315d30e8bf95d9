"""Runs an application with each client library, side by side, so that all meet the very same situation."""

import asyncio
import contextlib
import itertools
import json
import os
import sys
from pathlib import Path

from lab.eventually import eventually

LIBRARIES = ("python", "go", "asyncio", "django")
PATIENT_S = 90
"""The wait of an application that is expected to get a connection, also on a busy machine."""
_ROW_IDS = itertools.count(1)


class Application:
    def __init__(self, process, log):
        self._process, self.log = process, log
        self._replies = {}
        self._reading = asyncio.create_task(self._read())

    async def call(self, name):
        number = next(_ROW_IDS)
        reply = self._replies[number] = asyncio.get_running_loop().create_future()
        self._process.stdin.write(json.dumps({"id": number, "name": name}).encode() + b"\n")
        await asyncio.wait((reply, self._reading), return_when=asyncio.FIRST_COMPLETED)
        assert reply.done(), self.log.read_text()
        return reply.result()

    async def _read(self):
        async for line in self._process.stdout:
            reply = json.loads(line)
            self._replies.pop(reply["id"]).set_result(reply)

    async def stop(self):
        self._process.stdin.close()
        await self._reading
        assert await self._process.wait() == 0, self.log.read_text()


class Applications:
    """One application of each library."""

    def __init__(self, applications):
        self._applications = applications

    async def call(self, name):
        """Return the reply of each library to a command."""
        replies = await asyncio.gather(*(application.call(name) for application in self._applications))
        return dict(zip(LIBRARIES, replies, strict=True))

    async def reach(self, server, command="write"):
        replies = await self.call(command)
        assert [reply.get("port") for reply in replies.values()] == [server.port] * len(LIBRARIES), replies

    async def fail(self, cause, command="write"):
        """Check that no library gets a connection, and that each names the cause."""
        replies = await self.call(command)
        assert all(cause in reply.get("error", "") and not reply.get("was_open") for reply in replies.values()), replies
        return True

    async def read_only_from(self, *servers):
        """Wait until many reads in a row reach no other server. No read may fail meanwhile."""

        async def have_moved():
            replies = [reply for both in await asyncio.gather(*map(self.call, ["read"] * 6)) for reply in both.values()]
            if errors := [reply["error"] for reply in replies if "error" in reply]:
                raise RuntimeError(errors)
            return {reply["port"] for reply in replies} <= {server.port for server in servers}

        await eventually(have_moved, within=60, message=self.logs)

    async def follow(self, server):
        async def have_answer():
            return all(reply.get("endpoint") == server.endpoint for reply in (await self.call("primary")).values())

        await eventually(have_answer, within=60, message=self.logs)

    async def lose_nodes(self):
        """Wait until the last answer no longer counts as confirmed."""

        async def are_stale():
            return all(reply["age_s"] > 3 for reply in (await self.call("primary")).values())

        await eventually(are_stale, within=60)

    async def log(self, text):
        await eventually(
            lambda: all(text in application.log.read_text() for application in self._applications),
            within=60,
            message=self.logs,
        )

    def logs(self):
        return "\n".join(application.log.read_text()[-2000:] for application in self._applications)


class Libraries:
    """Starts applications. Those of one library share a home directory, and so the default cache."""

    def __init__(self, go_program, directory, python=sys.executable):
        application = Path(__file__).with_name("application.py")
        self._programs = {library: (python, application, library) for library in LIBRARIES} | {"go": (go_program,)}
        self._directory = directory

    def cache_of(self, library):
        return self._directory / f"{library}-home/.cache/primacy"

    def cache_files(self):
        return [file for library in LIBRARIES for file in self.cache_of(library).iterdir()]

    @contextlib.asynccontextmanager
    async def started(self, fleet, nodes, *, fallback=(), **others):
        """Run the applications; `fallback` has servers or endpoints, and `others` are further settings."""
        account = fleet.credentials.app
        settings = {
            **{"cluster": "shop", "user": account.user, "password": account.password, "token": "", "ca_file": ""},
            **{"nodes": list(nodes), "fallback": [getattr(server, "endpoint", server) for server in fallback]},
            **{"wait_s": PATIENT_S, "addresses": {}, "max_lag_s": 0, **others},
        }
        # The services set variables of gRPC when they are imported, and an application has none of them.
        environment = {name: value for name, value in os.environ.items() if not name.startswith("GRPC_")}
        applications = []
        with contextlib.ExitStack() as processes:
            for library in LIBRARIES:
                log, home = self._directory / f"{library}.log", self._directory / f"{library}-home"
                with log.open("wb") as errors:
                    process = await asyncio.create_subprocess_exec(
                        *self._programs[library],
                        json.dumps(settings),
                        cwd=self._directory,
                        env={**environment, "HOME": str(home), "XDG_CACHE_HOME": ""},
                        stdin=asyncio.subprocess.PIPE,
                        stdout=asyncio.subprocess.PIPE,
                        stderr=errors,
                    )
                processes.callback(lambda process=process: process.returncode is None and process.kill())
                applications.append(Application(process, log))
            try:
                yield Applications(applications)
            finally:
                await asyncio.gather(*(application.stop() for application in applications))

    async def remember(self, fleet, nodes, primary, **settings):
        """Run the applications until they have the answer of the nodes, which they leave in their cache."""
        async with self.started(fleet, nodes, **settings) as applications:
            await applications.follow(primary)
