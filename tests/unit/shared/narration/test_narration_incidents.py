"""A post-mortem has all that a manager asks for, and nothing that a user has typed becomes markup."""

import pytest
from hypothesis import given
from hypothesis import strategies as st
from markdown_it import MarkdownIt

from services.shared.narration.incidents import build_post_mortem
from tests.support.incidents import offline_mode

MARKDOWN = MarkdownIt("commonmark").enable(["strikethrough", "table"])


def test_post_mortem_has_the_effect_the_cause_the_loss_and_what_was_done() -> None:
    assert build_post_mortem(offline_mode()).markdown.splitlines() == [
        "# shop: no writes for 36 s",
        "",
        "- **When:** 2027-01-10 23:59:30 UTC, over after 41 s",
        "- **Cause:** db1 has offline_mode on. No failover would help.",
        "- **Data loss:** None is recorded. primacy measures a loss only in its own recoveries.",
        "- **What primacy did:** It ran no automatic recovery.",
        "- **What people did:** ann: Begin downtime: ticket 7.",
        "- **Incident:** inc-20270110-235930-3f9a",
        "",
        "## Timeline (UTC)",
        "",
        "- **23:59:30** Outage: Applications can no longer write.",
        "- **23:59:31** Status: Writes FAIL. No failover would help.",
        "    - Advice: run `SET GLOBAL offline_mode = OFF` on db1.",
        "- **23:59:39** ann: Begin downtime: ticket 7.",
        "- **23:59:40** Status: Writes still FAIL.",
        "- **2027-01-11 00:00:06** Outage: It ends, after 36 s.",
        "- **2027-01-11 00:00:07** Status: Writes work.",
    ]


@pytest.mark.parametrize(
    ("loss", "is_open", "words"),
    [
        ("", True, "Not known before the incident is over."),
        ("none", False, "None."),
        ("up to 3 transactions, 0-1-7-9", True, "Up to 3 transactions, 0-1-7-9."),
    ],
)
def test_loss_is_called_none_only_when_that_is_known(loss: str, is_open: bool, words: str) -> None:
    incident = offline_mode()
    incident.loss = loss
    if is_open:
        incident.ClearField("end_time")
    assert {fact.label: fact.text for fact in build_post_mortem(incident).facts}["Data loss"] == words


def parse_markup(text: str) -> list[str]:
    """Return the structure of a post-mortem that has a text in every place that a user or a server controls."""
    incident = offline_mode(text)
    incident.cluster, incident.cause, incident.entries[1].actor = f"a{text}", f"a{text}", f"a{text}"
    blocks = MARKDOWN.parse(build_post_mortem(incident).markdown)
    tokens = (token for block in blocks for token in (block, *(block.children or ())))
    return [token.type for token in tokens if token.type not in ("text", "code_inline")]


@pytest.mark.parametrize(
    "reason",
    [
        "<img src=x> &amp; <https://example.net>",
        "[click](https://example.net) ![x](y)",
        "**bold** _it_ __init__ ~~gone~~ a_b \\* C:\\tmp\\ # $5",
        "a ` b ``c`` d",
    ],
)
def test_reason_is_rendered_as_it_was_typed(reason: str) -> None:
    blocks = MARKDOWN.parse(build_post_mortem(offline_mode(reason)).markdown)
    texts = ["".join(token.content for token in block.children or ()) for block in blocks]
    assert f"23:59:39 ann: Begin downtime: {reason}." in texts
    assert parse_markup(reason) == parse_markup("plain")


@given(st.lists(st.sampled_from([*"`*_\\[]()<>!&#|~-a \n\r", "<b>", "[a](b)", "\n\n# "]), max_size=12).map("".join))
def test_no_text_adds_markup(text: str) -> None:
    assert parse_markup(text) == parse_markup("plain")
