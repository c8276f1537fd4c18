"""Everything that can happen in a hall."""

from dataclasses import dataclass

from pyesdb import EventTypes


@dataclass(frozen=True)
class CustomerRegistered:
    """A customer's personal data. Other events have only the id, and a payment its payer's name."""

    name: str
    email: str


@dataclass(frozen=True)
class CourseScheduled:
    """A course is open for booking. `waiting_places` limits its waiting list."""

    course: str
    places: int
    waiting_places: int


@dataclass(frozen=True)
class BookingEvent:
    """Something happened to a customer's booking for a course."""

    course: str
    customer: str


class PlaceReserved(BookingEvent):
    """The customer has a place, and must pay for it in time."""


class WaitingListJoined(BookingEvent):
    """The customer waits for a place."""


class PlaceReleased(BookingEvent):
    """The customer did not pay in time, and has lost the place."""


@dataclass(frozen=True)
class PlacePaid(BookingEvent):
    """The place is the customer's to keep."""

    payment: str
    payer: str = ""


@dataclass(frozen=True)
class PaymentRejected(BookingEvent):
    """A payment arrived when there was no place to pay for. It must be refunded."""

    payment: str
    payer: str = ""


CourseEvent = (
    CourseScheduled
    | PlaceReserved
    | WaitingListJoined
    | PlaceReleased
    | PlacePaid
    | PaymentRejected
)


def tag_course(event: CourseEvent) -> list[str]:
    """Return the tags of a course's event."""
    return [f"course:{event.course}"]


types = EventTypes()
types.add(CustomerRegistered)
types.add(CourseScheduled, tags=tag_course)
types.add(PlaceReserved, tags=tag_course)
types.add(WaitingListJoined, tags=tag_course)
types.add(PlaceReleased, tags=tag_course)
types.add(PlacePaid, tags=tag_course, person="customer", personal={"payer": ""})
types.add(PaymentRejected, tags=tag_course, person="customer", personal={"payer": ""})
