"""Hooks of MkDocs, for `make site`."""

import re
from pathlib import Path
from typing import Any, Final

_DOCS: Final = Path(__file__).parent
_LINK: Final = re.compile(r"\[([^\]]+)\]\((\.\./[^)#]+)[^)]*\)")


def on_page_markdown(markdown: str, page: Any, **_: Any) -> str:
    """Replace links to other files of the repository with their paths, because the site has only `docs/`."""

    def without_link(link: re.Match[str]) -> str:
        target = (Path(page.file.abs_src_path).parent / link[2]).resolve()
        if target.is_relative_to(_DOCS) or not target.exists():  # MkDocs reports a missing target.
            return link[0]
        path = str(target.relative_to(_DOCS.parent))
        return f"`{path}`" if link[1] in path else f"{link[1]} (`{path}`)"

    return _LINK.sub(without_link, markdown)
