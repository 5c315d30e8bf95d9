"""`python -m services.agent`: reads `agent.toml`, and serves until a signal ends it."""

import asyncio
import logging
import os
import signal
import socket
import sys
from pathlib import Path

from services.agent.app import Agent
from services.agent.memory import Memory
from services.agent.settings import AgentSettings, read_settings, settings_file
from services.shared.runtime.config.values import EXIT_CONFIG
from services.shared.runtime.logs import start_logging

log = logging.getLogger(__name__)


async def serve(settings: AgentSettings, memory: Memory) -> None:
    log.info("agent.serving", extra={"ports": [server.port for server in settings.servers]})
    agent = Agent(settings, memory)

    def stop() -> None:
        """End by the signal itself: a thread that waits for a frozen disk would delay a normal exit."""
        agent.discard_held_replies()
        signal.signal(signal.SIGTERM, signal.SIG_DFL)
        signal.raise_signal(signal.SIGTERM)

    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop)
    await agent.run()


def main() -> int:
    os.umask(0o077)
    try:
        settings = read_settings(settings_file(os.environ))
        for file in settings.tls_files:
            file.read_bytes()
        memory = Memory(Path(settings.data_dir, "state.json"))
    except OSError as error:
        sys.stderr.write(f"cannot read {error.filename}: {error.strerror}; `primacy agent join` sets the agent up\n")
        return EXIT_CONFIG
    except ValueError as error:
        sys.stderr.write(f"{error}\n")
        return EXIT_CONFIG
    start_logging("agent", socket.gethostname(), "INFO")
    asyncio.run(serve(settings, memory))
    return 0


if __name__ == "__main__":
    sys.exit(main())
