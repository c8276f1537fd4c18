"""The comparison by which `tests/system/versions` finds a published name that is gone."""

import pytest

from tests.support.surface import published


@pytest.mark.parametrize(
    ("before", "today", "lost"),
    [
        ("f: a a! b b=1", "f: a a! b b=1 c c=None", []),
        ("f: a a! b b=1", "f: a a=None b b=1", []),
        ("f: a a!", "f: a a! c c!", ["f: c!"]),
        ("f: a a=1", "f: a a=2", ["f: a=1"]),
        ("f: a a=1", "f: a a!", ["f: a!", "f: a=1"]),
        ("command append: --tag", "command append:\ncommand new: x!", ["command append: --tag"]),
        ("json append: n:integer", "json append: n:integer n:null", []),
        ("a:\nb:", "b:", ["a: "]),
    ],
)
def test_the_comparison_detects_removals_and_allows_additions(
    before: str, today: str, lost: list[str]
) -> None:
    assert published.lost(published.read(before), published.read(today)) == lost
