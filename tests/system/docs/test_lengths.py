"""A newcomer's reading stays short. Rare cases belong into the reference."""

import re

from tests.support.docs.examples import ROOT

DOCS = ROOT / "docs"


def count_words(text: str) -> int:
    """Count as `wc -w` does, so code and markup count too."""
    return len(text.split())


def test_the_readme_has_at_most_700_words_without_its_table_of_pages() -> None:
    readme = (ROOT / "README.md").read_text("utf-8")
    [table] = re.findall(r"^\| to \| read \|\n(?:\|.*\n)+", readme, re.MULTILINE)
    assert count_words(readme.replace(table, "")) <= 700


def test_the_nine_pages_to_production_have_at_most_10_000_words() -> None:
    """A step with two frameworks counts both pages."""
    steps = re.findall(r"^\d+\. .*", (DOCS / "index.md").read_text("utf-8"), re.MULTILINE)
    assert len(steps) == 9, "The index and the README speak of nine pages."
    pages = [page for step in steps for page in re.findall(r"\]\(([\w/-]+\.md)\)", step)]
    assert len(pages) >= len(steps)
    words = {page: count_words((DOCS / page).read_text("utf-8")) for page in pages}
    assert sum(words.values()) <= 10_000, words
