"""The background work of all halls. Run it with `pyesdb work booking.worker:worker`."""

import atexit
import os
from datetime import timedelta

from booking import rules, services
from booking.events import PaymentRejected, PlaceReserved, types
from booking.halls import change_course, find_customer
from booking.places import free_places, read_model
from booking.sales import SALES_URL, sales
from pyesdb import DeliveredEvent, Store, TypedEvent, select
from pyesdb.worker import Tick, Worker

TIME_TO_PAY = timedelta(seconds=float(os.environ.get("BOOKING_SECONDS_TO_PAY", "900")))
MAILS = {
    "WaitingListJoined": "You are on the waiting list for {course}.",
    "PlaceReserved": "A place in {course} is reserved for you. Please pay now.",
    "PlacePaid": "Thank you for your payment. See you at {course}!",
    "PlaceReleased": "Your reservation for {course} has expired.",
}

worker = Worker(prefix="hall-", types=types)
worker.projection(free_places, into=read_model)
if SALES_URL:
    from psycopg_pool import ConnectionPool

    pool = ConnectionPool(SALES_URL, open=True)
    atexit.register(pool.close)
    worker.projection(sales, into=pool)


@worker.consumer("deadlines", PlaceReserved, delay=TIME_TO_PAY)
def release_unless_paid(hall: Store, event: TypedEvent[PlaceReserved]) -> None:
    """When the time to pay is over, pass the place on if it is still unpaid."""
    release = rules.release(event.body.customer)
    change_course(hall, event.body.course, release, event.effect_id("release"))


@worker.consumer("refunds", PaymentRejected, timeout=20)
def refund(hall: Store, event: TypedEvent[PaymentRejected]) -> None:
    """Return a payment that came too late."""
    services.refund(event.body.payment, idempotency_key=event.effect_id("refund"))


@worker.consumer("mails-2", select.event_type(*MAILS), replaces="mails", timeout=20)
def send_mail(hall: Store, event: DeliveredEvent) -> None:
    """Inform the customer, unless the customer has been erased."""
    if customer := find_customer(hall, event.body.customer):
        services.send_mail(customer.email, MAILS[event.type].format(course=event.body.course))


@worker.schedule("fees", "0 3 1 * *", tz="Europe/Zurich", timeout=20)
def collect_fee(hall: Store, tick: Tick) -> None:
    """Charge each hall on the first of the month."""
    services.charge(hall.id, f"{tick.due:%Y-%m}", idempotency_key=tick.effect_id("fee"))
