"""`primacy` as people run it: a process with an exit code and two outputs."""

import asyncio
import os
import signal
import tempfile
from collections.abc import Mapping
from dataclasses import dataclass
from pathlib import Path

from lab.nodes.forked import REPOSITORY, ForkedProcess


@dataclass(frozen=True)
class Done:
    """How a run of the command line ended."""

    code: int
    out: str
    err: str


async def primacy(
    *arguments: str,
    environment: Mapping[str, str] | None = None,
    given: str = "",
    namespace: str = "",
    host_files: Path | None = None,
    user: int | None = None,
    within_s: float = 30.0,
    checkout: Path = REPOSITORY,
) -> Done:
    """Run `primacy` to its end; `given` is its standard input, other options are those of `ForkedProcess`."""
    with tempfile.TemporaryFile() as source, tempfile.TemporaryFile() as out, tempfile.TemporaryFile() as err:
        os.pwrite(source.fileno(), given.encode(), 0)
        process = ForkedProcess(
            "services.ctl",
            os.environ if environment is None else environment,
            Path(),
            arguments=arguments,
            namespace=namespace,
            host_files=host_files,
            user=user,
            checkout=checkout,
            streams=(source.fileno(), out.fileno(), err.fileno()),
        )
        try:
            await asyncio.to_thread(process.wait, within_s)
        finally:
            process.signal(signal.SIGKILL)
        texts = [os.pread(file.fileno(), os.fstat(file.fileno()).st_size, 0).decode() for file in (out, err)]
    return Done(process.exit_code, *texts)
