"""Two projections with default settings, whose effects differ in each release.

| projection | read model |
|---|---|
| `tables` | the two tables of `losses.application`, in PostgreSQL, declared with `owns` |
| `cache` | a set in Redis for each store, with a `reset` hook |

A *trap* is a file that names a step and a store. It kills the first process that reaches that step.
"""

import signal
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any

import msgspec

from pyesdb.projections import AsyncProjection, Projection
from pyesdb.worker import AsyncWorker, Worker
from tests.support.worker.seeded.losses.application import (
    PREFIX,
    TABLES,
    Statements,
    to_add,
    to_create,
)

PROJECTIONS = "tables", "cache"


class Release(msgspec.Struct, frozen=True):
    version: int = 0
    suffix: str = "a"
    """Ends the names of both projections."""
    replaces: tuple[str, ...] = ()
    """The other suffixes that were ever deployed."""

    def to_name(self, projection: str) -> str:
        return f"{projection}-{self.suffix}"

    def to_value(self, number: int) -> int:
        """Return what this release stores for an event."""
        return 1000 * number + self.version


class Places(msgspec.Struct, frozen=True):
    folder: str
    postgres_url: str
    redis_url: str
    cache_checkpoints: str
    """The URL of PostgreSQL, or the path of a SQLite file."""

    def trap(self, step: str, store_id: str) -> Path:
        return Path(self.folder, f"trap-{step}-{store_id}")


class Application:
    def __init__(self, places: Places, release: Release, redis: Any) -> None:
        self._places = places
        self._release = release
        self._redis = redis

    def worker(self, *, is_async: bool = False) -> Any:
        worker: Any = (AsyncWorker if is_async else Worker)(prefix=PREFIX)
        tables = self._declare("tables", is_async=is_async)
        for table in TABLES:
            tables.owns(table, store="store")
        tables.setup(_to_hook(to_create, is_awaited=is_async))
        tables.on("A")(_to_hook(self._add_rows, is_awaited=is_async))
        worker.projection(tables, into=self._places.postgres_url)

        target = self._places.cache_checkpoints
        is_awaited = is_async and target == self._places.postgres_url
        cache = self._declare("cache", is_async=is_async)
        cache.reset(_to_hook(self._clear_cache, is_awaited=is_awaited))
        cache.on("A")(_to_hook(self._add_to_cache, is_awaited=is_awaited))
        worker.projection(cache, into=target)
        return worker

    def _declare(self, name: str, *, is_async: bool) -> Any:
        release = self._release
        return (AsyncProjection if is_async else Projection)(
            release.to_name(name),
            version=release.version,
            replaces=[f"{name}-{suffix}" for suffix in release.replaces],
        )

    def _add_rows(self, event: Any) -> Statements:
        self._pass("tables", event.store)
        return to_add(event.store, self._release.to_value(event.json()["number"]))

    def _add_to_cache(self, event: Any) -> Statements:
        self._redis.sadd(event.store, self._release.to_value(event.json()["number"]))
        self._pass("cache", event.store)
        return []

    def _clear_cache(self, store_id: str) -> Statements:
        self._pass("before_reset", store_id)
        self._redis.delete(store_id)
        self._pass("after_reset", store_id)
        return []

    def _pass(self, step: str, store_id: str) -> None:
        with suppress(FileNotFoundError):
            self._places.trap(step, store_id).unlink()
            signal.raise_signal(signal.SIGKILL)


def _to_hook(step: Callable[..., Statements], *, is_awaited: bool) -> Callable[..., Any]:
    """Return a hook or a handler that calls `step`, and runs its statements in PostgreSQL."""

    def run(tx: Any, *arguments: Any) -> None:
        for text, values in step(*arguments):
            tx.execute(text.replace("?", "%s"), values)

    async def run_async(tx: Any, *arguments: Any) -> None:
        for text, values in step(*arguments):
            await tx.execute(text.replace("?", "%s"), values)

    return run_async if is_awaited else run
