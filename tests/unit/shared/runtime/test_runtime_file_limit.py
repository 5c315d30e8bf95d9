"""A service with thousands of connections is not stopped by the limit that a shell begins with."""

import resource
import subprocess
import sys
from typing import Final

_PROGRAM: Final = (
    "import resource; from services.shared.runtime.process import raise_file_limit;"
    "print(raise_file_limit(), *resource.getrlimit(resource.RLIMIT_NOFILE))"
)


def test_limit_is_raised_to_what_the_system_allows() -> None:
    hard = resource.getrlimit(resource.RLIMIT_NOFILE)[1]
    limited = f"ulimit -S -n 256; exec {sys.executable} -c '{_PROGRAM}'"
    done = subprocess.run(("bash", "-c", limited), check=True, capture_output=True, text=True)
    assert done.stdout.split() == [str(hard)] * 3
