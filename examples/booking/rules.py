"""The rules of a course, as pure functions: a state from events, and new events from a state."""

from collections.abc import Callable
from dataclasses import dataclass, field

from booking.events import (
    CourseEvent,
    CourseScheduled,
    PaymentRejected,
    PlacePaid,
    PlaceReleased,
    PlaceReserved,
    WaitingListJoined,
)
from pyesdb import Decider


class Refused(Exception):
    """A rule forbids the request. The message gives the reason."""


@dataclass
class Course:
    """What the rules must know about a course. `bookings` has a status for each customer."""

    id: str = ""
    places: int = 0
    waiting_places: int = 0
    bookings: dict[str, str] = field(default_factory=dict[str, str])
    payments: set[str] = field(default_factory=set[str])

    def customers(self, *statuses: str) -> list[str]:
        """Return the customers with one of these statuses, in the order of their bookings."""
        return [customer for customer, status in self.bookings.items() if status in statuses]


def evolve(course: Course, event: CourseEvent) -> Course:
    """Apply one event to the state."""
    match event:
        case CourseScheduled():
            return Course(event.course, event.places, event.waiting_places)
        case WaitingListJoined():
            course.bookings[event.customer] = "waiting"
        case PlaceReserved():
            course.bookings[event.customer] = "reserved"
        case PlaceReleased():
            course.bookings[event.customer] = "released"
        case PlacePaid():
            course.bookings[event.customer] = "paid"
            course.payments.add(event.payment)
        case PaymentRejected():
            course.payments.add(event.payment)
    return course


courses = Decider(initial=Course, evolve=evolve)
Decision = Callable[[Course], list[CourseEvent]]


def schedule(scheduled: CourseScheduled) -> Decision:
    """Open a course for booking."""

    def decide(course: Course) -> list[CourseEvent]:
        if course.id:
            raise Refused("The course is already scheduled.")
        return [scheduled]

    return decide


def book(customer: str) -> Decision:
    """Give the customer a place, or else a place on the waiting list."""

    def decide(course: Course) -> list[CourseEvent]:
        if not course.id:
            raise Refused("The course is not scheduled.")
        if course.bookings.get(customer) == "released":
            raise Refused("The time to pay for this course has run out.")
        if customer in course.bookings:
            return []
        if len(course.customers("reserved", "paid")) < course.places:
            return [PlaceReserved(course.id, customer)]
        if len(course.customers("waiting")) < course.waiting_places:
            return [WaitingListJoined(course.id, customer)]
        raise Refused("The course and its waiting list are full.")

    return decide


def pay(customer: str, payment: str, payer: str = "") -> Decision:
    """Record a payment once, however often and however late it is reported."""

    def decide(course: Course) -> list[CourseEvent]:
        if not course.id:
            raise Refused("The course is not scheduled.")
        if payment in course.payments:
            return []
        if course.bookings.get(customer) == "reserved":
            return [PlacePaid(course.id, customer, payment, payer)]
        return [PaymentRejected(course.id, customer, payment, payer)]

    return decide


def release(customer: str) -> Decision:
    """Pass an unpaid place on to the first customer on the waiting list."""

    def decide(course: Course) -> list[CourseEvent]:
        if course.bookings.get(customer) != "reserved":
            return []
        successors = [PlaceReserved(course.id, each) for each in course.customers("waiting")[:1]]
        return [PlaceReleased(course.id, customer), *successors]

    return decide
