"""`pyesdb work`: runs an application's worker, or rebuilds one of its projections."""

import importlib
import logging
import os
import signal
import sys
from typing import TYPE_CHECKING

import click

from pyesdb.cli.options.settings import current, data_option, url_option
from pyesdb.cli.output.progress import progress

if TYPE_CHECKING:
    from pyesdb.worker import AsyncWorker, Worker


@click.command()
@click.argument("name", metavar="MODULE:NAME")
@click.option("--rebuild", metavar="PROJECTION", help="Rebuild it for all stores, then exit.")
@click.option("--store", "store_id", metavar="ID", help="With --rebuild: only this store.")
@data_option
@url_option
def work(name: str, rebuild: str | None, store_id: str | None) -> None:
    """Run consumers and projections for all stores.

    MODULE:NAME is a Worker or an AsyncWorker, such as booking.worker:worker. The module is looked
    up in the current directory first. --data or --url replaces the worker's own database. On
    SIGTERM or Ctrl-C, the worker finishes the events in flight and exits.
    """
    from pyesdb.engine.node.upkeep.resources import raise_descriptor_limit
    from pyesdb.worker.aio import run_in_loop
    from pyesdb.worker.running import stop_on_signal

    if store_id is not None and rebuild is None:
        raise click.UsageError("--store needs --rebuild. A running worker serves all its stores.")
    raise_descriptor_limit()  # first: the application may open a database when it is imported
    worker, settings = _import_worker(name), current()
    target = settings.url or settings.data
    # this has no effect if the application has configured logging
    logging.basicConfig(format="%(asctime)s %(levelname)s %(name)s: %(message)s")
    if rebuild is None:
        with stop_on_signal(signal.SIGINT, worker.stop):
            run_in_loop(worker.run(target))
        return
    with progress(f"rebuilding {rebuild}") as bar:
        gone = run_in_loop(worker.rebuild(rebuild, target, store_id=store_id, on_progress=bar.at))
    click.echo(f"rebuilt {rebuild}")
    if gone:
        click.echo(
            f"These stores are gone, but still have a checkpoint: {', '.join(gone)}. "
            "Projection.forget() deletes their rows.",
            err=True,
        )


def _import_worker(name: str) -> "Worker | AsyncWorker":
    from pyesdb.worker import AsyncWorker, Worker

    module, _, attribute = name.partition(":")
    if not all(part.isidentifier() for part in (*module.split("."), attribute)):
        raise click.UsageError(f"{name!r} is not MODULE:NAME, such as booking.worker:worker")
    sys.path.insert(0, os.getcwd())
    try:
        worker = getattr(importlib.import_module(module), attribute, None)
    except ModuleNotFoundError as error:
        if not f"{module}.".startswith(f"{error.name}."):
            raise  # the application's own import failed, and the traceback shows where
        raise click.UsageError(
            f"There is no module {module!r}: run the command in your application's directory."
        ) from None
    if not isinstance(worker, (Worker, AsyncWorker)):
        raise click.UsageError(
            f"Module {module!r} has no Worker or AsyncWorker named {attribute!r}."
        )
    return worker
