"""The processes that a process has started, from proc(5)."""

from __future__ import annotations

from pathlib import Path


def children_of(pid: int, named: str) -> list[int]:
    """Return the running children of a process whose command line contains a text."""
    listed = (file.read_text(encoding="ascii").split() for file in Path(f"/proc/{pid}/task").glob("*/children"))
    return [int(child) for children in listed for child in children if named in _command(int(child))]


def _command(pid: int) -> str:
    try:
        return Path(f"/proc/{pid}/cmdline").read_text(encoding="utf-8")
    except OSError:
        return ""
