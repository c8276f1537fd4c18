"""How the threads are shared between the consumers and the read models."""

import pytest

from pyesdb.worker.scheduling.queues import CONSUMERS, FairQueue, ThreadShares


@pytest.mark.parametrize(
    ("groups", "threads", "expected"),
    [
        (["pool"], 8, [8]),
        (["pool", CONSUMERS], 8, [7, 1]),
        (["pool", CONSUMERS], 2, [1, 1]),
        (["pool", CONSUMERS], 1, [1, 0]),
        (["pool", "pool", "file", CONSUMERS], 8, [6, 0, 1, 1]),
        ([*"abcde", CONSUMERS], 4, [2, 1, 0, 0, 0, 1]),
        ([CONSUMERS], 8, [8]),
        ([CONSUMERS, "pool"], 8, [7, 1]),
        ([CONSUMERS, CONSUMERS], 8, [7, 1]),
        ([CONSUMERS, CONSUMERS, CONSUMERS, "pool"], 8, [6, 1, 0, 1]),
        ([CONSUMERS, CONSUMERS, "pool"], 2, [1, 1, 0]),
        (["pool", "file", CONSUMERS], 2, [1, 0, 1]),
    ],
)
def test_a_blocked_read_model_or_consumer_leaves_threads_for_the_others(
    groups: list[str | None], threads: int, expected: list[int]
) -> None:
    shares = ThreadShares({str(plan): group for plan, group in enumerate(groups)}, threads, hash)
    busy = [0] * len(groups)
    for plan in range(len(groups)):
        while sum(busy) < threads and shares.allows(str(plan)):
            shares.add(str(plan), 1)
            busy[plan] += 1
    assert busy == expected


def test_plans_alternate_within_their_thread_limits() -> None:
    shares = ThreadShares({"counts": "pool", "notes": CONSUMERS}, 2, hash)
    queue = FairQueue[str](["counts", "notes"], shares)
    for job in "abcxy":
        queue.add(job, "counts" if job in "abc" else "notes")
    assert [queue.pop(9), queue.pop(9), queue.pop(9)] == [["a"], ["x"], ["b"]]
    shares.add("counts", 1)
    assert [queue.pop(9), queue.pop(9), list(queue)] == [["y"], [], ["c"]]


def test_the_stores_of_a_busy_read_model_do_not_block_other_read_models() -> None:
    shares = ThreadShares({"counts": "files"}, 8, lambda _: 1)
    queue = FairQueue[str](["counts"], shares)
    for job in "abcxy":
        queue.add(job, "counts", "east" if job in "abc" else "west")
    shares.add("counts", 1, "east")
    assert [queue.pop(9), queue.pop(9)] == [["x", "y"], []]
    shares.add("counts", -1, "east")
    assert [queue.pop(2), queue.pop(2)] == [["a", "b"], ["c"]]
