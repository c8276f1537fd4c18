"""Prints the errors of the tasks of `pyesdb work`, which visit one store after another."""

import sys
from collections.abc import Generator
from contextlib import contextmanager

import click

import pyesdb
from pyesdb.cli import exits, failures
from pyesdb.cli.output import text
from pyesdb.model.access import mask_secrets


@contextmanager
def report_failed_stores(advice: str) -> Generator[None]:
    """Print each failed store's error, and exit with the code of the first."""
    from pyesdb.worker import SomeStoresFailed

    try:
        yield
    except SomeStoresFailed as summary:
        codes: list[int] = []
        for store_id, error in summary.errors.items():
            if isinstance(error, pyesdb.PyesdbError):
                codes.append(failures.report(error, as_json=False, store_id=store_id))
            else:
                line = f"{type(error).__name__}: {store_id}: {error}"
                click.echo(text.printable(mask_secrets(line)), err=True)
                codes.append(exits.FAILED)
        click.echo(
            f"Failed for {text.plural(len(codes), 'store')}: {', '.join(summary.errors)}. The "
            f"other stores are done. {advice}",
            err=True,
        )
        click.get_current_context().exit(codes[0])


@contextmanager
def report_outages() -> Generator[None]:
    """Report an unavailable PostgreSQL in one line, because a traceback suggests a bug."""
    try:
        yield
    except Exception as error:
        from pyesdb.projections.read_models.interface import unwrap_error

        cause = unwrap_error(error)
        psycopg = sys.modules.get("psycopg")
        if psycopg is None or not isinstance(cause, psycopg.OperationalError):
            raise
        reason = str(cause).partition("\n")[0]
        sentences = f"The read model failed: {reason}", *getattr(error, "__notes__", ())
        message = " ".join(sentence.rstrip(".") + "." for sentence in sentences)
        raise click.ClickException(f"{message} Check PostgreSQL, then try again.") from error
