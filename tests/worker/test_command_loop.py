"""`pyesdb work` runs all calls of an AsyncWorker in one event loop."""

import asyncio
from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.projections import AsyncProjection
from tests.support.cli.fixtures import run_there
from tests.support.projections.fixtures import Server, postgres  # noqa: F401
from tests.support.worker.harness import Harness

APPLICATION = """
from sqlalchemy.ext.asyncio import create_async_engine
from pyesdb.projections import AsyncProjection
from pyesdb.worker import AsyncWorker

async def ignore(tx, argument):
    pass

engine = create_async_engine({url!r}, connect_args={{"server_settings": {settings!r}}})
worker = AsyncWorker({data!r}, prefix="t-")
for name in "orders", "totals":
    projection = AsyncProjection(name)
    projection.on("E")(ignore)
    projection.reset(ignore)
    worker.projection(projection, into=engine)
"""


def test_all_calls_of_a_command_share_one_loop(local: Harness, command: Callable[..., Any]) -> None:
    def into(store_id: str) -> Path:
        loops.append(asyncio.get_running_loop())
        return local.into(store_id)

    local.db.create_store("t-1").append("s", NewEvent("E"))
    local.is_async, loops = True, list[asyncio.AbstractEventLoop]()
    worker, other = local.worker(), AsyncProjection("other")
    other.on("E")(lambda *_: None)
    worker.projection(local.projection(), into=into)
    worker.projection(other, into=into)
    # the status of each projection also looks for the rows of stores that are gone
    for options, calls in (["--status"], 4), (["--accept-loss", "counts", "--store", "t-1"], 2):
        loops.clear()
        assert command(worker, *options).code == 0
        assert (len(loops), len(set(loops)), loops[0].is_closed()) == (calls, 1, True)


@pytest.mark.slow
def test_the_status_of_two_projections_on_asyncpg_has_no_error(
    postgres: Server,  # noqa: F811
    tmp_path: Path,
) -> None:
    schema, data = postgres.schema(), str(tmp_path / "data")
    url = postgres.url(schema).partition("&options")[0].replace(":", "+asyncpg:", 1)
    source = APPLICATION.format(url=url, settings={"search_path": schema}, data=data)
    (tmp_path / "shop.py").write_text(source)
    with pyesdb.open(data) as db:
        db.create_store("t-1").append("s", NewEvent("E"))
    for name in "orders", "totals":
        answer = run_there("work", "shop:worker", "--rebuild", name, PYTHONPATH=str(tmp_path))
        assert answer.code == 0, answer.err
    answer = run_there("work", "shop:worker", "--status", PYTHONPATH=str(tmp_path))
    assert (answer.code, answer.out) == (0, "all stores are up to date\n")
