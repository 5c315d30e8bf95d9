"""Runs the command line as a person at a terminal does."""

import asyncio
import contextlib
import os
import subprocess
import sys


async def at_terminal(line: str, answer: str) -> tuple[int, str]:
    """Run `primacy LINE`, and answer its question. Return the exit code, and the output followed by the terminal's."""
    keyboard, terminal = os.openpty()
    os.write(keyboard, f"{answer}\n".encode())
    os.set_blocking(keyboard, False)
    command, prompts = (sys.executable, "-m", "services.ctl", *line.split()), b""
    try:
        done = await asyncio.to_thread(
            subprocess.run, command, stdin=terminal, stdout=subprocess.PIPE, stderr=terminal, text=True, timeout=120
        )
        with contextlib.suppress(BlockingIOError):
            prompts = os.read(keyboard, 4096)
    finally:
        os.close(keyboard)
        os.close(terminal)
    return done.returncode, " ".join(f"{done.stdout} {prompts.decode()}".split())
