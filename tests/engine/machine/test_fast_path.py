"""The straight path decides as the general one: same outcomes, same chain, same file."""

import sys
from pathlib import Path
from random import Random
from typing import Any

import pytest

from pyesdb import select
from pyesdb.model import commands as c
from pyesdb.model.versions import ANY, EXISTS, NO_STREAM
from tests.support.machine.lab import SECOND, START, Lab

apply_module = sys.modules["pyesdb.engine.machine.apply"]  # the package has a function of this name


def record(number: int) -> Any:
    """An event whose content follows from its id, so that a repeated id may be a repeat."""
    random = Random(number)
    return (
        random.choice(("T", "T", "U", f"T{number // 50}")),
        number.to_bytes(16),
        random.choice((None, 5)),
        random.choice((None, "text/plain")),
        b"1" * random.choice((2, 2, 2, 300)),
        b"",
        tuple(sorted(random.sample(["a", "b", "c", f"t{number}"], random.randrange(3)))),
    )


def some_append(random: Random, number: int) -> c.AppendEvents:
    """Mostly a plain one; sometimes each thing that the general path must decide."""
    stream = f"s{random.randrange(3)}"
    count = random.choice((1, 1, 1, 1, 1, 1, 0, 2))
    first = number if random.random() < 0.8 else max(1, number - random.randint(1, 3))
    new = [record(2 * first + n) for n in range(count)]
    expected = random.choice((ANY, ANY, ANY, ANY, EXISTS, NO_STREAM, random.randrange(12)))
    parts = [c.stream_append(stream, expected, new)]
    if random.random() < 0.05:
        parts.append(c.stream_append("other", ANY, new))
    clause = select.tags(*random.sample(["a", "b", "c"], random.randint(1, 2)))
    condition = c.Condition(clause.clauses, random.randrange(number + 1))
    return c.append_events(
        (number if random.random() < 0.95 else max(1, number - 3)).to_bytes(16),
        parts,
        condition if random.random() < 0.2 else None,
        ("source", number) if random.random() < 0.05 else None,
        many=len(parts) > 1,
    )


def some_command(random: Random, number: int) -> c.Command:
    id_, stream = (10_000 + number).to_bytes(16), f"s{random.randrange(5)}"
    match random.randrange(60):
        case 0:
            return c.with_digest(c.DeleteStream, id_, stream, ANY)
        case 1:
            return c.with_digest(c.SetStreamMetadata, id_, stream, {"max_count": 3})
        case 2:
            return c.with_digest(c.SetStreamMetadata, id_, stream, {"max_count": None})
        case 3:
            return c.with_digest(c.TruncateStream, id_, stream, random.randrange(5))
        case _:
            return some_append(random, number)


SETTINGS: tuple[dict[str, Any], ...] = (
    {},
    {"max_event_bytes": 100},
    {"max_append_bytes": 250},
    {"max_events": 300},
    {"max_count": 4},
    {"indexed_payload": ["a"]},
)


@pytest.mark.parametrize("seed", range(12))
def test_the_fast_path_and_the_general_path_decide_alike(
    tmp_path: Path, seed: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    random = Random(seed)
    entries = [
        [some_command(random, number) for number in range(first, first + 12)]
        for first in range(1, 600, 12)
    ]
    real, taken = apply_module.append_one, 0  # type: ignore[attr-defined]

    def counted(*args: Any) -> Any:
        nonlocal taken
        done = real(*args)
        taken += done is not None
        return done

    ends = []
    for name, path in (("straight", counted), ("general", lambda *_: None)):
        monkeypatch.setattr(apply_module, "append_one", path)
        lab = Lab(tmp_path / name)
        lab.configure(**SETTINGS[seed % len(SETTINGS)])
        outcomes = [
            lab.send(*commands, at=START + number * SECOND)
            for number, commands in enumerate(entries)
        ]
        ends.append((outcomes, lab.end()))
        lab.close()
    assert ends[0] == ends[1]
    general = {"max_events", "max_count", "indexed_payload"} & SETTINGS[seed % len(SETTINGS)].keys()
    assert taken > 30 or general
