"""The comparison notices growth in each of its counts."""

import threading
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest

import pyesdb
from pyesdb.model.commands import DeleteStream
from tests.support.growth import COUNTS, Row, at_two_sizes, counting, has_grown
from tests.support.scale.tools import let_rest
from tests.support.server.tools import serving


def served_store(folder: Path, size: int) -> Iterator[Any]:
    with (
        pyesdb.open(folder, durability="os") as db,
        serving(db, open_to_all=True) as server,
        pyesdb.open(server.url()) as client,
    ):
        yield SimpleNamespace(size=size, local=db.store(), remote=client.store())


subjects = at_two_sizes(served_store, 1)


def append_to_a_closed_store(subject: Any) -> None:
    for _ in range(subject.size):
        let_rest(subject.local)
        subject.remote.append("s", pyesdb.NewEvent("E"))


def test_each_count_can_fail_a_row(subjects: Any) -> None:
    append_to_a_closed_store(subjects[1])
    with pytest.raises(AssertionError, match=f"grows in {', '.join(COUNTS)}:"):
        Row("appends", append_to_a_closed_store, runs=1).check(subjects)


def test_a_reason_needs_growth(subjects: Any) -> None:
    Row("appends", append_to_a_closed_store, runs=1, grows="one for each item").check(subjects)
    with pytest.raises(AssertionError, match="does not grow"):
        Row("nothing", id, grows="it once did").check(subjects)


def test_a_row_must_apply_the_commands_that_it_covers(subjects: Any) -> None:
    Row("nothing", id).check(subjects)
    with pytest.raises(AssertionError, match="has applied no DeleteStream"):
        Row("nothing", id, covers=(DeleteStream,)).check(subjects)


def test_the_poll_for_commits_of_other_processes_is_not_counted(subjects: Any) -> None:
    statements = {}
    for name in "pyesdb-poll", "pyesdb-query":
        thread = threading.Thread(target=subjects[1].local.stats, name=name)
        with counting() as counts:
            thread.start()
            thread.join()
        statements[name] = counts["statements"]
    assert statements["pyesdb-poll"] == 0
    assert statements["pyesdb-query"] > 0


def test_a_cheap_loop_is_growth_and_a_binary_search_is_not() -> None:
    assert has_grown(50_000 + 200, 50_000 + 2000, added=1800)
    assert not has_grown(8 * 30, 11 * 30, added=1800)
