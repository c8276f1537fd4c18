"""Identifies a target, and chooses its `ReadModel` implementation.

psycopg, SQLAlchemy and Django are optional, so nothing here imports them. Only a program that has
imported them can pass one of their objects.
"""

import os
import sqlite3
from collections.abc import Hashable
from typing import Any, NamedTuple

import pyesdb
from pyesdb.projections.drivers.alchemy import AlchemyModel
from pyesdb.projections.drivers.alchemy_session import SessionModel, get_bind, is_session_maker
from pyesdb.projections.drivers.django_orm import DjangoModel, is_django_connection
from pyesdb.projections.drivers.postgres import PostgresModel, driver
from pyesdb.projections.drivers.sqlite import SqliteModel
from pyesdb.projections.read_models.interface import POSTGRES, SQLITE, Dialect, ReadModel, has_class
from pyesdb.projections.read_models.store_files import get_engine_file, refuse_store_file

Target = Any
"""A path, a sqlite3.Connection, a postgresql:// address, a psycopg connection or pool, a SQLAlchemy
engine, connection or session maker, or Django's connection. The async API takes the async kinds.
"""
TRANSACTIONS_MAX = 4
"""More concurrent transactions in PostgreSQL would only make the batches smaller."""


class ModelKey(NamedTuple):
    """Identifies a target without opening it."""

    identity: Hashable
    dialect: Dialect
    transactions_max: int = 1
    """The maximum number of concurrent transactions that increases throughput."""
    path: str = ""
    """The file, if it is opened here, and not by the application."""


def is_address(target: Target) -> bool:
    """Whether a target is the address of a database server."""
    return isinstance(target, str) and "://" in target


def to_key(target: Target) -> ModelKey:
    """Return the key of a target. An invalid target is reported when it is opened."""
    if is_address(target):
        return ModelKey(target, POSTGRES, TRANSACTIONS_MAX)
    if isinstance(target, str) or hasattr(target, "__fspath__"):
        path = os.fspath(target)
        return ModelKey(path, SQLITE, path=str(path))
    if is_django_connection(target):  # each thread has its own object
        identity, vendor = ("django", target.alias), target.vendor
    else:
        identity, vendor = id(target), getattr(getattr(get_bind(target), "dialect", 0), "name", "")
    if vendor == "sqlite" or isinstance(target, sqlite3.Connection):
        return ModelKey(identity, SQLITE)
    connections = getattr(target, "max_size", None) or TRANSACTIONS_MAX
    return ModelKey(identity, POSTGRES, min(connections, TRANSACTIONS_MAX))


def read_model(target: Target, *, is_async: bool, stays_open: bool = False) -> ReadModel:
    """Create a target's read model. Workers pass `stays_open`. Raises RequestError."""
    if is_address(target):
        return _model_from_url(target, is_async=is_async)
    if isinstance(target, str | os.PathLike):
        path = _check_path(target)
        refuse_store_file(path)
        return SqliteModel(path, stays_open=stays_open)
    if isinstance(target, sqlite3.Connection):
        if is_async:
            raise pyesdb.RequestError(
                "AsyncProjection uses SQLite on its own thread: pass the path, not a connection"
            )
        return SqliteModel(target)
    if is_django_connection(target):
        if is_async:
            raise pyesdb.RequestError("Django's transactions are synchronous: use Projection")
        return DjangoModel(target)
    if is_session_maker(target):
        if (engine := get_bind(target)) is None or target.kw.get("binds"):
            raise pyesdb.RequestError("A read model's sessionmaker needs one engine, as its bind.")
        _model_from_driver_object(engine, is_async=is_async)  # checks the engine
        return SessionModel(target, is_async=is_async)
    return _model_from_driver_object(target, is_async=is_async)


def _check_path(target: str | os.PathLike[Any]) -> str:
    path: object = os.fspath(target)
    if not isinstance(path, str) or not path or path == ":memory:" or "\0" in path:
        raise pyesdb.RequestError(
            f"The read model must be a file, not {path!r}: for an in-memory database, pass a "
            "connection."
        )
    return path


def _model_from_url(target: str, *, is_async: bool) -> ReadModel:
    scheme = target.partition("://")[0]
    if scheme not in {"postgresql", "postgres"}:
        raise pyesdb.RequestError(
            f"{scheme}:// is not a read model: pass a path, a postgresql:// address, or "
            "sqlalchemy.create_engine(...)."
        )
    driver()
    return PostgresModel(target, is_async=is_async)


_CLASSES = {
    "psycopg": ("Connection",),
    "psycopg_pool": ("ConnectionPool",),
    "sqlalchemy": ("Engine", "Connection"),
}
"""The sync classes. The names of the async classes begin with "Async"."""


def _model_from_driver_object(target: Target, *, is_async: bool) -> ReadModel:
    for library, names in _CLASSES.items():
        has_async_class = has_class(target, library, *(f"Async{name}" for name in names))
        if not (has_async_class or has_class(target, library, *names)):
            continue
        if has_async_class != is_async:
            class_name = "AsyncProjection" if has_async_class else "Projection"
            raise pyesdb.RequestError(
                f"{type(target).__name__} cannot be used with this class: use {class_name}"
            )
        if library != "sqlalchemy":
            return PostgresModel(target, is_async=is_async)
        if file := get_engine_file(target):  # check before SQLAlchemy connects
            refuse_store_file(file)
        return AlchemyModel(target, is_async=is_async)
    raise pyesdb.RequestError(
        f"{type(target).__name__} is not a read model: pass a path, a sqlite3 or psycopg "
        "connection, a psycopg pool, a SQLAlchemy engine or sessionmaker, or django.db.connection."
    )
