"""An authority for one test, and certificates that are right, expired, or somebody else's."""

from __future__ import annotations

import shutil
from datetime import timedelta
from pathlib import Path

from services.ctl import certificates
from services.ctl.certificates import Certificate

__all__ = ["Authority", "Certificate"]


class Authority:
    """Signs certificates into a directory, with a roles file by which all of them are those of nodes."""

    def __init__(self, directory: Path) -> None:
        self._directory = directory
        self._authority = certificates.Authority.create(directory)
        self.roles_file = directory / "roles.json"
        self.roles_file.write_text('{"node": ["*"]}', encoding="utf-8")

    def issue(self, name: str, *, valid_for: timedelta = timedelta(days=1), beside: str = "") -> Certificate:
        """Sign a certificate for a name on loopback.

        Args:
            name: The name.
            valid_for: Negative: it ended so long ago.
            beside: Keep it in a directory of this name, beside one of the same name.
        """
        authority = self._authority
        if beside:
            shutil.copytree(self._directory, self._directory / beside)
            authority = certificates.Authority(self._directory / beside)
        return authority.issue(name, (name, "127.0.0.1"), valid_for)
