"""The calls of an ORM session share their inserts, and give the rows of separate calls."""

import random
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest
from sqlalchemy import FetchedValue, ForeignKey, event, orm, text
from sqlalchemy.exc import IntegrityError

from pyesdb.projections import AsyncProjection, HandlerFailed, Projection
from tests.projections.test_orms import SESSIONS, Total
from tests.support.projections.fixtures import kit_of
from tests.support.projections.kits import TABLE, Kit
from tests.support.projections.owning import on

pytestmark = pytest.mark.slow


@pytest.fixture(params=SESSIONS)
def kit(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Kit]:
    made = kit_of(request.param, tmp_path, request)
    yield made
    made.close()


def project(kit: Kit, steps: list[Any]) -> None:
    """Call one step for each event, with the synchronous session and the event's position."""

    def handle(tx: Any, one: Any) -> None:
        steps[one.position - 1](tx, one.position)

    async def handle_async(tx: Any, one: Any) -> None:
        await tx.run_sync(handle, one)

    projection: Any = (AsyncProjection if kit.is_async else Projection)("totals")
    projection.setup(kit.hook(TABLE))
    projection.owns("totals", store=None)
    projection.on("Counted")(handle_async if kit.is_async else handle)
    kit.append("a", *range(len(steps)))
    kit.catch_up(projection)


def add(session: orm.Session, position: int, count: int = 0) -> None:
    session.add(Total(stream=str(position), n=position, c=count))


COUNT = "SELECT count(*) FROM totals"


def count_by_query(session: orm.Session, position: int) -> None:
    add(session, position, session.query(Total).count())


def count_by_text(session: orm.Session, position: int) -> None:
    add(session, position, session.scalar(text(COUNT)))


def count_by_bind(session: Any, position: int) -> None:
    add(session, position, session.get_bind().exec_driver_sql(COUNT).scalar())


def count_by_driver(session: orm.Session, position: int) -> None:
    cursor = session.connection().connection.cursor()
    cursor.execute(COUNT)
    add(session, position, cursor.fetchall()[0][0])


def count_and_commit(session: orm.Session, position: int) -> None:
    count_by_text(session, position)
    session.commit()


def count_after_a_rollback(session: orm.Session, position: int) -> None:
    for _ in range(2):
        add(session, -position)
        session.flush()
        session.rollback()
    count_by_text(session, position)


def count_after_a_refused_row(session: orm.Session, position: int) -> None:
    with suppress(IntegrityError), session.begin_nested():
        add(session, 1)
    count_by_text(session, position)


COUNTS = [count_by_query, count_by_text, count_by_bind, count_by_driver, count_after_a_refused_row]
ENDS_OF_SHARING = {"plain": [], "commit": [count_and_commit], "rollback": [count_after_a_rollback]}


@pytest.mark.parametrize("end", ENDS_OF_SHARING)
def test_each_call_sees_the_rows_of_all_earlier_ones(kit: Kit, end: str) -> None:
    counts = (COUNTS + ENDS_OF_SHARING[end]) * 3
    random.Random(7).shuffle(counts)
    steps = [step for count in counts for step in (add, add, count)]
    project(kit, steps)
    assert kit.totals() == {
        str(position): (position, 0 if step is add else position - 1)
        for position, step in enumerate(steps, 1)
    }


def test_no_call_gets_an_object_of_an_earlier_one(kit: Kit) -> None:
    def add_text(session: orm.Session, _: int) -> None:
        session.add(Total(stream="1", n=1, c="1"))

    def increase(session: orm.Session, _: int) -> None:
        session.get_one(Total, "1").c = Total.c + 1

    def double(session: orm.Session, _: int) -> None:
        session.get_one(Total, "1").c *= 2

    first = add_text if "sqlite" in kit.kind else lambda session, _: add(session, 1, 1)
    project(kit, [first, double, increase, increase, double])
    assert kit.totals() == {"1": (1, 8)}


def test_a_later_call_cannot_catch_the_error_of_an_earlier_row(kit: Kit) -> None:
    def ignore_errors(session: orm.Session, position: int) -> None:
        with suppress(IntegrityError):
            session.get(Total, "1")
        add(session, position)

    with pytest.raises(HandlerFailed, match="event 2"):
        project(kit, [add, lambda session, _: add(session, 1), ignore_errors, add])
    assert kit.totals() == {}


def test_the_new_objects_before_the_last_call_are_inserted_together(kit: Kit) -> None:
    engine, statements = kit.target.kw["bind"], list[str]()
    engine = getattr(engine, "sync_engine", engine)
    event.listen(engine, "before_cursor_execute", lambda *call: statements.append(call[2]))
    project(kit, [add] * 200)
    assert len(kit.totals()) == 200
    assert sum("INSERT INTO totals" in statement for statement in statements) == 2
    assert sum("SAVEPOINT" in statement for statement in statements) < 20


def define_total(count_default: Any = None) -> Any:
    """Map the table again, so that a test's listeners do not outlive it."""

    class Base(orm.DeclarativeBase):
        pass

    class OwnTotal(Base):
        __tablename__ = "totals"
        stream: orm.Mapped[str] = orm.mapped_column(primary_key=True)
        n: orm.Mapped[int]
        c: orm.Mapped[int] = orm.mapped_column(default=count_default)

    return OwnTotal


@pytest.mark.parametrize("hook", ["before_flush", "before_insert", "after_insert", "default"])
def test_a_hook_of_the_flush_sees_the_rows_of_earlier_calls(kit: Kit, hook: str) -> None:
    counts: list[int] = []

    def count(connection: Any) -> int:
        counts.append(connection.scalar(text(COUNT)))
        return 0

    def add_own(session: orm.Session, position: int) -> None:
        if hook == "before_flush" and position == 1:
            event.listen(session, hook, lambda flushed, *_: count(flushed))
        session.add(total(stream=str(position), n=position))

    total = define_total((lambda context: count(context.connection)) if hook == "default" else 0)
    if hook.endswith("insert"):
        event.listen(total, hook, lambda _, connection, __: count(connection))
    project(kit, [add_own] * 4)
    assert counts == ([1, 2, 3, 4] if hook == "after_insert" else [0, 1, 2, 3])


STABLE_DEFAULT = [
    f"CREATE FUNCTION earlier() RETURNS bigint STABLE LANGUAGE sql AS '{COUNT}'",
    "ALTER TABLE totals ALTER c SET DEFAULT earlier()",
]
TRIGGER = [
    f"""CREATE FUNCTION earlier() RETURNS trigger LANGUAGE plpgsql AS $$ BEGIN
    UPDATE totals SET c = ({COUNT}) - 1 WHERE c IS NULL; RETURN NULL; END $$""",
    "CREATE TRIGGER earlier AFTER INSERT ON totals EXECUTE FUNCTION earlier()",
]


@on("alchemy-postgres-session", "async-alchemy-postgres-asyncpg-session")
@pytest.mark.parametrize("statements", [STABLE_DEFAULT, TRIGGER], ids=["default", "trigger"])
@pytest.mark.parametrize("returned", ["key", "default", "nothing"])
def test_the_database_sees_the_rows_of_exactly_the_earlier_calls(
    kit: Kit, statements: list[str], returned: str
) -> None:
    class Base(orm.DeclarativeBase):
        pass

    class Entry(Base):
        __tablename__ = "totals"
        id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
        if returned == "default":
            c: orm.Mapped[int] = orm.mapped_column(server_default=FetchedValue())

    def add_entry(session: orm.Session, position: int) -> None:
        session.add(Entry(id=None if returned == "key" else position))

    for statement in "CREATE TABLE totals (id serial PRIMARY KEY, c bigint)", *statements:
        kit.change(statement)
    engine = kit.target.kw["bind"]
    engine.dialect.use_insertmanyvalues_wo_returning = statements is TRIGGER  # as with psycopg2
    project(kit, [add_entry] * 4)
    assert kit.rows("SELECT c FROM totals ORDER BY id") == [(0,), (1,), (2,), (3,)]


def test_related_objects_keep_the_order_of_their_calls(kit: Kit) -> None:
    """The order decides the ids that the database assigns."""

    class Base(orm.DeclarativeBase):
        pass

    class Node(Base):
        __tablename__ = "totals"
        stream: orm.Mapped[str] = orm.mapped_column(primary_key=True)
        n: orm.Mapped[int] = orm.mapped_column(unique=True)
        c: orm.Mapped[int] = orm.mapped_column(ForeignKey("totals.n"))
        children = orm.relationship("Node")

    def add_tree(session: orm.Session, position: int) -> None:
        child = Node(stream=f"child {position}", n=-position)
        session.add(Node(stream=f"root {position}", n=position, c=0, children=[child]))

    def record(_connection: Any, _statement: Any, rows: Any, row: Any, _options: Any) -> None:
        inserted.extend(values["n"] for values in rows or [row] if "n" in values)

    inserted: list[int] = []
    engine = kit.target.kw["bind"]
    event.listen(getattr(engine, "sync_engine", engine), "before_execute", record)
    project(kit, [add_tree] * 3)
    assert inserted == [1, -1, 2, -2, 3, -3]


def test_the_options_of_a_call_do_not_apply_to_earlier_rows(kit: Kit) -> None:
    def translate(session: orm.Session, _: int) -> None:
        session.connection(execution_options={"schema_translate_map": {None: "elsewhere"}})

    project(kit, [add, add, translate])
    assert kit.totals() == {"1": (1, 0), "2": (2, 0)}
