"""The manual describes only the current release, and is readable without a build."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[3]
README, DOCS = ROOT / "README.md", ROOT / "docs"
PAGES = sorted(DOCS.rglob("*.md"))

EARLIER_RELEASE = re.compile(
    r"(?<![\d.])0\.[123]\.0(?!\.?\d)|\b(?:1a16b51|a22f5762|4356f45f|c22b414e|efccb35e)"
    r"|\b(?:earlier|older)\s+releases?\b|\breleases\s+before\b",
    re.IGNORECASE,
)


def test_only_the_changelog_speaks_of_earlier_releases() -> None:
    mentions: list[str] = []
    for page in README, *PAGES:
        text = page.read_text("utf-8")
        for match in EARLIER_RELEASE.finditer(text):
            line = text.count("\n", 0, match.start()) + 1
            mentions.append(f"{page.relative_to(ROOT)}:{line}: {match[0]}")
    assert not mentions, "\n".join(mentions)


def test_the_pages_need_no_build_for_names_and_code() -> None:
    """The build links plain code, and tools/excerpts.py copies the examples."""
    markup = re.compile(r"\{py:\w+\}`|\{literalinclude\}")
    assert [page.name for page in PAGES if markup.search(page.read_text("utf-8"))] == []
