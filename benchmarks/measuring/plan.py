"""How long a run takes: the full one, and the quick one."""

from dataclasses import dataclass
from pathlib import Path

QUICK = "quick"
"""The size of a quick run."""
SMALL = 10_000
"""Events of the store that larger ones are compared with."""


@dataclass(frozen=True)
class Plan:
    """Sizes of one run.

    `folder` is scratch space of one row on the disk to measure, `prepared` that of all rows of a
    run, for stores that take long to fill. `sizes` are the stores that `growth` compares; `effort`
    multiplies work that is counted, where time would let a store grow out of its size.
    """

    size: str
    folder: Path
    rounds: int
    seconds: float
    events: int
    replays: int
    stores: int
    prepared: Path
    sizes: tuple[int, ...]
    effort: float
    cache: Path | None = None
    """Keeps what `prepared.tenants` creates for later runs."""
    journey_s: float = 0.0
    """The shortest round of a journey. Acks are stored late, which flatters a short round."""
    settle_s: float = 0.0
    """How long a cluster's stores are written before the rounds. New stores are faster at first."""
    has_variants: bool = True
    """Whether a published row also measures the cases that the report does not show."""


def quick(folder: Path, prepared: Path | None = None, cache: Path | None = None) -> Plan:
    """Shorter rounds and smaller stores, to try a row."""
    return Plan(
        QUICK,
        folder,
        rounds=5,
        seconds=0.4,
        events=100_000,
        replays=500,
        stores=1_000,
        prepared=prepared or folder / "prepared",
        sizes=(SMALL, 100_000, 1_000_000),
        effort=1,
        cache=cache,
        has_variants=False,
    )


def full(folder: Path, prepared: Path | None = None, cache: Path | None = None) -> Plan:
    """The plan of the published figures."""
    return Plan(
        "full",
        folder,
        rounds=7,
        seconds=1.0,
        events=1_000_000,
        replays=4000,
        stores=10_000,
        prepared=prepared or folder / "prepared",
        sizes=(SMALL, 1_000_000, 10_000_000),
        effort=2,
        cache=cache,
        journey_s=60,
        settle_s=60,
        has_variants=False,
    )
