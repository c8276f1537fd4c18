"""A caller deep in recursion runs out of stack in a call: it alone is told, nobody hangs."""

import gc
import sys
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.machine import Tx
from pyesdb.engine.store.writing import applier
from pyesdb.engine.store.writing.known_state import KnownState
from tests.support.stress.tools import contents

DEPTHS = range(1, 90)
"""Frames that are left to the call: from none of its own to more than it needs."""


def depth() -> int:
    """How many frames the caller has below it."""
    frame, count = sys._getframe(), 0
    while frame is not None:
        frame, count = frame.f_back, count + 1  # type: ignore[assignment]
    return count


def deep(frames: int, work: Any) -> Any:
    return work() if frames == 0 else deep(frames - 1, work)


def test_a_recursion_error_at_any_point_of_an_append_corrupts_nothing(data_dir: Path) -> None:
    with pyesdb.open(data_dir, durability="os") as db, ThreadPoolExecutor(2) as pool:
        store, acknowledged, ended = db.store(), [], 0

        def append(name: str) -> None:
            acknowledged.append((name, store.append("s", NewEvent("E", name)).position))

        append("warm")
        for left in DEPTHS:
            room = sys.getrecursionlimit() - depth() - left
            gc.disable()  # the finalizers of other tests' garbage would run out of stack, too
            try:
                deep(room, lambda left=left: append(f"deep-{left}"))
            except RecursionError, pyesdb.PyesdbError:
                ended += 1
            finally:
                gc.enable()
            for other in [pool.submit(append, f"other-{left}-{n}") for n in range(2)]:
                other.result(60)
        assert 0 < ended < len(DEPTHS)
        stored = {row[3]: row[0] for row in contents(store)}
        assert [(name, stored.get(name)) for name, _ in acknowledged] == acknowledged
        assert len(stored) == store.version("s") + 1
        assert store.verify().ok


def test_a_failed_append_leaves_no_gap_if_its_clean_up_fails_too(data_dir: Path) -> None:
    """Which steps run out of stack together depends on the Python version, so this chooses them."""
    apply = applier.apply

    def run_out(*_: object) -> None:
        raise RecursionError

    with pyesdb.open(data_dir, durability="os") as db:
        store = db.store()
        store.append("s", NewEvent("E"))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(applier, "apply", lambda *arguments: run_out(apply(*arguments)))
            patch.setattr(Tx, "reload", run_out)
            patch.setattr(KnownState, "unload", run_out)
            with pytest.raises(pyesdb.Internal):
                store.append("s", NewEvent("E"))
        result = store.append("s", NewEvent("E"))
        assert (result.version, result.position) == (1, 2)
        assert store.verify().ok
