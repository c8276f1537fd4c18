"""The manual stays short, and describes only the current release."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
README, DOCS = ROOT / "README.md", ROOT / "docs"
PAGES = sorted(DOCS.rglob("*.md"))
REFERENCE = {*DOCS.glob("reference/**/*.md"), DOCS / "internals.md", DOCS / "changelog.md"}

EARLIER_RELEASE = re.compile(
    r"(?<![\d.])0\.[123]\.0(?!\.?\d)|\b(?:1a16b51|a22f5762|4356f45f|c22b414e|efccb35e)"
    r"|\b(?:earlier|older)\s+releases?\b|\breleases\s+before\b",
    re.IGNORECASE,
)


def words_of_guides() -> dict[str, int]:
    """The words of each page outside the reference, with its examples, as `wc -w` counts them."""
    return {
        page.relative_to(DOCS).as_posix(): len(page.read_text("utf-8").split())
        for page in PAGES
        if page not in REFERENCE
    }


def test_the_readme_has_at_most_120_lines() -> None:
    assert len(README.read_text("utf-8").splitlines()) <= 120


def test_the_guides_have_at_most_45000_words_together() -> None:
    total = sum(words_of_guides().values())
    assert total <= 45_000


def test_no_guide_has_more_than_1800_words() -> None:
    too_long = [f"{page}: {count}" for page, count in words_of_guides().items() if count > 1_800]
    assert not too_long, "\n".join(too_long)


def test_only_the_changelog_speaks_of_earlier_releases() -> None:
    mentions: list[str] = []
    for page in README, *PAGES:
        text = page.read_text("utf-8")
        for match in EARLIER_RELEASE.finditer(text):
            line = text.count("\n", 0, match.start()) + 1
            mentions.append(f"{page.relative_to(ROOT)}:{line}: {match[0]}")
    assert not mentions, "\n".join(mentions)
