"""A handler may commit and roll back its SQLAlchemy session, as it would any other session."""

from collections.abc import Callable
from contextlib import suppress
from typing import Any

import pytest
from sqlalchemy import event, orm, text
from sqlalchemy.exc import IntegrityError

from pyesdb.projections import AsyncProjection, HandlerFailed, Projection
from tests.support.projections.kits import KINDS, TABLE, Kit, needs_postgres

pytestmark = pytest.mark.slow
SESSIONS = [kind for kind in KINDS if "session" in kind]
in_each_session = pytest.mark.parametrize("kit", SESSIONS, indirect=True)
Handler = Callable[[orm.Session, str], None]


class Base(orm.DeclarativeBase):
    pass


class Total(Base):
    __tablename__ = "totals"
    stream: orm.Mapped[str] = orm.mapped_column(primary_key=True)


def project(kit: Kit, handler: Handler, *, in_batches: bool = False) -> list[str]:
    """Call the handler with the names "1", "2" and "3", and return the names of all rows."""

    def handle(session: orm.Session, events: Any) -> None:
        for recorded in events if in_batches else [events]:
            handler(session, str(recorded.position))

    async def handle_async(session: Any, events: Any) -> None:
        await session.run_sync(handle, events)

    projection: Any = (AsyncProjection if kit.is_async else Projection)("totals")
    projection.setup(kit.hook(TABLE))
    projection.owns("totals", store=None)
    register = projection.on_batch if in_batches else projection.on
    register("Counted")(handle_async if kit.is_async else handle)
    kit.append("a", 1, 2, 3)
    kit.catch_up(projection)
    return sorted(name for (name,) in kit.rows("SELECT stream FROM totals"))


def commit_then_conflict(session: orm.Session, name: str) -> None:
    session.add(Total(stream=name))
    session.commit()
    try:
        session.add(Total(stream="shared"))
        session.commit()
    except IntegrityError:
        session.rollback()


def use_blocks(session: orm.Session, name: str) -> None:
    for stream in "shared", name, "shared":
        with suppress(IntegrityError), session.begin():
            session.add(Total(stream=stream))


def roll_back_twice(session: orm.Session, name: str) -> None:
    for _ in range(2):
        with session.begin_nested():  # its end is not a commit of the session
            session.add(Total(stream="discarded"))
        session.rollback()
    commit_then_conflict(session, name)


@in_each_session
@pytest.mark.parametrize("handler", [commit_then_conflict, use_blocks, roll_back_twice])
def test_a_rollback_keeps_what_the_handler_has_committed(kit: Kit, handler: Handler) -> None:
    assert project(kit, handler) == ["1", "2", "3", "shared"]


@in_each_session
def test_a_failed_call_undoes_its_commits(kit: Kit) -> None:
    def fail_last(session: orm.Session, name: str) -> None:
        commit_then_conflict(session, name)
        if name == "3":
            raise KeyError(name)

    # if the batch's rows stayed, the repetition would fail at event 1
    with pytest.raises(HandlerFailed, match=r"event 3.*KeyError"):
        project(kit, fail_last, in_batches=True)
    assert (kit.totals(), kit.checkpoint()) == ({}, [0])


@pytest.mark.parametrize("kit", ["alchemy-sqlite-session"], indirect=True)
def test_after_commit_fires_only_for_the_handlers_commits(kit: Kit) -> None:
    commits = list[object]()
    event.listen(kit.target, "after_commit", commits.append)
    assert len(project(kit, commit_then_conflict)) == len(commits) == 4


@in_each_session
@pytest.mark.parametrize("first_commit", ["1", "2"])
def test_no_commit_is_repeated_for_a_rollback(kit: Kit, first_commit: str) -> None:
    commits = list[str]()

    def roll_back_and_commit(session: orm.Session, name: str) -> None:
        session.add(Total(stream=name))
        if name >= first_commit:
            session.flush()
            session.rollback()
            session.commit()
            commits.append(name)

    assert project(kit, roll_back_and_commit) + commits == ["1", "2", "3"]


@pytest.mark.parametrize("kit", list(filter(needs_postgres, SESSIONS)), indirect=True)
def test_rollbacks_do_not_accumulate_locks(kit: Kit) -> None:
    query = "SELECT count(*) FROM pg_locks WHERE pid = pg_backend_pid() AND transactionid NOTNULL"
    counts = set[int]()

    def count_locks(session: orm.Session, name: str) -> None:
        roll_back_twice(session, name)
        counts.add(session.scalar(text(query)))

    project(kit, count_locks)
    assert max(counts) == 2  # the transaction, and the savepoint around the batch's calls
