"""The manual's excerpts show the examples as they are."""

from pathlib import Path

import pytest

from tests.support.docs.examples import ROOT
from tools import excerpts

SOURCE = "a = 1\n\n@cache\ndef f():\n    pass\n\nb = 2\n"


def render(root: Path, options: str) -> str:
    (root / "docs").mkdir()
    (root / "code.py").write_text(SOURCE)
    (root / "docs/page.md").write_text(f"<!-- excerpt: code.py{options} -->\n```py\nstale\n```\n")
    return excerpts.pages(root)["docs/page.md"].split("```")[1].removeprefix("py\n")


@pytest.mark.parametrize(
    ("options", "code"),
    [
        ("", SOURCE),
        (" name=f", "@cache\ndef f():\n    pass\n"),
        (' from="def f" before="b = "', "def f():\n    pass\n"),
    ],
)
def test_a_stale_block_is_replaced(tmp_path: Path, options: str, code: str) -> None:
    assert render(tmp_path, options) == code


@pytest.mark.parametrize("options", [" name=g", " from=gone", " before=gone", " until=b"])
def test_a_missing_part_is_an_error(tmp_path: Path, options: str) -> None:
    with pytest.raises(LookupError):
        render(tmp_path, options)


def test_the_manuals_excerpts_are_current() -> None:
    pages = excerpts.pages(ROOT)
    assert pages
    stale = [name for name, text in pages.items() if (ROOT / name).read_text("utf-8") != text]
    assert not stale, "Run `make generated`."
