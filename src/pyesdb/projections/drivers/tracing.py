"""Observes the statements of a `reset` hook, through the public hooks of each library."""

import sqlite3
from collections.abc import Callable, Generator, Iterator
from contextlib import contextmanager
from functools import lru_cache
from importlib import import_module
from typing import Any

from pyesdb.projections.read_models.statement_trace import Cascade, StatementTrace


@contextmanager
def trace_sqlite(connection: sqlite3.Connection, trace: StatementTrace) -> Generator[None]:
    """Replace the connection's trace callback, which cannot be restored: it has no getter."""
    # SQLite reports a statement again for each row that fires a trigger
    connection.set_trace_callback(lru_cache(maxsize=16)(trace.add))
    try:
        yield
    finally:
        connection.set_trace_callback(None)


@contextmanager
def trace_psycopg(connection: Any, trace: StatementTrace) -> Generator[None]:
    """Extend the connection's class of cursors, sync or async."""
    from psycopg import sql

    factory: Any = connection.cursor_factory

    def traced(method: Callable[..., object]) -> Callable[..., object]:
        def execute(cursor: object, query: Any, *args: object, **options: object) -> object:
            if isinstance(query, bytes):
                statement = query.decode(errors="replace")
            elif isinstance(query, sql.Composable):
                statement = query.as_string(connection)
            else:  # a template string needs psycopg 3.3, which has this function
                statement = query if isinstance(query, str) else sql.as_string(query, connection)
            trace.add(statement, args[0] if args else options.get("params"))
            return method(cursor, query, *args, **options)

        return execute

    methods = {"execute": traced(factory.execute), "executemany": traced(factory.executemany)}
    connection.cursor_factory = type("TracedCursor", (factory,), methods)
    try:
        yield
    finally:
        connection.cursor_factory = factory


@contextmanager
def _listen(target: object, name: str, listener: Callable[..., None]) -> Generator[None]:
    from sqlalchemy import event

    event.listen(target, name, listener)
    try:
        yield
    finally:
        event.remove(target, name, listener)


@contextmanager
def trace_alchemy(connection: object, trace: StatementTrace) -> Generator[None]:
    """Listen to a sync connection of SQLAlchemy."""

    def on_statement(_connection: object, _cursor: object, statement: str, *rest: object) -> None:
        trace.add(statement, rest[0])

    with _listen(connection, "after_cursor_execute", on_statement):
        yield


@contextmanager
def trace_session(session: Any, trace: StatementTrace) -> Generator[None]:
    """Listen to a sync session. Its relationships cascade only when it flushes deleted objects."""
    from sqlalchemy.orm import object_mapper

    def before_flush(*_: object) -> None:
        trace.is_flushing = True
        for mapper in {object_mapper(instance) for instance in session.deleted}:
            trace.orm_cascades.update(_iter_mapper_cascades(mapper))

    def after_flush(*_: object) -> None:
        trace.is_flushing = False

    with (
        _listen(session, "before_flush", before_flush),
        _listen(session, "after_flush", after_flush),
    ):
        yield


def _iter_mapper_cascades(mapper: Any) -> Iterator[Cascade]:
    for relation in mapper.relationships:
        if relation.viewonly or relation.passive_deletes == "all":
            continue
        children = [relation.secondary] if hasattr(relation.secondary, "name") else []
        # without a cascade of deletes, SQLAlchemy sets the children's keys to NULL
        if relation.cascade.delete or relation.direction.name == "ONETOMANY":
            children += relation.mapper.tables
        for parent in mapper.tables:
            yield from ((parent.name.lower(), child.name.lower()) for child in children)


@contextmanager
def trace_django(connection: Any, trace: StatementTrace) -> Generator[None]:
    """Wrap the connection's statements. Django's cascades select their rows by a list of keys."""

    def on_statement(execute: Callable[..., object], statement: object, *rest: object) -> object:
        trace.add(str(statement), rest[0], by_orm='" IN (%s' in str(statement))
        return execute(statement, *rest)

    with connection.execute_wrapper(on_statement):
        yield
    if trace.named_by_orm:
        trace.orm_cascades.update(_iter_django_cascades())


def _iter_django_cascades() -> Iterator[Cascade]:
    apps, models = import_module("django.apps").apps, import_module("django.db.models")
    harmless = models.DO_NOTHING, models.PROTECT, models.RESTRICT
    for model in apps.get_models(include_auto_created=True) if apps.ready else ():
        for field in model._meta.get_fields(include_hidden=True):
            is_reverse = field.one_to_many or (field.one_to_one and not field.concrete)
            # a GenericRelation has no `on_delete`, and always cascades
            if is_reverse and getattr(field, "on_delete", None) not in harmless:
                yield _to_table(model), _to_table(field.related_model)


def _to_table(model: Any) -> str:
    """`_meta` is Django's documented interface. A table may be declared with its schema."""
    return str(model._meta.db_table).rpartition('"."')[2].strip('"').lower()
