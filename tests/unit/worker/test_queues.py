"""How the threads are shared between the consumers and the read models."""

from __future__ import annotations

import pytest

from pyesdb.worker.queues import CONSUMERS, FairQueue, ThreadShares


@pytest.mark.parametrize(
    ("groups", "threads", "expected"),
    [
        (["pool"], 8, [8]),
        (["pool", CONSUMERS], 8, [7, 1]),
        (["pool", CONSUMERS], 2, [1, 1]),
        (["pool", CONSUMERS], 1, [1, 0]),
        (["pool", "pool", "file", CONSUMERS], 8, [6, 0, 1, 1]),
        ([*"abcde", CONSUMERS], 4, [2, 1, 0, 0, 0, 1]),
        ([CONSUMERS, "pool"], 8, [8, 0]),
    ],
)
def test_a_blocked_read_model_leaves_threads_for_the_others(
    groups: list[str | None], threads: int, expected: list[int]
) -> None:
    shares = ThreadShares({str(plan): group for plan, group in enumerate(groups)}, threads)
    busy = [0] * len(groups)
    for plan in range(len(groups)):
        while sum(busy) < threads and shares.allows(str(plan)):
            shares.add(str(plan), 1)
            busy[plan] += 1
    assert busy == expected


def test_plans_alternate_while_their_shares_allow_it() -> None:
    shares = ThreadShares({"counts": "pool", "notes": CONSUMERS}, 2)
    queue = FairQueue[str](["counts", "notes"], shares)
    queue.by_plan["counts"].update(dict.fromkeys("abc"))
    queue.by_plan["notes"].update(dict.fromkeys("xy"))
    assert [queue.pop(), queue.pop(), queue.pop()] == ["a", "x", "b"]
    shares.add("counts", 1)
    assert [queue.pop(), queue.pop(), list(queue)] == ["y", None, ["c"]]
