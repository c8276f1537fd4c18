"""`pyesdb top`: shows the live activity of all stores."""

import io
import shutil
import sys
import time
from collections.abc import Callable, Generator
from contextlib import contextmanager, redirect_stdout
from typing import TYPE_CHECKING, Any

import click

from pyesdb.cli.options.settings import current, database, database_options
from pyesdb.cli.options.values import DURATION
from pyesdb.cli.output import show, text
from pyesdb.cli.output.documents import Activity, ClientActivity, StoreActivity, Subscriber

if TYPE_CHECKING:
    from pyesdb.operations.activity import Sample

_EVERY_S = 2.0
_ORDERS: dict[str, Callable[[StoreActivity], Any]] = {
    "rate": lambda store: (-(store.events_per_second or 0), -_max_lag(store), store.store),
    "lag": lambda store: (-_max_lag(store), store.store),
    "events": lambda store: (-store.events, store.store),
    "size": lambda store: (-store.file_bytes, store.store),
    "store": lambda store: store.store,
}


@click.command(cls=show.JsonCommand, prints=Activity)
@click.option("--every", type=DURATION, default=_EVERY_S, help="The interval. [default: 2s]")
@click.option("--once", is_flag=True, help="Print once, after one interval, and end.")
@click.option(
    "--sort",
    type=click.Choice(list(_ORDERS)),
    default="rate",
    show_default=True,
    help="The column to sort by.",
)
@database_options
def top(every: float, once: bool, sort: str) -> None:
    """Show what all stores are doing, until Ctrl-C.

    It shows events, events per second, size, and the lag of persistent subscriptions. With --url,
    it also shows the clients of the server. With --json, each interval is one document.
    """
    from pyesdb.operations.activity import sample

    live = sys.stdout.isatty() and not (once or current().json)
    with database(read_only=True) as db, _open_screen(live) as draw:
        # warm up: the first sample reads every store, so it is too slow to start an interval
        sample(db)
        previous = sample(db)
        if live:
            draw(_to_document(previous, None, sort))
        try:
            while True:
                time.sleep(every)
                latest = sample(db)
                draw(_to_document(latest, previous, sort))
                if once:
                    return
                previous = latest
        except KeyboardInterrupt:
            return  # Ctrl-C is the normal way to stop


def _max_lag(store: StoreActivity) -> int:
    return max((subscription.lag for subscription in store.subscriptions), default=0)


def _to_document(latest: "Sample", previous: "Sample | None", sort: str) -> Activity:
    rates, calls = latest.rates(previous), latest.calls(previous)
    stores = [
        StoreActivity.of(
            store,
            store=store.store_id,
            events_per_second=rates.get(store.store_id),
            subscriptions=[Subscriber.of(s, subscription=s.name) for s in store.subscriptions],
        )
        for store in latest.stores
    ]
    clients = [
        ClientActivity.of(
            client,
            client=client.name,
            calls_per_second=calls.get((client.address, client.connected)),
        )
        for client in latest.clients
    ]
    return Activity(time=latest.time, stores=sorted(stores, key=_ORDERS[sort]), clients=clients)


@contextmanager
def _open_screen(live: bool) -> Generator[Callable[[Activity], None]]:
    """Yield a function that prints a document. With `live`, it redraws the alternate screen."""
    if not live:
        yield _print_activity
        return
    click.echo("\x1b[?1049h\x1b[?25l", nl=False)  # switch to the alternate screen, hide the cursor
    try:
        yield _redraw
    finally:
        click.echo("\x1b[?25h\x1b[?1049l", nl=False)


def _print_activity(activity: Activity) -> None:
    if current().json:
        show.line(activity)
        return
    clients = f", {text.plural(len(activity.clients), 'client')}" if activity.clients else ""
    rate = sum(store.events_per_second or 0 for store in activity.stores)
    events = sum(store.events for store in activity.stores)
    click.echo(
        f"{text.when(activity.time)}  {text.plural(len(activity.stores), 'store')}, "
        f"{text.plural(events, 'event')}, {rate:,.0f} per second{clients}\n"
    )
    if activity.clients:
        show.print_table(
            ("client", "address", "version", "connected", "calls", "per second"),
            (
                (
                    c.client,
                    c.address,
                    c.version,
                    c.connected,
                    c.calls,
                    _round_rate(c.calls_per_second),
                )
                for c in activity.clients
            ),
        )
        click.echo()
    show.print_table(
        ("store", "status", "events", "per second", "KiB", "lag", "in flight", "parked"),
        (
            (
                store.store,
                store.status,
                store.events,
                _round_rate(store.events_per_second),
                store.file_bytes >> 10,
                _max_lag(store),
                sum(subscription.in_flight for subscription in store.subscriptions),
                sum(subscription.parked for subscription in store.subscriptions),
            )
            for store in activity.stores
        ),
    )


def _round_rate(rate: float | None) -> int | None:
    return None if rate is None else round(rate)


def _redraw(activity: Activity) -> None:
    """Redraw the screen, truncating the text that does not fit."""
    width, height = shutil.get_terminal_size()
    with redirect_stdout(io.StringIO()) as output:
        _print_activity(activity)
    lines = [line[:width] for line in output.getvalue().splitlines()[: height - 1]]
    click.echo("\x1b[H" + "".join(f"{line}\x1b[K\n" for line in lines) + "\x1b[J", nl=False)
