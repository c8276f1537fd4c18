"""A stream is deleted between the load and the append of `handle`."""

from pyesdb import Decider, NewEvent, Store

COUNT = Decider(initial=int, evolve=lambda count, _: count + 1)


def is_deletion_a_conflict(store: Store, stream: str) -> bool:
    """Return whether `handle` has decided again, on the initial state."""
    store.append(stream, NewEvent("Opened"))
    states: list[int] = []

    def decide(count: int) -> NewEvent:
        if not states:
            store.delete_stream(stream)
        states.append(count)
        return NewEvent("Decided")

    assert store.handle(COUNT, stream, decide).version == 1
    assert states in ([1], [1, 0])
    return states == [1, 0]
