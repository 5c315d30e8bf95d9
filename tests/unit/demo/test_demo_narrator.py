"""What the demo shows: long lines are folded, and all of it can be drawn."""

from pathlib import Path

from hypothesis import given
from hypothesis import strategies as st

from demo.narrator import Narrator, fold
from services.ctl.text import bad, line, plain


def test_long_line_goes_on_below_with_a_hanging_indent() -> None:
    folded = fold(line("one two ", bad("three four"), " five"), limit=10, hang=2)

    assert [plain(content) for content in folded] == ["one two", "  three", "  four", "  five"]
    assert bad("three") in folded[1], "no space at the end of a line"


def test_word_longer_than_the_limit_stays_whole() -> None:
    assert [plain(content) for content in fold(line("abc", " " + "x" * 20), limit=10, hang=2)] == [
        "abc",
        "  " + "x" * 20,
    ]


@given(st.text(alphabet="ab  ", max_size=60), st.integers(min_value=6, max_value=20))
def test_folding_loses_no_word(text: str, limit: int) -> None:
    folded = [plain(content) for content in fold(line(text), limit, hang=2)]

    assert " ".join(folded).split() == text.split()


def test_picture_has_the_text(tmp_path: Path) -> None:
    narrator = Narrator()
    narrator.say(bad("DeadMaster"))
    narrator.save_svg(tmp_path / "made" / "demo.svg")
    picture = (tmp_path / "made" / "demo.svg").read_text(encoding="utf-8")
    assert picture.startswith("<svg")
    assert "DeadMaster" in picture
