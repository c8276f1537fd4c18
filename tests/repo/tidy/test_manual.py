"""The manual stays short, and describes only the current release."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
README, DOCS = ROOT / "README.md", ROOT / "docs"
PAGES = sorted(DOCS.rglob("*.md"))
REFERENCE = {*DOCS.glob("reference/**/*.md"), DOCS / "internals.md", DOCS / "changelog.md"}
GENERATED = {
    DOCS / "reference" / f"{name}.md"
    for name in ("benchmarks", "cli", "faults", "http", "limits", "settings")
}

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


def test_the_readme_has_at_most_110_lines() -> None:
    assert len(README.read_text("utf-8").splitlines()) <= 110


def test_the_guides_have_at_most_45000_words_together() -> None:
    total = sum(words_of_guides().values())
    assert total <= 45_000


def test_the_manual_has_fewer_words_than_that_of_release_0_3() -> None:
    """The limits are that release's counts, with the changelog, which the manual includes."""
    words = {page: len(page.read_text("utf-8").split()) for page in (*PAGES, ROOT / "CHANGELOG.md")}
    assert sum(words.values()) < 112_052
    assert sum(count for page, count in words.items() if page not in GENERATED) < 75_715


def test_the_first_page_leads_to_production_in_at_most_eight_pages() -> None:
    steps = re.findall(
        r"^\d+\. \[.*?\]\((.*?)\)", (DOCS / "index.md").read_text("utf-8"), re.MULTILINE
    )
    assert steps[0] == "tutorial.md"
    assert len(steps) <= 8


def test_each_release_in_the_changelog_begins_with_its_upgrade_steps() -> None:
    changelog = (ROOT / "CHANGELOG.md").read_text("utf-8")
    *upgrades, _first = re.findall(r"^## (\d.*)\n\n(.*)", changelog, re.MULTILINE)
    assert upgrades
    assert [name for name, start in upgrades if not start.startswith("### Upgrading from")] == []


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
