"""Which local endpoints count as database servers."""

import socket
import subprocess
import sys
from pathlib import Path

from services.discovery.own_host import OwnHost
from services.shared.topology.key import InstanceKey

_LISTENS = """
import socket
listener = socket.create_server(("127.0.0.1", 0))
print(listener.getsockname()[1], flush=True)
input()
"""


def test_program_that_takes_over_the_port_of_a_server_is_not_one(tmp_path: Path) -> None:
    program = tmp_path / "mysqld"
    program.write_text(_LISTENS)
    own = OwnHost(kept_s=0)
    with subprocess.Popen(
        (sys.executable, program), stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as server:
        assert server.stdout is not None
        key = InstanceKey("127.0.0.1", int(server.stdout.readline()))
        assert own.runs(key)
        server.kill()
    with socket.create_server((key.host, key.port)):
        assert not own.runs(key)
