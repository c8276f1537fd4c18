"""`pyesdb audit`: the history of changes to the stores of a database."""

import json
import sys
from itertools import islice

import click

from pyesdb.cli.options.settings import common_options, current, database
from pyesdb.cli.output import show
from pyesdb.cli.output.documents import Event
from pyesdb.model.members import parse_member_list


@click.command(cls=show.JsonCommand, prints=Event)
@click.option(
    "--after", type=click.IntRange(min=0), default=0, metavar="N", help="Only positions above N."
)
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="At most N entries.")
@common_options
def audit(after: int, limit: int | None) -> None:
    """Print who changed stores, when, and from where.

    It lists when stores were created, changed, frozen, removed and recovered. With --store, it
    lists the changes of that store only.
    """
    settings = current()
    rows: list[tuple[object, ...]] = []
    with database(read_only=True) as db:
        events = db.audit(after=after, store_id=settings.store)
        for event in islice(events, None if limit is None else min(limit, sys.maxsize)):
            if settings.json:
                show.print_event(event)
            else:
                actor = event.metadata.get("actor", {})
                author = f"{actor.get('user', '?')}@{actor.get('host', '?')}"
                subject = event.stream.partition("-")[2] or " ".join(event.tags)
                details = json.dumps(event.json(), ensure_ascii=False)
                if members := parse_member_list(event):
                    subject, details = members.cluster, members.summary()
                details = event.metadata.get("reason") or details
                rows.append((event.position, event.time, author, event.type, subject, details))
    if not settings.json:
        show.print_table(("position", "when", "who", "what", "of", "with"), rows)
