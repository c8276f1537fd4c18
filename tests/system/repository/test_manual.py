"""The manual describes only the current release, and is readable without a build."""

import re
import tomllib
from pathlib import Path

import pytest

from tests.support.versions.fixtures import RELEASES

ROOT = Path(__file__).parents[3]
README, DOCS = ROOT / "README.md", ROOT / "docs"
PAGES = sorted(DOCS.rglob("*.md"))

VERSION = re.compile(
    r"(?:(?P<name>[A-Za-z][\w-]*)[`*\s]*(?:[<>=~]=?\s*)?)?"
    r"(?<![\d.])(?P<number>\d+\.\d+(?P<patch>\.\d+)?)(?!\.?\d)"
)
"""A number with one or two dots, and the word before it."""
OWN_NAMES = {"pyesdb", "version", "release"}
"""A number with one dot may be a measurement, so it counts as a release only after these words."""
OTHER_PROGRAMS = {
    name.lower()
    for path in (ROOT / "requirements").glob("*.txt")
    for name in re.findall(r"^([\w.-]+)(?:\[.*\])?==", path.read_text("utf-8"), re.MULTILINE)
}
EARLIER_RELEASE = re.compile(
    rf"\b(?:{'|'.join(RELEASES)})|\b(?:earlier|older)\s+releases?\b|\breleases\s+before\b",
    re.IGNORECASE,
)
MEASURED_VERSION = re.compile(r"(?:The measured version of PyESDB|For `[\w`, ]+`, it) was [\d.]+")
"""The benchmark report names the version of its results. The tests of the benchmarks check it."""


def to_numbers(version: str) -> tuple[int, ...]:
    """Convert "0.6" or "0.6.0" to (0, 6, 0)."""
    numbers = [int(number) for number in re.findall(r"\d+", version)]
    return (*numbers, 0)[:3]


def find_earlier_releases(text: str, current: str) -> list[tuple[int, str]]:
    """Return the offset and the words of each mention of a release before `current`."""
    mentions = [(match.start(), match[0]) for match in EARLIER_RELEASE.finditer(text)]
    for match in VERSION.finditer(text):
        name = (match["name"] or "").lower()
        if name not in OWN_NAMES and (name in OTHER_PROGRAMS or not match["patch"]):
            continue
        if (0, 1, 0) <= to_numbers(match["number"]) < to_numbers(current):
            mentions.append((match.start("number"), match["number"]))
    return mentions


def test_only_the_changelog_speaks_of_earlier_releases() -> None:
    current = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]["version"]
    mentions: list[str] = []
    for page in README, *PAGES:
        text = page.read_text("utf-8")
        if page in (README, DOCS / "reference" / "benchmarks.md"):
            text = MEASURED_VERSION.sub("", text)
        for offset, words in find_earlier_releases(text, current):
            line = text.count("\n", 0, offset) + 1
            mentions.append(f"{page.relative_to(ROOT)}:{line}: {words}")
    assert not mentions, "\n".join(mentions)


@pytest.mark.parametrize(
    ("text", "current", "expected"),
    [
        ("Workers of 0.5.0 ignore it, unlike 0.6.0.", "0.6.0", ["0.5.0"]),
        ("| 0.9.0 | 0.10.0 | 0.10.1 |", "0.10.1", ["0.9.0", "0.10.0"]),
        ("PyESDB is version 0.5, alpha.", "0.6.0", ["0.5"]),
        ("PyESDB is version 0.6, alpha.", "0.6.0", []),
        ("Install `pyesdb==0.4.0`.", "0.6.0", ["0.4.0"]),
        ("Commit `de45b318` or an older release.", "0.6.0", ["de45b318", "older release"]),
        ("uvicorn 0.59, UmaDB 0.7.8 and `msgspec>=0.23.0`", "1.0.0", []),
        ("It waits 0.5 s for 0.0.0.0 and 10.0.1.0.", "1.0.0", []),
    ],
)
def test_earlier_releases_are_told_from_other_numbers(
    text: str, current: str, expected: list[str]
) -> None:
    assert [words for _, words in find_earlier_releases(text, current)] == expected


def test_the_pages_need_no_build_for_names_and_code() -> None:
    """The build links plain code, and tools/excerpts.py copies the examples."""
    markup = re.compile(r"\{py:\w+\}`|\{literalinclude\}")
    assert [page.name for page in PAGES if markup.search(page.read_text("utf-8"))] == []
