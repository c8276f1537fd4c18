"""The settings and statistics of persistent subscriptions."""

from collections.abc import Iterator, Sequence
from contextlib import suppress

from pyesdb.engine.machine.indexes import FEW
from pyesdb.engine.machine.subscriptions import IN_FLIGHT, RETIRED, decode_clauses, decode_rules
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.reading.progress import head
from pyesdb.model.access import mask_secrets
from pyesdb.model.calls import queries as q
from pyesdb.model.durations import to_datetime
from pyesdb.model.error_text import advice
from pyesdb.model.errors import SubscriptionNotFound
from pyesdb.model.formats.encoding import decode_json
from pyesdb.model.refusals import REMOVED
from pyesdb.model.selectors import Selector
from pyesdb.model.subscriptions import (
    RETRIES_COUNTED,
    RETRIES_LISTED,
    Retry,
    SubscriptionInfo,
    settings_of,
)


def subscription_row(reader: Reader, name: str) -> q.SubscriptionRow:
    """A subscription's row; raises SubscriptionNotFound."""
    rows = reader.all("subscription", name)
    if not rows:
        error = SubscriptionNotFound(
            f"There is no subscription {name!r:.300}"
            + advice(": check the name or create it with save_subscription().", "save_subscription")
        )
        if (number := dict(reader.all("meta")).get(RETIRED + name)) is not None:
            rows = reader.all("subscription_name", number)
            error.replaced_by = rows[0][0] if rows else REMOVED
        raise error
    number, clauses, settings, cursor = rows[0]
    select = Selector(decode_clauses(clauses))
    return q.SubscriptionRow(number, select, decode_rules(settings), cursor)


def to_consume(reader: Reader, name: str) -> q.SubscriptionRow:
    """Return a subscription's row in the form for consumers. Raises SubscriptionNotFound."""
    row = subscription_row(reader, name)
    return row._replace(number=row.kept.number(row.number), kept=row.kept.to_consumer_settings())


def creation_time(reader: Reader, name: str) -> int:
    """Return when a subscription was created (microseconds). Raises SubscriptionNotFound."""
    with reader.transaction():
        return reader.all("subscription_created", subscription_row(reader, name).number)[0][0]


def describe(reader: Reader, name: str, row: q.SubscriptionRow) -> SubscriptionInfo:
    """Return a subscription's settings and statistics, in the transaction that read `row`."""
    number, select, rules, cursor = row
    in_flight, consumers, due, parked = reader.all("in_flight_and_parked", number)[0]
    deferred = reader.all("subscription_deferred", number)[0][0]
    rows = reader.all("queued_beside_deferred", number) if deferred > FEW else []
    queued = (rows or reader.all("subscription_queued", number))[0][0]
    if parked and rules.parks_streams:  # later events of the stream wait for the parked event
        queued -= reader.all("subscription_barred", number)[0][0]
    until = reader.all("next_deferred", number)[0][0] if deferred else None
    rows = reader.all("retried_positions", number, RETRIES_COUNTED) if in_flight or queued else []
    positions = sorted(position for (position,) in rows)
    return SubscriptionInfo(
        name=name,
        select=select,
        settings=settings_of(rules),
        position=cursor,
        lag=max(0, head(reader) - cursor) + queued,
        in_flight=in_flight,
        parked=parked,
        consumers=consumers,
        oldest_unacked=None if due is None else to_datetime(due - rules.ack_timeout),
        deferred=deferred,
        next_deferred=None if until is None else to_datetime(until),
        custom=decode_json(rules.custom, "custom") if rules.custom else {},
        retrying=min(len(positions), RETRIES_COUNTED),
        retries=tuple(_iter_retries(reader, number, positions[:RETRIES_LISTED])),
    )


def _iter_retries(reader: Reader, number: int, positions: Sequence[int]) -> Iterator[Retry]:
    """Describe retried events. A stored reason may be unmasked, as after a call of `nack`."""
    for position in positions:
        for row in reader.all("retried_event", number, position):
            stream, type_, state, attempt, reason, due = row
            in_flight = state == IN_FLIGHT
            yield Retry(
                position=position,
                stream=stream,
                type=type_,
                attempt=attempt if in_flight else attempt + 1,
                reason=mask_secrets(reason),
                in_flight=in_flight,
                due=None if in_flight or not due else to_datetime(due),
            )


def subscription(reader: Reader, name: str) -> SubscriptionInfo:
    """The settings and statistics of a subscription; raises SubscriptionNotFound."""
    with reader.transaction():
        return describe(reader, name, subscription_row(reader, name))


def list_subscriptions(reader: Reader) -> list[SubscriptionInfo]:
    """List the subscriptions by name, skipping any that are deleted concurrently."""
    infos: list[SubscriptionInfo] = []
    for (name,) in reader.all("subscription_names"):
        with suppress(SubscriptionNotFound):
            infos.append(subscription(reader, name))
    return infos
