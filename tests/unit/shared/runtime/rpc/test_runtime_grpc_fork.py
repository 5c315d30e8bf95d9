"""gRPC's threads would race with the `exec` of a forked child, and abort about one in 2,000."""

import os
import subprocess
import sys

_COUNT_THREADS_OF_CHILD = """
import services.ctl, grpc, os
server = grpc.server(None)
server.add_insecure_port("127.0.0.1:0")
if child := os.fork():
    os._exit(os.waitstatus_to_exitcode(os.waitpid(child, 0)[1]))
print(len(os.listdir("/proc/self/task")), flush=True)
os._exit(0)
"""


def test_grpc_starts_no_threads_in_a_forked_child() -> None:
    environment = {name: value for name, value in os.environ.items() if not name.startswith("GRPC_")}
    command = [sys.executable, "-c", _COUNT_THREADS_OF_CHILD]
    assert subprocess.run(command, env=environment, capture_output=True, text=True, check=True).stdout == "1\n"
