"""Format 3: recent events, index runs, and the migration of a file that is in use."""

from collections.abc import Callable, Iterator
from contextlib import closing
from itertools import count
from pathlib import Path

import pytest

from pyesdb import select
from pyesdb.engine.machine import deduplication, transaction
from pyesdb.engine.sqlite.statements import statement
from pyesdb.engine.store.checking.verify import verify_file
from pyesdb.engine.store.offline import fork
from pyesdb.engine.store.reader import Reader
from pyesdb.model import commands as c
from pyesdb.model.calls.outcomes import Appended
from pyesdb.model.errors import NewerFormat
from pyesdb.model.versions import ANY
from tests.support.machine.lab import SECOND, Lab, event, events, refused, stored, value
from tests.support.verify.tools import change_unindexed, told


@pytest.fixture
def new(lab: Lab) -> Lab:
    """A file of format 3, whose first three events are indexed."""
    lab.append("s", events(3, tags=["old"]))
    lab.do(c.RaiseMachine, 3)
    return lab


@pytest.fixture
def other(tmp_path: Path) -> Iterator[Lab]:
    with closing(Lab(tmp_path / "other.db")) as made:
        yield made


def recent(lab: Lab) -> list[int]:
    return [p for (p,) in lab.rows("SELECT position FROM event WHERE recent ORDER BY position")]


def pages_of(lab: Lab, *commands: c.Command) -> int:
    """How many pages an entry writes."""
    lab.rows("PRAGMA wal_checkpoint(TRUNCATE)")
    lab.send(*commands)
    return lab.rows("PRAGMA wal_checkpoint(NOOP)")[0][1]


def steps_of(lab: Lab, work: Callable[[], object]) -> int:
    """How many steps of SQLite's virtual machine some work takes."""
    counted = count()
    assert lab.applier.file.connection is not None
    lab.applier.file.connection.set_progress_handler(lambda: next(counted) < 0, 1)
    work()
    return next(counted)


def test_a_single_append_changes_three_pages(new: Lab) -> None:
    assert pages_of(new, new.appending(("s", ANY, events(1)))) == 3


@pytest.mark.usefixtures("short_index_runs")
def test_an_index_run_moves_all_recent_events_tags_and_records_to_the_main_indexes(
    new: Lab,
) -> None:
    for _ in range(3):
        new.append("s", events(1, tags=["a"]))
    assert recent(new) == [4, 5, 6]
    new.append("s", events(1, tags=["a"]))
    assert recent(new) == new.rows("SELECT * FROM recent_tag") == []
    assert new.rows("SELECT count(*) FROM event_tag") == [(7,)]
    assert new.rows("SELECT count(*) FROM command") == [(6,)]
    assert new.rows("PRAGMA integrity_check") == [("ok",)]


def test_large_appends_and_batches_are_indexed_at_once(new: Lab) -> None:
    new.append("s", events(20))
    new.append("s", [event(data=b"1" * 2000)])
    new.append("s", [event(tags=[f"t{n}" for n in range(20)])])
    new.send(*[new.appending((f"s{n}", ANY, events(1))) for n in range(8)])
    assert recent(new) == []
    new.send(*[new.appending((f"s{n}", ANY, events(1))) for n in range(8)])
    assert len(recent(new)) == 8


def test_decisions_after_a_reopen_take_recent_events_into_account(new: Lab) -> None:
    same = events(1, "New", tags=["new"])
    command = new.appending(("s", 2, same))
    first = new.send(command)[0]
    assert isinstance(first, Appended)
    new.append("s", 10)  # so the stream has indexed events on both sides of the recent one
    assert recent(new) == [4]
    new.reopen()
    assert new.send(command) == [Appended(first.results, duplicate=True)]
    assert stored(new.append("s", same, 2)) == (1, 3, 4)
    for selector in (select.tags("new"), select.event_type("New"), select.stream("s")):
        assert refused(new.append("t", condition=selector, after=3)) == "condition_failed"
    assert stored(new.append("s", 1, 13)) == (1, 14, 15)
    new.reopen()
    assert stored(new.append("s", 1, 14)) == (1, 15, 16)


def test_a_recent_command_record_is_found_after_a_restart(new: Lab) -> None:
    command = new.appending(("s", ANY, events(1)))
    new.send(command)
    new.reopen()
    assert refused(new.append("s", id=command.id)) == "command_mismatch"


def test_a_new_command_id_does_not_cause_a_scan_of_recent_events(new: Lab) -> None:
    def steps(id_: int) -> int:
        command = new.appending(("s", ANY, events(1)), id=id_.to_bytes(16))
        counted = steps_of(new, lambda: new.send(command))
        assert refused(new.append("s", id=command.id)) == "command_mismatch"
        return counted

    new.append("s", id=b"\xff" * 16)
    first = steps(1000)
    for _ in range(30):
        new.append("s")
    assert steps(999) <= first + 10


def test_a_scavenge_of_recent_events_deletes_their_tags_and_keeps_the_command_record(
    new: Lab,
) -> None:
    command = new.appending(("gone", ANY, events(1, tags=["secret"])))
    new.send(command)
    new.append("s")
    new.do(c.DeleteStream, "gone", ANY)
    new.do(c.Scavenge, 0, 100)
    assert recent(new) == [5]  # a full disk may have no room for an index run
    assert new.rows("SELECT count(*) FROM by_tag") == [(3,)]
    again = new.send(command)[0]
    assert isinstance(again, Appended)
    assert again.duplicate


def test_a_stream_name_is_erased_from_a_command_record_while_recent_events_exist(new: Lab) -> None:
    wrong = new.appending(("secret", 7, events(1)))
    new.send(wrong, new.appending(("s", ANY, events(2))))
    quoting = "SELECT count(*) FROM records WHERE instr(outcome, CAST('secret' AS BLOB))"
    assert new.rows(quoting) == [(1,)]
    new.do(c.Forget, (), (), (), ((wrong.id, wrong.digest),))
    assert new.rows(quoting) == [(0,)]
    assert recent(new) == [4, 5]


def test_an_expired_record_among_the_recent_commands_can_be_erased(new: Lab) -> None:
    command = new.appending(("s", ANY, events(1)))
    new.send(command)
    new.now += 1000 * SECOND
    assert value(new.do(c.Forget, (), (), (), ((command.id, command.digest),))) == 1
    assert new.rows("SELECT * FROM records WHERE id = ?", command.id) == []


@pytest.mark.usefixtures("unrecorded")  # a fork rewrites the state of an earlier chain
def test_a_copy_can_end_among_recent_events(new: Lab) -> None:
    for _ in range(3):
        new.append("s", events(1, tags=["a"]))
    new.close()
    fork.truncate_events(new.path, 4)
    assert new.rows("SELECT max(position) FROM by_tag") == [(4,)]
    assert told(verify_file(new.path)) == []


@pytest.mark.usefixtures("unrecorded")
def test_replicas_that_index_at_different_times_end_in_the_same_state(
    new: Lab, other: Lab, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(deduplication, "PRUNE_EVERY", 10)
    new.configure(dedup_window=3 * SECOND)
    new.freeze(True)
    late = new.appending(("s", ANY, events(1)))
    new.send(late)
    new.freeze(False)
    new.send(late)  # its record replaces the refusal
    assert new.rows("SELECT count(*) FROM records WHERE id = ?", late.id) == [(1,)]
    for number in range(30):
        condition = select.tags(f"t{number % 7}")
        new.append(f"s{number % 3}", events(1, tags=[f"t{number % 5}"]), condition=condition)
    new.append("s")
    assert recent(new)
    monkeypatch.setattr(transaction, "RUN", 1)
    assert [other.applier.deliver(entry) for entry in new.entries] == new.answers
    assert recent(other) == []
    assert other.end() == new.end()
    assert other.tx.state == new.tx.state


@pytest.mark.parametrize(
    ("name", "args", "found"),
    [
        ("last_version", (1,), [(1,)]),
        ("tag_positions", (1, 0, 10), [(1,), (2,)]),
        ("newest_record", (), [((3).to_bytes(16),)]),
        ("stream_at", ("s",), [(1, 0, 0, 0, 1, 2, 2)]),
    ],
)
def test_an_open_reader_keeps_working_after_the_migration(
    lab: Lab, name: str, args: tuple[object, ...], found: list[object]
) -> None:
    lab.append("s", events(1, tags=["a"]))
    with closing(Reader(lab.path, read_only=False, held=True)) as reader:
        assert reader.all(name, *args) != found
        lab.do(c.RaiseMachine, 3)
        lab.append("s", events(1, tags=["a"]))
        with reader.transaction():  # its rollback brings the old views back
            assert reader.all(name, *args) == found
        assert reader.all(name, *args) == found
        assert reader.execute("PRAGMA query_only").get == 1


@pytest.mark.usefixtures("unrecorded")
def test_an_open_writer_keeps_working_after_the_migration(lab: Lab) -> None:
    lab.append("s")
    with closing(Lab(lab.path)) as second:
        second.made = 100
        second.do(c.RaiseMachine, 3)
        second.append("s")
    assert stored(lab.append("s", 1, 1)) == (1, 2, 3)


def test_a_migration_that_is_rolled_back_leaves_format_1(lab: Lab) -> None:
    lab.append("s")
    with pytest.raises(NewerFormat):
        lab.send(lab.make(c.RaiseMachine, 3), lab.make(c.RaiseMachine, 99))
    assert stored(lab.append("s", 1, 0)) == (1, 1, 2)
    assert lab.rows("PRAGMA user_version") == [(1,)]
    lab.do(c.RaiseMachine, 3)
    assert stored(lab.append("s", 1, 1)) == (1, 2, 3)
    assert lab.rows("PRAGMA user_version") == [(3,)]
    assert lab.rows("PRAGMA integrity_check") == [("ok",)]


def test_the_migration_reads_no_event(lab: Lab, other: Lab) -> None:
    def steps(migrated: Lab, size: int) -> int:
        migrated.append("s", size)
        return steps_of(migrated, lambda: migrated.do(c.RaiseMachine, 3))

    assert steps(lab, 300) <= steps(other, 1) + 100


def test_verify_checks_the_index_of_recent_events(new: Lab) -> None:
    new.append("s")
    new.close()
    change_unindexed(new.path, "event_recent", "UPDATE event SET version = 9 WHERE position = 4")
    problems = "\n".join(told(verify_file(new.path)))
    assert "the event is not in the index" in problems
    assert "version 3, position 4 | there is no such event" in problems


@pytest.mark.parametrize(
    ("condition", "search"),
    [
        ("stream = 's'", "event_by_stream (stream=?"),
        ("type = 'T' ORDER BY position DESC LIMIT 50", "event_by_type (type=?)"),
    ],
)
@pytest.mark.parametrize("sandbox", [False, True])
@pytest.mark.usefixtures("unrecorded")
def test_the_view_of_events_uses_the_indexes(
    new: Lab, condition: str, search: str, sandbox: bool
) -> None:
    if sandbox:
        ((definition,),) = new.rows(statement("sandbox_events"))
        new.applier.file.connection.create_scalar_function(
            "text_if_json", max, 2, deterministic=True
        )
        new.rows(statement("sandbox_views"))
        new.rows(definition.replace("CREATE VIEW", "CREATE TEMP VIEW"))
    plan = new.rows(f"EXPLAIN QUERY PLAN SELECT * FROM events WHERE {condition}")
    assert any(search in row[3] for row in plan), plan
    assert not any("TEMP B-TREE" in row[3] for row in plan), plan
