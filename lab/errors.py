"""What can go wrong in the lab; each text says what to do about it."""

from pathlib import Path


class LabError(Exception):
    """The lab cannot do what it was asked to."""


class MissingPrerequisite(LabError):
    """This machine lacks a privilege or a program. The test is skipped with this text as the reason, except in CI."""


class ServerUnavailable(LabError):
    """The installation of a server failed. The test fails."""

    def __init__(self, server: str, why: str, remedy: str) -> None:
        super().__init__(f"{server} cannot be installed: {why}. {remedy}")


class ServerFailed(LabError):
    """A server did not come up."""

    def __init__(self, name: str, what: str, error_log: Path) -> None:
        tail = "\n".join(_lines(error_log)[-12:])
        super().__init__(f"{name}: {what}; end of its error log:\n{tail}")
        self.port_taken = "Address already in use" in tail


def _lines(path: Path) -> list[str]:
    return path.read_text(encoding="utf-8", errors="replace").splitlines() if path.exists() else ["(none)"]
