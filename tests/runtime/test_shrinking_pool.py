"""The pool of a server's query threads."""

import threading

import pytest

from pyesdb.runtime.concurrency import shrinking_pool
from pyesdb.runtime.concurrency.shrinking_pool import ShrinkingPool
from tests.support.waiting import until


def test_the_pool_grows_to_its_limit_and_shrinks_again(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(shrinking_pool, "IDLE_S", 0.001)
    with ShrinkingPool(3, "shrinking") as pool:
        for _ in range(2):
            together = threading.Barrier(4)
            for _ in range(3):
                pool.submit(together.wait)
            last = pool.submit(abs, -1)
            assert (len(pool._threads), last.done()) == (3, False)
            together.wait()
            assert last.result() == 1
            until(lambda: not pool._threads)


def test_a_shutdown_finishes_the_queued_jobs() -> None:
    with ShrinkingPool(1, "shrinking") as pool:
        failed, last = pool.submit(int, "x"), pool.submit(int, "1")
    assert isinstance(failed.exception(0), ValueError)
    assert last.result(0) == 1
    with pytest.raises(RuntimeError):
        pool.submit(int)
