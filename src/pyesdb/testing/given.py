"""`given(decider, *events).when(decide).then(*events)`: tests a decision without a store.

Invariant: no test passes without a comparison. `then` raises the error of `decide` again, and
events are compared by all fields that the user has specified.
"""

import asyncio
import re
from collections.abc import Awaitable, Callable, Coroutine, Iterable
from concurrent.futures import ThreadPoolExecutor
from copy import deepcopy
from difflib import ndiff
from functools import reduce
from inspect import isasyncgen, isawaitable
from itertools import count
from pprint import pformat
from types import AsyncGeneratorType
from typing import Any, Never

from pyesdb import Append, Decider, EventTypes, NewEvent, RecordedEvent, StreamState
from pyesdb.model.durations import to_us
from pyesdb.model.event_classes import to_events
from pyesdb.model.events import Origin, bind_types, to_body_or_event, to_recorded
from pyesdb.model.formats.encoding import is_json
from pyesdb.model.initial_states import isolate
from pyesdb.model.state_images import describe_change, take_image
from pyesdb.testing.clock import START
from pyesdb.types.carried import resolve


def given[S](decider: Decider[S], *events: object, types: EventTypes | None = None) -> Given[S]:
    """Fold events into a decider's state.

    Args:
        decider: Computes the state from the events.
        *events: `evolve` receives an object unchanged, a NewEvent as if it was recorded, and a
            RecordedEvent as in its store's `Store.handle`.
        types: Treat all events as in a store that was opened with these types, so that events of
            old versions go through the upcasters.
    """
    resolved = None if types is None else resolve(types)
    origin, numbers = Origin("test", 1, resolved), count()

    def evolve(state: S, event: object) -> S:
        number = next(numbers)
        if resolved is not None and not isinstance(event, RecordedEvent):
            event = resolved.new_events([event], "test", None)[0]
        if isinstance(event, NewEvent):
            event = to_recorded(event, origin, "test", number, number + 1, to_us(START))
        elif isinstance(event, RecordedEvent) and resolved is not None:
            event = bind_types(event, resolved)
        return decider.evolve(
            state, to_body_or_event(event) if isinstance(event, RecordedEvent) else event
        )

    return Given(reduce(evolve, events, isolate(decider.initial)()), evolve)


class Given[S]:
    """The state built by `given`. Call `when` to run a decision on it."""

    def __init__(self, state: S, evolve: Callable[[S, object], S] | None = None) -> None:
        self.state, self._evolve = state, evolve

    def when(self, decide: Callable[[S], object]) -> When:
        """Run a decision on the state. Any error is kept for `When.then` or `When.raises`.

        As in `Store.handle`, `evolve` gets the decided events, except for the events in an
        `Append`. It works on a copy of the state. If it fails, that is the decision's error.
        If the decision changes the state, this raises AssertionError.

        Args:
            decide: Called with the state. It may be a coroutine function.
        """
        __tracebackhide__ = True
        image = take_image(self.state)
        try:
            result = decide(self.state)
            if isawaitable(result) or isasyncgen(result):
                result = _run_coroutine(_await_decision(result))
            decided = to_events(result, NewEvent, Append)
        except Exception as error:  # noqa: BLE001  (`raises` and `then` handle the error)
            return When([], error)
        if image is not None and take_image(self.state) != image:
            raise AssertionError(describe_change(decide, self.state))
        own = [event for event in decided if not isinstance(event, Append)]
        try:
            if own and self._evolve is not None:
                reduce(self._evolve, map(_copy, own), _copy(self.state))
        except Exception as error:  # noqa: BLE001  (as above)
            return When(decided, error)
        return When(decided, None)


def _copy[S](value: S) -> S:
    """Copy a value that `evolve` may change. One that cannot be copied, like a lock, is shared."""
    try:
        return deepcopy(value)
    except Exception:  # noqa: BLE001  (`__deepcopy__` and pickling may raise anything)
        return value


class When:
    """The result of a decision. Its methods raise AssertionError on a mismatch."""

    def __init__(self, decided: list[Any], raised: Exception | None) -> None:
        self.decided = decided
        self.raised = raised

    def then(self, *events: object) -> None:
        """Check that these events were decided, in this order.

        Args:
            *events: Objects are compared by `==`. A NewEvent is compared by type, data, metadata,
                tags and content type, not by id. An `Append` is compared by stream, expected
                version and events.
        """
        __tracebackhide__ = True
        if self.raised is not None:
            raise self.raised
        expected = list(map(_to_comparable, events))
        decided = list(map(_to_comparable, self.decided))
        if expected == decided:
            return
        lines = ndiff(_to_lines(events), _to_lines(self.decided))
        raise AssertionError(
            "Other events were decided (- expected, + decided):\n"
            + "\n".join(line.rstrip() for line in lines)
        )

    def then_nothing(self) -> None:
        """Check that nothing was decided and no error was raised."""
        __tracebackhide__ = True
        self.then()

    def raises[E: BaseException](self, error: type[E], match: str | None = None) -> E:
        """Check that the decision has raised an error.

        Args:
            error: The error's class.
            match: A regular expression that the error's text must contain.

        Returns:
            The error.
        """
        __tracebackhide__ = True
        raised = self.raised
        if raised is None:
            listing = "\n".join(_to_lines(self.decided)) or "nothing"
            raise AssertionError(
                f"{error.__name__} was expected, but no error was raised; the decided events "
                f"are:\n{listing}"
            )
        if not isinstance(raised, error):
            text = (
                f"{error.__name__} was expected, but {type(raised).__name__} was raised: {raised}"
            )
            raise AssertionError(text) from raised
        if match is not None and not re.search(match, str(raised)):
            text = f"The text of {error.__name__} does not match {match!r}: {raised}"
            raise AssertionError(text) from raised
        return raised


def _run_coroutine(result: Coroutine[object, None, object]) -> object:
    """Run a coroutine, even if the caller is inside a running event loop."""
    with ThreadPoolExecutor(1) as pool:
        return pool.submit(asyncio.run, result).result()


async def _await_decision(
    result: Awaitable[object] | AsyncGeneratorType[object, Never],
) -> object:
    return [item async for item in result] if isasyncgen(result) else await result


def _decode(event: NewEvent) -> object:
    recorded = to_recorded(event, Origin("test", 1), "test", 0, 1, 0)
    return recorded.json() if is_json(event.content_type) else event.data


def _to_comparable(event: object) -> object:
    if isinstance(event, NewEvent):
        return NewEvent, event.type, _decode(event), event.metadata, event.tags, event.content_type
    if isinstance(event, Append):
        return Append, event.stream, event.expected, list(map(_to_comparable, event.events))
    return event


def _to_lines(events: Iterable[object]) -> list[str]:
    return [line for event in events for line in _to_text(event).splitlines()]


def _to_text(event: object) -> str:
    if isinstance(event, NewEvent):
        parts = [repr(event.type), pformat(_decode(event), width=90, sort_dicts=False)]
        parts += [f"metadata={event.metadata}"] if event.metadata else []
        parts += [f"tags={list(event.tags)}"] if event.tags else []
        return f"NewEvent({', '.join(parts)})"
    if isinstance(event, Append):
        expected = "" if event.expected is StreamState.ANY else f", expected={event.expected!r}"
        body = "\n".join(f"  {line}" for line in _to_lines(event.events))
        return f"Append({event.stream!r}{expected}):\n{body}"
    return pformat(event, width=90, sort_dicts=False)
