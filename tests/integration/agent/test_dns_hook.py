"""The example hook for DNS, called by a real failover, with a real BIND."""

import asyncio
import base64
import json
import os
import secrets
import shlex
import signal
import subprocess
from pathlib import Path

import pytest

from lab import Lab
from lab.eventually import eventually
from lab.nodes.command_line import primacy
from lab.nodes.forked import REPOSITORY
from lab.nodes.suite import Suite
from lab.packages import loaded
from lab.ports import lease_port
from lab.process import ServerProcess
from lab.stores import BIND, find_program

pytestmark = [pytest.mark.mysql, pytest.mark.timeout(600)]


async def test_the_name_follows_a_failover_and_a_late_call_does_not_move_it_back(lab: Lab, tmp_path: Path) -> None:
    root, port = await asyncio.to_thread(find_program, BIND), lease_port()
    for name in ("dig", "nsupdate"):
        (tmp_path / name).write_text(f'#!/bin/sh\nexec {shlex.join(loaded(root, Path("usr/bin", name)))} "$@"\n')
        (tmp_path / name).chmod(0o755)
    secret = base64.b64encode(secrets.token_bytes(32)).decode()
    (tmp_path / "key").write_text(f'key "primacy" {{ algorithm hmac-sha256; secret "{secret}"; }};\n')
    (tmp_path / "zone").write_text("$TTL 5\n@ SOA ns admin 1 60 60 60 5\n@ NS ns\nns A 127.0.0.1\n")
    (tmp_path / "named.conf").write_text(
        f"""include "{tmp_path}/key";
        controls {{ }};
        options {{
          directory "{tmp_path}"; pid-file none; session-keyfile none; recursion no; dnssec-validation no;
          listen-on port {port.port} {{ 127.0.0.1; }}; listen-on-v6 {{ none; }};
        }};
        zone "db.example" {{ type primary; file "zone"; allow-update {{ key primacy; }}; }};
        """
    )
    hook = [str(REPOSITORY / "examples/dns/nsupdate.sh"), f"{tmp_path}/key", "127.0.0.1", str(port.port), "db.example"]
    path = f"{tmp_path}:{os.environ['PATH']}"

    def run(*command: str, **variables: str) -> str:
        environment = {"PATH": path, **variables}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False).stdout.strip()

    def resolve(name: str) -> str:
        return run("dig", "@127.0.0.1", "-p", str(port.port), "+short", "+tries=1", "+time=5", f"{name}.db.example")

    named = ServerProcess(
        (*loaded(root, Path("usr/sbin/named")), "-g", "-n1", "-c", f"{tmp_path}/named.conf"), directory=tmp_path
    )
    try:
        await eventually(lambda: resolve("ns") == "127.0.0.1", within=30, message=(tmp_path / "output.log").read_text)
        fleet = await lab.deploy("p -> r1")
        hooks = {"post_take_primary": [{"name": "dns", "exec": {"argv": hook}}]}
        settings = {"PRIMACY_RECOVERY_HOOKS": json.dumps(hooks), "PATH": path}
        async with Suite(fleet, tmp_path / "suite", nodes=1, settings=settings, asynchronous=True) as suite:
            await suite.settled(fleet)
            nodes = {"PRIMACY_NODES": str(suite.node(1).node)}
            assert (
                await primacy("cluster", "name", "set", fleet.primary.endpoint, "shop", environment=nodes)
            ).code == 0
            fleet.primary.kill()
            await eventually(lambda: resolve("shop") == "127.0.0.1", within=30, message=suite.logs)

        call = {"PRIMACY_CLUSTER_ALIAS": "shop", "PRIMACY_SUCCESSOR_HOST": "10.0.0.9"}
        assert "stays as it is" in run(*hook, **call, PRIMACY_EPOCH="1")
        assert resolve("shop") == "127.0.0.1"
        run(*hook, **call, PRIMACY_EPOCH="3")
        assert resolve("shop") == "10.0.0.9"
    finally:
        named.signal(signal.SIGKILL)
        named.wait(10)
        port.release()
