"""How a hall's store is organised: a stream for each course, booking and customer."""

from uuid import UUID

from booking.events import CourseEvent, CourseScheduled, CustomerRegistered
from booking.rules import Course, Decision, courses
from pyesdb import Append, Decider, Handled, Store, select

customers = Decider[CustomerRegistered | None](initial=lambda: None, evolve=lambda _, event: event)


def change_course(
    hall: Store, course: str, decide: Decision, command_id: UUID | None = None
) -> Handled[Course]:
    """Store a decision, on the condition that the course has no new event in any stream."""

    def appends(state: Course) -> list[Append]:
        return [Append(stream_of(event), event) for event in decide(state)]

    return hall.handle(courses, select.tags(f"course:{course}"), appends, command_id=command_id)


def stream_of(event: CourseEvent) -> str:
    """Name an event's stream. Consumers handle the events of one stream in order."""
    if isinstance(event, CourseScheduled):
        return f"course-{event.course}"
    return f"booking-{event.course}-{event.customer}"


def find_customer(hall: Store, customer: str) -> CustomerRegistered | None:
    """Return a customer's name and address, or None if the customer is unknown or erased."""
    return hall.state(customers, f"customer-{customer}").state
