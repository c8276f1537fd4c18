"""`pyesdb sub ...`: persistent subscriptions and their parked events."""

import itertools
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from datetime import datetime
from typing import Any, Literal

import click
from msgspec import UNSET

import pyesdb
from pyesdb import select
from pyesdb.cli.commands.store.selection import StoreSelection
from pyesdb.cli.commands.sub_push import push
from pyesdb.cli.default_store import store_to_read
from pyesdb.cli.options.completion import complete_subscription_names, one_of
from pyesdb.cli.options.selection import build_selector, selection_options
from pyesdb.cli.options.settings import combine_options, common_options, current, database
from pyesdb.cli.options.values import DURATION, Start, split_object
from pyesdb.cli.output import show
from pyesdb.cli.output import text as formats
from pyesdb.cli.output.documents import Document, OptionalField, Subscription

_ORDERS, _POISON = ("stream", "none"), ("park_stream", "park_event")
_WATCH_S = 1.0

name_argument = click.argument("name", shell_complete=complete_subscription_names)
positions_argument = click.argument(
    "positions", nargs=-1, type=click.IntRange(min=1), metavar="[POSITION]..."
)
yes_option = click.option("--yes", is_flag=True, help="Do not ask for confirmation.")


def _subscription_options[F: Callable[..., object]](*, preset: bool) -> Callable[[F], F]:
    """Add an option for each setting of a subscription. Omitted options are not passed on.

    With `preset`, the help shows the defaults. A test compares them with a real subscription.
    """

    def help_text(text: str, default: str) -> str:
        return f"{text} [default: {default}]" if preset else text

    return combine_options(
        click.option(
            "--max-retries",
            type=int,
            metavar="N",
            help=help_text("How often a failed event is redelivered.", "10"),
        ),
        click.option(
            "--ack-timeout",
            type=DURATION,
            help=help_text("Redeliver an event that is not acknowledged within this time.", "30s"),
        ),
        click.option(
            "--window",
            type=int,
            metavar="N",
            help=help_text("Maximum number of events in flight.", "512"),
        ),
        click.option(
            "--order",
            metavar="|".join(_ORDERS),
            shell_complete=one_of(_ORDERS),
            help=help_text("Whether events of a stream wait for each other.", "stream"),
        ),
        click.option(
            "--on-poison",
            metavar="|".join(_POISON),
            shell_complete=one_of(_POISON),
            help=help_text(
                "What happens to an event after its last retry.",
                "park_stream; park_event with --order none",
            ),
        ),
        click.option("--custom", metavar="JSON|none", help="Your own metadata, a JSON object."),
    )


def _parse_given_settings(settings: dict[str, Any]) -> Any:
    changes = {name: value for name, value in settings.items() if value is not None}
    if (custom := changes.get("custom")) is not None:
        changes["custom"] = None if custom == "none" else split_object(custom, "--custom")
    return changes


@click.group()
def sub() -> None:
    """Create, watch and replay persistent subscriptions.

    The store records the position of each subscription.
    """


@sub.command(cls=show.JsonCommand, prints=Subscription)
@name_argument
@selection_options
@click.option(
    "--after",
    type=Start(),
    default=0,
    metavar="N|end|TIME",
    help="Only positions above N, new events, or events created after TIME.",
)
@click.option("--exist-ok", is_flag=True, help="No error if only its settings differ; they stay.")
@click.option(
    "--replaces", multiple=True, metavar="OLD", help="Continue this subscription, and remove it."
)
@_subscription_options(preset=True)
@common_options
def create(
    name: str,
    after: int | datetime | Literal["end"],
    exist_ok: bool,
    replaces: tuple[str, ...],
    **settings: Any,
) -> None:
    """Create the subscription NAME.

    It receives all events, or the events that the options select.
    """
    selector = build_selector()
    if selector is None:
        selector = select.everything
    with database() as db:
        info = db.store(current().store).save_subscription(
            name,
            selector,
            after=after,
            exist_ok=exist_ok,
            replaces=replaces,
            **_parse_given_settings(settings),
        )
    _print_summary(info)


@sub.command(cls=show.JsonCommand, prints=Subscription)
@name_argument
@_subscription_options(preset=False)
@common_options
def update(name: str, **settings: Any) -> None:
    """Change settings of a subscription, effective immediately."""
    changes = _parse_given_settings(settings)
    if not changes:
        raise click.UsageError("Specify at least one setting, like --window 100")
    with database() as db:
        _print_summary(db.store(current().store).update_subscription(name, **changes))


@sub.command("list", cls=show.JsonCommand, prints=Subscription)
@common_options
def list_subscriptions() -> None:
    """List the subscriptions of a store."""
    with database(read_only=True) as db:
        infos = store_to_read(db).subscriptions()
    show.print_documents(
        map(Subscription.of, infos),
        "subscription", "position", "lag", "in_flight", "parked", "consumers", "deferred",
        "retrying",
    )  # fmt: skip


@sub.command(cls=show.JsonCommand, prints=Subscription)
@name_argument
@common_options
def status(name: str) -> None:
    """Print a subscription's settings, position and current retries."""
    with database(read_only=True) as db:
        info = store_to_read(db).subscription_info(name)
    document = Subscription.of(info)
    rows = show.fields_of(document)
    settings, _ = rows.pop("settings"), rows.pop("retries")
    show.print_list([document], ("field", "value"), [*rows.items(), *settings.items()])
    if info.retries and not current().json:
        click.echo()
        show.print_table(
            ("position", "stream", "type", "attempt", "due", "last error"),
            [(r.position, r.stream, r.type, r.attempt, _due(r), r.reason) for r in info.retries],
        )


def _due(retry: pyesdb.Retry) -> str:
    return "running" if retry.in_flight else formats.when(retry.due) if retry.due else "now"


@sub.command(cls=show.JsonCommand, prints=Subscription)
@name_argument
@click.option("--every", type=DURATION, default=_WATCH_S, help="How often to poll. [default: 1s]")
@click.option("--limit", type=click.IntRange(min=1), metavar="N", help="Poll N times, then end.")
@common_options
def watch(name: str, every: float, limit: int | None) -> None:
    """Print a line whenever a subscription has changed, until Ctrl-C."""
    with database(read_only=True) as db:
        store, previous = store_to_read(db), None
        with suppress(KeyboardInterrupt):  # Ctrl-C is the normal way to stop
            for number in itertools.count() if limit is None else range(limit):
                if number:
                    time.sleep(every)
                info = store.subscription_info(name)
                if info != previous:
                    _print_progress(info, previous)
                previous = info


def _print_progress(info: pyesdb.SubscriptionInfo, last: pyesdb.SubscriptionInfo | None) -> None:
    if current().json:
        show.line(Subscription.of(info))
        return
    delta = "" if last is None else f" ({info.position - last.position:+,})"
    oldest = "" if info.oldest_unacked is None else f", oldest {formats.when(info.oldest_unacked)}"
    due = "" if info.next_deferred is None else f", next due {formats.when(info.next_deferred)}"
    retrying = f", retrying {info.retrying:,}" if info.retrying else ""
    for retry in info.retries[:1]:
        retrying += (
            f" (event {retry.position}, attempt {retry.attempt} {_due(retry)}: {retry.reason})"
        )
    show.say(
        f"position {info.position:,}{delta}, lag {info.lag:,}, in flight {info.in_flight:,} "
        f"with {info.consumers} consumers{oldest}, parked {info.parked:,}, "
        f"deferred {info.deferred:,}{due}{retrying}"
    )


@sub.command(cls=show.JsonCommand, prints=Subscription)
@name_argument
@click.option(
    "--after",
    type=Start(),
    required=True,
    metavar="N|end|TIME",
    help="Only positions above N, new events, or events created after TIME.",
)
@yes_option
@common_options
def reset(name: str, after: int | datetime | Literal["end"], yes: bool) -> None:
    """Deliver again, starting after a position or a time.

    Events in flight, parked events and deferred events are dropped.
    """
    show.confirm(
        f"Deliver {name} again, starting after {after}? Its parked and deferred events are "
        "dropped.",
        yes=yes,
    )
    with database() as db:
        _print_summary(db.store(current().store).reset_subscription(name, after=after))


class SubscriptionRemoved(Document):
    """A subscription that was removed."""

    subscription: str
    removed: Literal[True]


@sub.command(cls=show.JsonCommand, prints=SubscriptionRemoved)
@name_argument
@yes_option
@common_options
def remove(name: str, yes: bool) -> None:
    """Remove a subscription with its parked and deferred events.

    Its consumers end, and its events in flight are dropped.
    """
    show.confirm(f"Remove subscription {name}?", yes=yes)
    with database() as db:
        db.store(current().store).remove_subscription(name)
    show.print_result(f"{name} is removed", SubscriptionRemoved(subscription=name, removed=True))


class Parked(Document):
    """An event that a subscription has parked, and why."""

    position: int
    stream: str
    version: int
    type: str
    attempts: int
    reason: str
    parked: datetime


@sub.command(cls=show.JsonCommand, prints=Parked)
@name_argument
@click.option(
    "--after", type=click.IntRange(min=0), default=0, metavar="N", help="Only positions above N."
)
@click.option("--limit", type=click.IntRange(min=0), metavar="N", help="At most N events.")
@common_options
def parked(name: str, after: int, limit: int | None) -> None:
    """Print the parked events of a subscription, with reasons."""
    with database(read_only=True) as db:
        entries = store_to_read(db).parked(name, after=after, limit=limit)
        documents = (
            Parked.of(
                entry.event, attempts=entry.attempts, reason=entry.reason, parked=entry.parked
            )
            for entry in entries
        )
        rows = (
            (d.position, f"{d.stream}@{d.version}", d.type, d.attempts, d.parked, d.reason)
            for d in documents
        )
        headers = "position", "stream", "type", "attempts", "parked", "reason"
        show.print_list(documents, headers, rows)


class Unparked(Document):
    """How many parked events are delivered again, or discarded."""

    subscription: str
    events: int
    store: OptionalField[str] = UNSET


@sub.command(cls=show.JsonCommand, prints=Unparked)
@name_argument
@positions_argument
@click.option("--all", "everything", is_flag=True, help="All parked events.")
@click.option("--prefix", help="With --all: in every store whose id starts with this.")
@click.option(
    "--tag",
    "tags",
    multiple=True,
    help="With --all: in every store with this tag (repeatable: all).",
)
@common_options
def replay(
    name: str, positions: Sequence[int], everything: bool, prefix: str | None, tags: Sequence[str]
) -> None:
    """Deliver parked events again, in order, from attempt 1.

    With --prefix or --tag, it prints a line for each store that has the subscription.
    """
    if prefix is not None or tags:
        if positions or not everything or current().store is not None:
            raise click.UsageError("--prefix and --tag need --all, and no POSITION or --store.")
        click.get_current_context().exit(_replay_in_stores(name, StoreSelection((), prefix, tags)))
    selected_positions = _check_positions(positions, everything)
    with database() as db:
        count = db.store(current().store).replay_parked(name, selected_positions)
    show.print_result(
        f"Requeued {formats.plural(count, 'parked event')} of {name}.",
        Unparked(subscription=name, events=count),
    )


def _replay_in_stores(name: str, selection: StoreSelection) -> int:
    """Replay in each store that has the subscription. Return the exit code of the first failure."""
    is_found = False

    def replay_in(store_id: str) -> None:
        nonlocal is_found
        store = db.store(store_id)
        try:  # a store without parked events is not written to, so it may be frozen
            count = store.subscription_info(name).parked and store.replay_parked(name)
        except pyesdb.SubscriptionNotFound:
            return
        is_found = True
        show.print_result(
            f"Requeued {formats.plural(count, 'parked event')} of {name} in {store_id}.",
            Unparked(subscription=name, events=count, store=store_id),
        )

    with database() as db:
        code = selection.for_each(db, replay_in)
    if not (is_found or code):
        raise pyesdb.SubscriptionNotFound(
            f"No selected store has the subscription {name!r}, so nothing was replayed. Check the "
            "name and the filters."
        )
    return code


@sub.command(cls=show.JsonCommand, prints=Unparked)
@name_argument
@positions_argument
@click.option("--all", "everything", is_flag=True, help="All parked events.")
@yes_option
@common_options
def discard(name: str, positions: Sequence[int], everything: bool, yes: bool) -> None:
    """Never deliver parked events again. Events that wait for them are delivered.

    The events stay in the store.
    """
    selected_positions = _check_positions(positions, everything)
    show.confirm(f"Never deliver the parked events of {name}?", yes=yes)
    with database() as db:
        count = db.store(current().store).discard_parked(name, selected_positions)
    show.print_result(
        f"Discarded {formats.plural(count, 'parked event')} of {name}.",
        Unparked(subscription=name, events=count),
    )


def _check_positions(positions: Sequence[int], everything: bool) -> list[int] | None:
    if everything == bool(positions):
        raise click.UsageError("Specify each POSITION, or --all.")
    return None if everything else list(positions)


def _print_summary(info: pyesdb.SubscriptionInfo) -> None:
    text = f"{info.name} is at {info.position}, lag {info.lag}"
    show.print_result(text, Subscription.of(info))


sub.add_command(push)
