"""Texts that a server may report, and that quoting, formatting or a terminal could mistake for something else."""

from typing import Final

from hypothesis import strategies as st

FRAGMENTS: Final = (
    *"\\'\"`,;%_*?$(){}[]<>&@.# ",
    *"\0\a\t\n\r\x1a\x7f\x9bé\u202e\ufffd😀",
    *("\\_", "\\'", "--", "/*", "->", "%s", "{0}", "[/red]", "<script>", "\x1b[2J", "***", "PASSWORD = '***'", "a"),
)
TEXTS: Final = st.lists(st.sampled_from(FRAGMENTS) | st.characters(codec="utf-8"), min_size=1, max_size=6).map("".join)
