"""Nothing that was published disappears: a program written against its documentation keeps working.

`published.pyi` and `published.txt` are what commit 1a16b51 had, and are never written again.
Additions are free: an argument that has a default, a field, a command.
"""

import pytest

from tests.support.surface import published
from tests.support.surface.spec import HERE, load_surface

CORRECTED = ["Store.handle: retries=3"]
"""Defaults whose result was wrong: with 3 retries, calls of 20 threads failed; now none does."""


def test_the_interface_keeps_every_published_name() -> None:
    before = published.of_interface(load_surface("published.pyi"))
    today = published.of_interface(load_surface())
    assert published.lost(before, today) == CORRECTED


def test_modules_commands_settings_and_json_keep_every_published_name() -> None:
    before = published.read((HERE / "published.txt").read_text("utf-8"))
    assert published.lost(before, published.facts()) == []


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
