"""Every mutant finds its place in the package, and the tests that must notice it exist.

`make mutants` checks whether they notice. These tests are marked `slow`, so that a commit can move
code without editing mutants. `make check` reports them before the feature is done.
"""

import re
from functools import cache
from pathlib import Path

import pytest

from tests.mutants import mutant as mutants

ROOT = Path(__file__).parents[3]

pytestmark = pytest.mark.slow


def test_the_fragment_of_every_mutant_matches_the_source() -> None:
    errors, loaded = {}, mutants.load()
    for mutant in loaded:
        try:
            assert mutant.sources()
        except mutants.MutantError as error:
            errors[mutant.name] = str(error)
    assert loaded
    assert not list(mutants.FOLDER.parent.glob("*.toml")), "these files would never run"
    assert errors == {}


@cache
def functions_of(file: str) -> set[str]:
    """The names of a file's test functions."""
    path = ROOT / file
    text = path.read_text("utf-8") if path.is_file() else ""
    return set(re.findall(r"^(?:async )?def (\w+)\(", text, re.MULTILINE))


def test_the_tests_that_mutants_name_exist() -> None:
    missing = []
    for mutant in mutants.load():
        for test in mutant.catches:
            path, _, name = test.partition("::")
            if name.partition("[")[0] not in functions_of(path):
                missing.append(f"{mutant.name}: {test}")
    assert missing == []


@pytest.mark.parametrize(
    ("function", "fragment", "replacement", "said"),
    [
        ("Applier.no_such", "a", "b", "nothing in src is named Applier.no_such"),
        ("Applier.begin", "no such fragment", "b", "0 times, not once"),
        ("Applier.begin", "self", "b", "times, not once"),
        ("Applier._begin_on", "BEGIN IMMEDIATE", "BEGIN IMMEDIATE", "changes nothing"),
        ("Applier._begin_on", "BEGIN IMMEDIATE", '"', "is no Python"),
        ("Applier.begin", "", "b", "an empty fragment"),
    ],
)
def test_a_change_that_cannot_be_applied_is_an_error(
    function: str, fragment: str, replacement: str, said: str
) -> None:
    change = mutants.Change(function, fragment, replacement)
    with pytest.raises(mutants.MutantError, match=said):
        mutants.Mutant("m", "why", ["tests"], [change], None).sources()


@pytest.mark.parametrize(
    ("function", "fragment", "replacement", "written"),
    [
        ("drop_acked", "consumer = ?", "consumer IS NOT ?", "AND consumer IS NOT ? AND"),
        ("_TAKE", "SET owner = :owner", "SET owner = owner", "\nWHERE name = :name AND store"),
        ("StreamState", "EXISTS =", "A_COPY =", '\n    A_COPY = "exists"\n'),
        ("StreamState.EXISTS", '"exists"', '"is there"', '\n    EXISTS = "is there"\n'),
        (
            "StreamIndex.bind",
            "ranges = ",
            "del self\n    ranges = ",
            "\n        del self\n        ranges",
        ),
    ],
)
def test_statements_constants_classes_and_methods_can_be_changed(
    function: str, fragment: str, replacement: str, written: str
) -> None:
    change = mutants.Change(function, fragment, replacement)
    ((file, text),) = mutants.Mutant("m", "why", ["tests"], [change], None).sources().items()
    assert written in text
    assert text != mutants.texts()[file]
