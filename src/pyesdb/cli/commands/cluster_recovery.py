"""`pyesdb cluster recover`: makes new logs for the stores of a cluster whose logs are lost."""

import sys
from typing import TYPE_CHECKING

import click

from pyesdb.cli import exits
from pyesdb.cli.options.settings import current, database, database_options
from pyesdb.cli.output import show, text
from pyesdb.cli.output.documents import LostLog

if TYPE_CHECKING:
    from pyesdb.model.results import LogRecovery, NewLog


@click.command(cls=show.JsonCommand, prints=LostLog)
@click.option("--yes", is_flag=True, help="Do not ask.")
@database_options
def recover(yes: bool) -> int:
    """Make new logs after a majority of the nodes has lost them.

    A cluster never does this by itself. All nodes must run; one whose machine is lost is started
    with an empty directory. Each store resumes at its newest copy, and the other nodes copy what
    they lack. Without --yes, a script only sees what would be done, and the exit code is 1 if that
    is anything.
    """
    from pyesdb.operations.cluster import plan_recovery, recover_logs

    with database() as db:
        found = recover_logs(db) if yes else plan_recovery(db)
        if (
            found.logs
            and not yes
            and not current().json
            and sys.stdin.isatty()
            and sys.stdout.isatty()
        ):
            _explain(found)
            show.confirm("Make these logs?", yes=False)
            found, yes = recover_logs(db), True
    if current().json:
        for log in found.logs:
            show.line(_document(log, made=yes))
    elif yes or not found.logs:
        _report(found)
    else:
        _explain(found)
        click.echo("nothing was changed: give --yes to make these logs")
    unreadable = [log for log in found.logs if not log.node]
    return exits.FAILED if unreadable or (found.logs and not yes) else exits.OK


def _document(log: "NewLog", *, made: bool) -> LostLog:
    return LostLog.of(
        log, store=log.store_id, late=dict(log.late), differing=list(log.differing),
        made=made and bool(log.node),
    )  # fmt: skip


def _explain(found: "LogRecovery") -> None:
    """Say what can be done, and what is lost then."""
    click.echo(f"{text.counted(len(found.logs), 'store')} without a log:\n")
    show.table(
        ("store", "newest copy", "entries", "differences"),
        [(log.store_id, log.node or "none", log.entry, _others(log)) for log in found.logs],
    )
    click.echo()
    _name_losses(found)
    if found.all_anew:
        click.echo("The log servers have no majority, so all of them restart empty.")
    if found.empty_nodes:
        click.echo(
            f"These nodes have no stores and will copy all of them: {', '.join(found.empty_nodes)}."
        )
    click.echo(
        "New logs begin after the newest copies. Events that none of these copies has are lost."
    )


def _name_losses(recovery: "LogRecovery") -> None:
    """Name the stores that are known to have had more entries than their newest copies."""
    for log in recovery.logs:
        if log.lost and log.node:
            click.echo(
                f"store {log.store_id} is set back to entry {log.entry:,} of at least "
                f"{log.entry + log.lost:,}. A backup may have the lost events. Restore it beside "
                "the store before newer backups replace it: `pyesdb store restore FILE --as NEW_ID`"
            )


def _others(log: "NewLog") -> str:
    """What the other nodes have."""
    words = [f"{node} lacks {count:,}" for node, count in log.late.items()]
    words += [f"{node} has another history, and keeps it in its trash" for node in log.differing]
    return "; ".join(words)


def _report(found: "LogRecovery") -> None:
    if not found.logs:
        click.echo("no log is lost")
        return
    for log in found.logs:
        if not log.node:
            click.echo(
                f"store {log.store_id} has no log, because no copy of it can be read: remove it, "
                "then restore a backup"
            )
        elif log.differing:
            click.echo(f"store {log.store_id} follows the copy of {log.node}: {_others(log)}")
    _name_losses(found)
    made = sum(1 for log in found.logs if log.node)
    click.echo(
        f"{text.counted(made, 'store')} with a new log. `pyesdb cluster status` says when all "
        "nodes have them"
    )
