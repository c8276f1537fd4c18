"""`Decider`: how a state is computed from events; the results of `handle` and `state`."""

import inspect
from collections.abc import Callable
from functools import partial
from typing import TYPE_CHECKING, Any, Generic, TypeVar, cast

import msgspec

from pyesdb.model.checks import check_optional_int
from pyesdb.model.errors import RequestError
from pyesdb.model.results import AppendManyResult, AppendResult
from pyesdb.model.states import StreamVersion

if TYPE_CHECKING:
    from pyesdb.deciders.snapshots import Keeping, Shapes

S = TypeVar("S")
_KEEPINGS = 16
"""Sets of event types for which a decider caches its `Keeping`."""


class Decider(Generic[S]):
    """How a state is computed: `initial()` without events, `evolve(state, event)` for each event.

    `evolve` gets the body of an event if the store has its type registered, else the RecordedEvent,
    and returns the new state. It must be deterministic and must have no side effects, because it
    runs again for every decision. (The decider pattern is J. Chassaing's.)

    `version` is for snapshots (`snapshot_every`). None: snapshots are used as long as the code of
    `evolve` and of upcasters is unchanged. A number: code may change freely, and you raise the
    number when the same events give another state.
    """

    __slots__ = ("_keepings", "evolve", "initial", "version")
    initial: Callable[[], S]
    evolve: Callable[[S, Any], S]
    version: int | None
    _keepings: "dict[Shapes | None, Keeping[S]]"

    def __init__(
        self,
        *,
        initial: Callable[[], S],
        evolve: Callable[[S, Any], S],
        version: int | None = None,
    ) -> None:
        for name, function in (("initial", initial), ("evolve", evolve)):
            if not callable(function):
                raise RequestError(f"{name} must be a function, not {function!r:.60}")
            if _is_deferred(function):
                raise RequestError(
                    f"{name} must be an ordinary function that returns the state, not a coroutine "
                    "function or a generator: only `decide` of AsyncStore.handle may await"
                )
        self.initial = initial
        self.evolve = evolve
        self.version = check_optional_int(version, "version", least=1)
        self._keepings = {}

    def __repr__(self) -> str:
        return f"Decider(initial={self.initial!r}, evolve={self.evolve!r})"


def _is_deferred(function: Any) -> bool:
    """Whether a call returns a coroutine or a generator instead of a state."""
    while isinstance(function, partial):
        function = cast("partial[Any]", function).func
    kinds = inspect.iscoroutinefunction, inspect.isasyncgenfunction, inspect.isgeneratorfunction
    call = getattr(cast("type[Any]", type(function)), "__call__", None)  # noqa: B004
    return any(kind(found) for kind in kinds for found in (function, call))


def keeping_of(decider: Decider[S], types: "Shapes | None") -> "Keeping[S]":
    """How its states for events of these types are stored as snapshots. Raises RequestError if they
    cannot be.
    """
    keepings = decider._keepings  # pyright: ignore[reportPrivateUsage]
    found = keepings.get(types)
    if found is None:
        from pyesdb.deciders.snapshots import Keeping

        found = Keeping(decider.initial, decider.evolve, decider.version, types)
        if len(keepings) >= _KEEPINGS:  # the program creates new types for every call
            keepings.clear()
        keepings[types] = found
    return found


class Handled(msgspec.Struct, Generic[S], frozen=True):
    """The result of `Store.handle`: the state with the new events, the result of the append, and
    how often the decision was repeated because of concurrent writes.
    """

    state: S
    result: AppendResult | AppendManyResult
    retries: int


class CurrentState(msgspec.Struct, Generic[S], frozen=True):
    """The result of `Store.state`.

    For a stream, `version` is the version that the state is based on: pass it as `expected=`. For a
    selector, it is the store's last position: pass it as `after=` of an `AppendCondition`.
    """

    state: S
    version: StreamVersion
