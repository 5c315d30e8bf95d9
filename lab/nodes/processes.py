"""The processes that a process has started, from proc(5)."""

from __future__ import annotations

from pathlib import Path


def children_of(pid: int, named: str) -> list[int]:
    """Return the running children of a process whose command line contains a text."""
    listed = (_text(thread / "children").split() for thread in Path(f"/proc/{pid}/task").glob("*"))
    return [int(child) for children in listed for child in children if named in _text(Path(f"/proc/{child}/cmdline"))]


def _text(file: Path) -> str:
    """Return a file of a process or thread; empty if that has ended."""
    try:
        return file.read_text(encoding="utf-8")
    except OSError:
        return ""
