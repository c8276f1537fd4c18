"""What Django's models and SQLAlchemy's classes know about a table, and the database does not.

Each function also accepts a plain name as `source`, for which it knows nothing.
"""

import uuid
from collections.abc import Iterator
from contextlib import suppress
from importlib import import_module
from typing import Any, NamedTuple

from pyesdb.projections.drivers.django_orm import is_django_connection
from pyesdb.projections.ownership import (
    TableName,
    get_alchemy_table,
    is_django_model,
    to_table_name,
)
from pyesdb.projections.read_models.interface import has_class


class Attribute(NamedTuple):
    """A field of a model, or an attribute of a class."""

    column: str
    field: Any = None
    """Django's field or SQLAlchemy's column."""
    parent: Any = None
    """The model, class or table that it refers to."""


class UncheckedKey(NamedTuple):
    """A foreign key of Django that the database may not have."""

    child: TableName
    column: str
    parent: TableName
    target: str


def find_attribute(source: Any, name: str) -> Attribute:
    """Look up a name of a declaration. An unknown name is taken as a column."""
    if is_django_model(source):
        for field in _list_django_fields(source):
            if name in (field.name, field.attname, field.column):
                return Attribute(field.column, field, field.related_model)
    if (table := get_alchemy_table(source)) is None:
        return Attribute(name)
    mapper = getattr(source, "__mapper__", None)
    if mapper is not None and name in mapper.relationships:
        relationship = mapper.relationships[name]
        column = min(relationship.local_columns, key=lambda column: column.name)
        return Attribute(column.name, column, relationship.mapper.class_)
    attributes: Any = {} if mapper is None else mapper.columns
    for column in table.columns:
        if name in (column.name, column.key) or attributes.get(name) is column:
            parent = next((key.column.table for key in column.foreign_keys), None)
            mappers: Any = () if mapper is None else mapper.registry.mappers
            classes = [m.class_ for m in mappers if m.local_table is parent and not m.single]
            return Attribute(column.name, column, classes[0] if classes else parent)
    return Attribute(name)


def _list_django_fields(model: Any) -> list[Any]:
    """Return the fields that have a column in the model's own table."""
    table = model._meta.db_table
    fields = [field for field in model._meta.get_fields() if field.concrete]
    return [f for f in fields if not f.many_to_many and f.model._meta.db_table == table]


def list_generated_columns(source: Any) -> list[str]:
    """Return Django's automatic times, and the id of an automatic many-to-many table."""
    columns: list[str] = []
    for field in _list_django_fields(source) if is_django_model(source) else ():
        is_time = getattr(field, "auto_now", False) or getattr(field, "auto_now_add", False)
        if is_time or (field.primary_key and source._meta.auto_created):
            columns.append(field.column)
    return columns


def is_filtering_proxy(source: Any) -> bool:
    """Whether this is a proxy of Django whose manager adds a filter to its concrete model's."""
    if not (is_django_model(source) and source._meta.proxy):
        return False
    with suppress(Exception):  # a manager that needs a current tenant, for example, also filters
        own = source._meta.default_manager.all().query.where
        if not own or own == source._meta.concrete_model._meta.default_manager.all().query.where:
            return False
    return True


def iter_unchecked_keys(source: Any) -> Iterator[UncheckedKey]:
    """Yield Django's keys from and to a model. With `db_constraint=False`, only Django has them."""
    if not is_django_model(source):
        return
    own = to_table_name(source)
    for relation in source._meta.concrete_model._meta.get_fields(include_hidden=True):
        field = getattr(relation, "field", relation)
        if has_class(field, "django", "ForeignKey"):
            child = to_table_name(field.model)
            parent = to_table_name(field.related_model)
            if own in (child, parent):  # the list includes the keys of inherited tables
                yield UncheckedKey(child, field.column, parent, field.target_field.column)


def convert_value(field: Any, value: object, tx: Any) -> object:
    """Convert a value as the library does for this field. SQLite has no UUIDs, for example."""
    if field is None:
        return value
    if is_django_connection(tx) and has_class(field, "django", "Field"):
        return field.get_db_prep_value(field.to_python(value), tx)
    connection = _get_alchemy_connection(tx)
    if connection is None or not has_class(field, "sqlalchemy", "Column"):
        return value
    with suppress(NotImplementedError):  # a type need not have a Python type
        if field.type.python_type is uuid.UUID and isinstance(value, str):
            value = uuid.UUID(value)
    process = field.type.dialect_impl(connection.dialect).bind_processor(connection.dialect)
    return process(value) if process else value


def translate_schema(source: Any, name: TableName, tx: Any) -> TableName:
    """Apply SQLAlchemy's `schema_translate_map`, as it does for the handlers' statements."""
    connection = _get_alchemy_connection(tx)
    if connection is None or get_alchemy_table(source) is None:
        return name
    options = dict(connection.get_execution_options())
    if has_class(tx, "sqlalchemy", "Session", "AsyncSession"):  # it has options since 2.1
        options.update(getattr(getattr(tx, "sync_session", tx), "execution_options", {}))
    schemas: Any = options.get("schema_translate_map") or {}
    return TableName(schemas.get(name.schema, name.schema), name.table)


def _get_alchemy_connection(tx: Any) -> Any:
    connection = tx.bind if has_class(tx, "sqlalchemy", "Session", "AsyncSession") else tx
    if has_class(connection, "sqlalchemy", "AsyncConnection"):
        return connection.sync_connection
    return connection if has_class(connection, "sqlalchemy", "Connection") else None


def find_other_alias(source: Any, tx: Any) -> str | None:
    """Return the database to which a router sends a model, if that is not the transaction's."""
    if not (is_django_model(source) and is_django_connection(tx)):
        return None
    db: Any = import_module("django.db")
    aliases = db.router.db_for_write(source), db.router.db_for_read(source)
    # the default is also the answer without a router, where handlers call `using(tx.alias)`
    return next((alias for alias in aliases if alias not in (tx.alias, db.DEFAULT_DB_ALIAS)), None)
