"""A database can be closed right after Ctrl-C, but not by a signal handler inside a commit."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.engine.store.writing import group_commit
from pyesdb.engine.store.writing.applier import Applier
from tests.support.stress.interrupts import interrupt

CALLS: dict[str, Callable[[Any], object]] = {
    "append": lambda db: db.store().append("s", NewEvent("E")),
    "catalog": lambda db: db.create_store("acme"),
    "pause": lambda db: db.store()._store().runtime.queue.run_if_idle(interrupt),
}


def before_next_commit(patch: pytest.MonkeyPatch, action: Callable[[], object]) -> None:
    commit, actions = Applier.commit, [action]

    def act_and_commit(applier: Applier, commands: Any) -> Any:
        if actions:
            actions.pop()()
        return commit(applier, commands)

    patch.setattr(Applier, "commit", act_and_commit)


@pytest.mark.parametrize("call", CALLS)
def test_an_interrupted_leader_closes_its_database_before_another_thread_takes_over(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch, call: str
) -> None:
    late: list[tuple[Any, ...]] = []
    run_on_thread = group_commit.run_on_thread

    def start_late_threads() -> None:
        while late:
            run_on_thread(*late.pop())

    db: Any = pyesdb.open(data_dir, durability="os")
    db.store().append("s", NewEvent("E"))
    db._backend.before_close.append(start_late_threads)
    monkeypatch.setattr(group_commit, "run_on_thread", lambda *work: late.append(work))
    before_next_commit(monkeypatch, interrupt)
    try:
        with pytest.raises(KeyboardInterrupt), db:
            CALLS[call](db)
    finally:
        start_late_threads()
    with pytest.raises(pyesdb.DatabaseClosed):
        db.list_stores()


def test_closing_inside_a_commit_is_refused(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    refusals: list[object] = []

    def close() -> None:
        with pytest.raises(pyesdb.RequestError, match="inside a commit") as refusal:
            db.close()
        refusals.append(refusal)

    with pyesdb.open(data_dir, durability="os") as db:
        store = db.store()
        before_next_commit(monkeypatch, close)
        assert store.append("s", NewEvent("E")).position == 1
    assert len(refusals) == 1
