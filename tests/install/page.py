"""The commands of a page in docs/.

A comment before a code block says where it runs: `<!-- run on: db-a db-b -->`. With `check on` instead, its commands
only verify the result. `pair/db1` means that host only in the layout `pair`; see `installation.py`.
"""

import re
from dataclasses import dataclass
from pathlib import Path
from typing import Final

REPOSITORY: Final = Path(__file__).parents[2]
_BLOCK: Final = re.compile(r"^<!-- (run|check) on: (.+?) -->\n+```\w*\n(.*?)^```", re.MULTILINE | re.DOTALL)


@dataclass(frozen=True, slots=True)
class Command:
    """One line of a code block, with its continuation lines, on one host."""

    host: str
    text: str
    only_checks: bool


def text_of(page: str, section: str = "") -> str:
    """Return the text of a page, or of one section with its subsections.

    Args:
        page: Such as `how-to/install.md`.
        section: A heading of the second or third level; empty = the whole page.
    """
    text = (REPOSITORY / "docs" / page).read_text(encoding="utf-8")
    if not section:
        return text
    _, level, rest = re.split(rf"^(###?) {re.escape(section)}\n", text, flags=re.MULTILINE)
    return re.split(rf"^#{{2,{len(level)}}} ", rest, flags=re.MULTILINE)[0]


def commands_of(page: str, section: str = "") -> list[Command]:
    """Return the marked commands of a page: block by block, and within a block host by host.

    Args:
        page: Such as `how-to/install.md`.
        section: As for `text_of`.
    """
    text = text_of(page, section)
    commands = [
        Command(host, line, verb == "check")
        for verb, hosts, block in _BLOCK.findall(text)
        for host in hosts.split()
        for line in re.split(r"(?<!\\)\n", block)
        if line.strip() and not line.startswith("#")
    ]
    assert commands, f"{page} {section} has no marked code block"
    return commands
