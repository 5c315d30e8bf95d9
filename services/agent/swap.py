"""`python -m services.agent.swap`: replaces the data of a MariaDB server with a copy that the agent has received.

systemd runs it as an `ExecStartPre` of the server. It does nothing unless a swap is scheduled: see `data_directory.py`.
"""

import os
import sys
from pathlib import Path

from services.agent.data_directory import DataDirectory
from services.agent.errors import Refused
from services.agent.settings import read_settings, settings_file
from services.agent.users import acting_as


def main() -> int:
    file = settings_file(os.environ)
    try:
        for server in read_settings(file).servers if file.exists() else ():
            if server.allow_copy:
                with acting_as(server.trusted_user):
                    if outcome := DataDirectory(Path(server.trusted_data_dir).resolve()).swap():
                        sys.stdout.write(f"primacy: {outcome}\n")
    except (Refused, OSError, ValueError) as error:
        sys.stdout.write(f"primacy: cannot swap in a copy: {error}; correct that, and start the server again\n")
        return 1
    return 0


if __name__ == "__main__":
    sys.exit(main())
