"""The rules, without a store."""

from booking.events import (
    CourseScheduled,
    PaymentRejected,
    PlacePaid,
    PlaceReleased,
    PlaceReserved,
    WaitingListJoined,
)
from booking.rules import Refused, book, courses, pay, release, schedule
from pyesdb.testing import given

SCHEDULED = CourseScheduled("lead", places=1, waiting_places=2)
ADA_RESERVED = PlaceReserved("lead", "ada")
ADA_PAID = PlacePaid("lead", "ada", "payment-1")
ADA_RELEASED = PlaceReleased("lead", "ada")
BOB_WAITS = WaitingListJoined("lead", "bob")
EVE_WAITS = WaitingListJoined("lead", "eve")


def test_a_course_is_scheduled_once() -> None:
    given(courses).when(schedule(SCHEDULED)).then(SCHEDULED)
    given(courses, SCHEDULED).when(schedule(SCHEDULED)).raises(Refused, match="already")


def test_a_course_must_be_scheduled_first() -> None:
    given(courses).when(book("ada")).raises(Refused, match="not scheduled")
    given(courses).when(pay("ada", "payment-1")).raises(Refused, match="not scheduled")


def test_bookings_fill_the_places_first_and_then_the_waiting_list() -> None:
    given(courses, SCHEDULED).when(book("ada")).then(ADA_RESERVED)
    given(courses, SCHEDULED, ADA_RESERVED, ADA_PAID).when(book("bob")).then(BOB_WAITS)
    full = given(courses, SCHEDULED, ADA_RESERVED, BOB_WAITS, EVE_WAITS)
    full.when(book("joe")).raises(Refused, match="full")


def test_booking_twice_takes_one_place() -> None:
    given(courses, SCHEDULED, ADA_RESERVED).when(book("ada")).then_nothing()


def test_a_payment_that_is_reported_twice_counts_once() -> None:
    given(courses, SCHEDULED, ADA_RESERVED).when(pay("ada", "payment-1")).then(ADA_PAID)
    given(courses, SCHEDULED, ADA_RESERVED, ADA_PAID).when(pay("ada", "payment-1")).then_nothing()


def test_a_late_payment_is_rejected_once() -> None:
    late = SCHEDULED, ADA_RESERVED, ADA_RELEASED
    rejected = PaymentRejected("lead", "ada", "payment-1")
    given(courses, *late).when(pay("ada", "payment-1")).then(rejected)
    given(courses, *late, rejected).when(pay("ada", "payment-1")).then_nothing()


def test_an_unpaid_place_goes_to_the_first_on_the_waiting_list() -> None:
    full = given(courses, SCHEDULED, ADA_RESERVED, BOB_WAITS, EVE_WAITS)
    full.when(release("ada")).then(ADA_RELEASED, PlaceReserved("lead", "bob"))


def test_releasing_a_paid_place_does_nothing() -> None:
    given(courses, SCHEDULED, ADA_RESERVED, ADA_PAID).when(release("ada")).then_nothing()


def test_a_released_place_cannot_be_booked_or_released_again() -> None:
    released = SCHEDULED, ADA_RESERVED, ADA_RELEASED
    given(courses, *released).when(release("ada")).then_nothing()
    given(courses, *released).when(book("ada")).raises(Refused, match="run out")
