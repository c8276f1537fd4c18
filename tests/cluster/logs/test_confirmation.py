"""Which answers of the replicas confirm a stream."""

import asyncio
from types import SimpleNamespace
from typing import Any

import msgspec
import pytest

from pyesdb import LeaderUnavailable, Unavailable
from pyesdb.cluster.admin.short_logs import pick_newest_node
from pyesdb.cluster.logs.confirmation import Extent, Verdict, clamp_to_period, find_missing, judge
from pyesdb.cluster.logs.roll_call import Question, RollCall
from pyesdb.cluster.placement import Placement
from pyesdb.engine.log.periods import LogProgress

TIMES = {3: 30, 4: 40, 5: 35, 6: 60}
"""Entry 5 is from a leader whose clock was behind."""


@pytest.mark.parametrize(
    ("replicas", "verdict"),
    [
        ({"a": (3, 30), "b": (6, 60)}, Verdict.CONFIRMED),
        ({"a": (3, 30), "b": (5, 40)}, Verdict.CONFIRMED),
        ({"a": (3, 30), "b": (1, 10)}, Verdict.CONFIRMED),
        ({"a": (6, 60), "b": (6, 60), "c": (7, 50)}, Verdict.CONFIRMED),
        ({"a": (6, 60)}, Verdict.TOO_FEW),
        ({"a": (6, 60), "no voter": (6, 60)}, Verdict.TOO_FEW),
        ({"a": (6, 60), "b": (6, 50), "c": (6, 50)}, Verdict.TOO_FEW),
        ({"a": (6, 60), "b": (6, 60), "c": (7, 70)}, Verdict.SHORT),
        ({"a": (6, 60), "b": (6, 60), "no voter": (7, 70)}, Verdict.SHORT),
        ({"a": (3, 30), "b": (6, 50)}, Verdict.SHORT),
        ({"a": (3, 30), "b": (6, 65)}, Verdict.SHORT),
        ({"a": (6, 50), "b": (6, 60)}, Verdict.DIVERGED),
        ({"a": (6, 65), "b": (6, 60)}, Verdict.DIVERGED),
        ({"a": (9, 50), "b": (6, 60)}, Verdict.DIVERGED),
        # fewer entries than the log, but later ones
        ({"a": (4, 70), "b": (4, 70), "c": (6, 60)}, Verdict.DIVERGED),
        ({"a": (6, 60), "b": (4, 70), "c": (4, 70)}, Verdict.TOO_FEW),
        ({"a": (6, 70, 6), "b": (6, 70, 6), "c": (6, 60, 6)}, Verdict.DIVERGED),
        # the clock comes from an earlier entry, which may be before the stream
        ({"a": (5, 40), "b": (6, 60)}, Verdict.CONFIRMED),
        ({"a": (4, 70), "b": (6, 70)}, Verdict.CONFIRMED),
        # a replica that contradicts the log is no evidence against the others
        ({"a": (4, 70), "b": (4, 70), "c": (6, 50)}, Verdict.CONFIRMED),
        ({"a": (4, 70), "b": (4, 70), "c": (7, 65)}, Verdict.CONFIRMED),
    ],
)
def test_each_state_of_the_replicas_gets_its_verdict(
    replicas: dict[str, tuple[int, ...]], verdict: Verdict
) -> None:
    async def time_of(entry: int) -> int:
        return TIMES[entry]

    answers = {node: LogProgress(*progress) for node, progress in replicas.items()}
    missing = asyncio.run(find_missing(Extent(3, 6, time_of), answers))
    assert judge("a", ["a", "b", "c"], answers, missing) is verdict


@pytest.mark.parametrize(
    ("progress", "end", "limited"),
    [
        ((12, 99, 10), None, (12, 99, 0)),
        ((15, 99, 15), None, (15, 99, 15)),
        ((18, 99, 15), None, (15, 0, 15)),
        ((28, 99, 25), 15, (15, 0, 15)),
        ((12, 99, 10), 15, (12, 99, 0)),
    ],
)
def test_entries_of_later_periods_are_not_expected_in_a_stream(
    progress: tuple[int, ...], end: int | None, limited: tuple[int, ...]
) -> None:
    assert clamp_to_period(LogProgress(*progress), 10, end) == limited


def test_no_progress_is_assumed_for_a_running_node_that_answers_no_roll_call() -> None:
    async def request(*_: object) -> bytes:
        raise LeaderUnavailable("no responders")

    async def ask_all(*_: object) -> list[bytes]:
        return [msgspec.json.encode({"node": "b", "has_stores": True, "takes_over": False})]

    fake: Any = SimpleNamespace(request=request, ask_all=ask_all)
    roll_call = RollCall(fake, Placement("abcde", "a", 5), "test", fake)
    assert asyncio.run(roll_call.ask(Question("stream", "shop", 7))) == {}


def test_the_newest_node_is_chosen_only_after_all_nodes_have_answered() -> None:
    answers = {"c": LogProgress(7, 70), "b": LogProgress(7, 70)}
    assert pick_newest_node("cba", answers | {"a": LogProgress(5, 50)}) == "b"
    for third in {}, {"a": LogProgress(5, 80)}, {"a": LogProgress(7, 60)}:
        with pytest.raises(Unavailable):
            pick_newest_node("abc", answers | third)
