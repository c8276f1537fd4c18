"""`pyesdb work`: runs an application's worker, or rebuilds one of its projections."""

import importlib
import logging
import os
import re
import signal
import sys
from collections.abc import Generator
from contextlib import contextmanager, nullcontext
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
@click.option(
    "--listen",
    metavar="[HOST:]PORT",
    help="Serve /health/live, /health/ready and /metrics. The default host is 127.0.0.1.",
)
@data_option
@url_option
def work(name: str, rebuild: str | None, store_id: str | None, listen: str | None) -> None:
    """Run consumers and projections for all stores.

    MODULE:NAME is a Worker or an AsyncWorker, such as booking.worker:worker. The module is looked
    up in the current directory first. --data or --url replaces the worker's own database. On
    SIGTERM or Ctrl-C, the worker finishes the events in flight and exits.
    """
    from pyesdb.platform.resources import raise_descriptor_limit
    from pyesdb.worker.aio import run_in_loop
    from pyesdb.worker.running import stop_on_signal

    if store_id is not None and rebuild is None:
        raise click.UsageError("--store needs --rebuild. A running worker serves all its stores.")
    if listen is not None and rebuild is not None:
        raise click.UsageError("--listen cannot be combined with --rebuild.")
    raise_descriptor_limit()  # before importing the application, which may open a database
    worker, settings = _import_worker(name), current()
    target = settings.url or settings.data
    # basicConfig has no effect if the application has configured logging
    logging.basicConfig(
        format="%(asctime)s %(levelname)s %(name)s: %(message)s", datefmt="%Y-%m-%d %H:%M:%S%z"
    )
    if rebuild is None:
        probes = nullcontext() if listen is None else _serving_probes(worker, listen)
        with probes, stop_on_signal(signal.SIGINT, worker.stop):
            run_in_loop(worker.run(target))
        return
    with _reporting_outages(), progress(f"rebuilding {rebuild}") as bar:
        gone = run_in_loop(worker.rebuild(rebuild, target, store_id=store_id, on_progress=bar.at))
    click.echo(f"rebuilt {rebuild}")
    if gone:
        click.echo(
            f"These stores are gone, but still have a checkpoint: {', '.join(gone)}. "
            "Projection.forget() deletes their rows.",
            err=True,
        )


@contextmanager
def _reporting_outages() -> Generator[None]:
    """Report an unavailable PostgreSQL in one line, because a traceback suggests a bug."""
    try:
        yield
    except Exception as error:
        cause = getattr(error, "orig", error)  # SQLAlchemy wraps the driver's error
        psycopg = sys.modules.get("psycopg")
        if psycopg is None or not isinstance(cause, psycopg.OperationalError):
            raise
        reason = str(cause).partition("\n")[0]
        sentences = f"The read model failed: {reason}", *getattr(error, "__notes__", ())
        message = " ".join(sentence.rstrip(".") + "." for sentence in sentences)
        raise click.ClickException(f"{message} Check PostgreSQL, then rebuild again.") from error


@contextmanager
def _serving_probes(worker: "Worker | AsyncWorker", address: str) -> Generator[None]:
    from pyesdb.worker.probes import serving

    parts = re.fullmatch(r"(?:([\w.-]+|\[[\w:.%]+\]):)?(\d{1,5})", address, re.ASCII)
    if parts is None or int(parts[2]) > 65535:
        raise click.UsageError(f"--listen needs [HOST:]PORT, such as 9100, not {address!r}.")
    host = parts[1] or "127.0.0.1"
    with serving(worker, host.strip("[]"), int(parts[2])) as port:
        click.echo(f"Serving health checks and metrics at http://{host}:{port}", err=True)
        yield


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
