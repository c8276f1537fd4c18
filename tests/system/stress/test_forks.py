"""Forks at random moments, of a process whose threads write, read, back up and scavenge."""

import random
from pathlib import Path

import pytest

import pyesdb
from tests.support.options import chosen
from tests.support.stress.tools import children, stress_seconds

SEED = int(chosen.seed or random.randrange(1 << 30))


def run(directory: Path, ledgers: Path, seed: int, seconds: float) -> None:
    """What was acknowledged is there, whoever died; nobody met an error."""
    ledgers.mkdir()
    with pyesdb.open(directory) as db:
        for name in ("one", "two"):
            db.create_store(name, durability="os")
    with children(1, "forking", directory, ledgers, seed, seconds) as [parent]:
        assert parent.process.stdout is not None
        count, slowest, *errors = parent.process.stdout.read().splitlines()
        assert parent.process.wait(60) == 0
    assert errors == []
    assert {file.name: file.read_text() for file in ledgers.glob("error.*")} == {}
    assert int(count) > 3
    assert float(slowest) < 5
    acknowledged = 0
    with pyesdb.open(directory) as db:
        for ledger in ledgers.iterdir():
            store, _, stream = ledger.name.partition(".")
            said = [int(line) for line in ledger.read_text().splitlines()]
            stored = [e.json()["n"] for e in db.store(store).read(stream, missing_ok=True)]
            assert stored[: len(said)] == said, ledger.name
            assert len(stored) <= len(said) + 1  # one may have died before it could say so
            acknowledged += len(said)
        for name in ("one", "two"):
            assert db.store(name).verify().ok
    print(f"seed {seed}: {count} forks, {acknowledged} events, slowest append {slowest} s")


@pytest.mark.slow
def test_acknowledged_events_survive_forks(data_dir: Path, tmp_path: Path) -> None:
    run(data_dir, tmp_path / "ledgers", 1, 8.0)


@pytest.mark.stress
def test_acknowledged_events_survive_minutes_of_forks(data_dir: Path, tmp_path: Path) -> None:
    run(data_dir, tmp_path / "ledgers", SEED, max(8.0, stress_seconds(0.1)))
