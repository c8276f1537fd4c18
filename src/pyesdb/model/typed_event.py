"""`TypedEvent`: tells a type checker the class of an event's `body`."""

from typing import Generic, TypeVar

from pyesdb.model.subscriptions import DeliveredEvent

B_co = TypeVar("B_co", covariant=True)


class TypedEvent(DeliveredEvent, Generic[B_co], frozen=True, gc=False, eq=False):
    """For annotations only: the event of a handler that is registered for classes.

    `body` has the given class. Only the event of a consumer has `attempt` and `last_reason`.
    """

    @property
    def body(self) -> B_co:
        """The data as an object of the given class; see `RecordedEvent.body`."""
        return super().body
