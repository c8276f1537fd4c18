"""Killed anywhere in a scavenge: what is to stay is there, and the next one erases the rest."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from tests.support.contract.erasing import found
from tests.support.crash.killed_steps import dying

pytestmark = pytest.mark.slow

MARKER = "Marker-Ada"
ROUNDS = 12


def prepare(directory: Path) -> list[bytes]:
    """A store with a deleted stream among others; returns what is to stay."""
    with pyesdb.open(directory, durability="os") as db:
        db.remove_store("x", purge=True, missing_ok=True)
        store = db.create_store("x")
        for number in range(ROUNDS):
            store.append("ada", [NewEvent("Moved", {"to": MARKER + "y" * 900})] * 20)
            store.append(
                f"other-{number % 3}", [NewEvent("Seen", {"n": number, "p": "x" * 400})] * 9
            )
        store.delete_stream("ada")
        return [event.data for event in store.read_all(hidden=True) if event.stream != "ada"]


def check(directory: Path, wanted: list[bytes]) -> bool:
    """Everything that is to stay is there, and verifiable; whether the rest was gone already."""
    with pyesdb.open(directory, durability="os") as db:
        store = db.store("x")
        assert [
            event.data for event in store.read_all(hidden=True) if event.stream != "ada"
        ] == wanted
        assert store.verify().problems == ()
        done = not found(directory, marker=MARKER)
        result = store.scavenge()
        assert result.erased
        assert found(directory, marker=MARKER) == {}
        assert [event.data for event in store.read_all(hidden=True)] == wanted
        assert store.verify().problems == ()
        assert list((directory / "drafts").iterdir()) == []
        assert store.append("ada", NewEvent("Back")).version == 20 * ROUNDS
    return done


def killed_at(directory: Path, places: list[str]) -> list[bool]:
    """Whether it had been done, for each place at which the process was killed."""
    seen: list[bool] = []
    prepare(directory)
    with dying(directory, "scavenge", places) as following:
        for _ in places:
            wanted = prepare(directory)
            died = following() == "died"
            seen.append(check(directory, wanted))
            if not died:
                return seen
    return seen


def test_a_store_survives_a_kill_after_its_file_was_rewritten(data_dir: Path) -> None:
    assert len(killed_at(data_dir, ["written anew"])) == 1


def test_a_store_survives_a_kill_at_any_step_of_a_scavenge(data_dir: Path) -> None:
    seen = killed_at(data_dir, [f"step:{number}" for number in range(60, 100_000, 460)])
    assert seen[0] is False
    assert seen[-1] is True
