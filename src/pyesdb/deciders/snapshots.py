"""`Keeping`: a decider's states as snapshots.

Invariants: a snapshot is used only if the same decider would compute the same state today, with its
current `evolve`, initial state and event types. A state that changes when it is read back is not
stored. So the source of a snapshot has the decider's name and a digest of everything that
determines the state, and each state is read back before it is stored.
"""

from collections.abc import Callable, Iterable, Mapping
from functools import cached_property
from types import UnionType
from typing import Any, Generic, Protocol, TypeVar, Union, get_args, get_origin, get_type_hints

import msgspec

from pyesdb.deciders.former import former_sources, function_of
from pyesdb.model import encoding
from pyesdb.model.errors import PyesdbError, RequestError
from pyesdb.model.event_classes import name_of
from pyesdb.model.fingerprints import digest, of_shape, of_value
from pyesdb.model.results import Snapshot

S = TypeVar("S")
_NAME_MAX = 120


class Shapes(Protocol):
    """Registered event types, as far as states depend on them."""

    def shapes(self, *, code: bool) -> Mapping[str, str]:
        """A digest for each registered type; `code`: with the code of its upcasters."""
        ...


class Kept(msgspec.Struct):
    """The data of a decider's snapshot: the kind of state, and the state."""

    kind: str
    state: msgspec.Raw


class Keeping(Generic[S]):
    """Stores states of a decider. Raises RequestError if the initial state cannot be stored."""

    def __init__(
        self,
        initial: Callable[[], S],
        evolve: Callable[[S, Any], S],
        version: int | None,
        types: Shapes | None,
    ) -> None:
        first = initial()
        self._evolve = evolve
        self._kinds = _kinds(first, evolve)
        self.data(first)
        code = version is None
        self._text = digest(
            of_value(evolve, code=code),
            *(f"{name} {of_shape(kind, code=code)}" for name, kind in sorted(self._kinds.items())),
            self._start(first, initial()),
        )
        self._shapes: Mapping[str, str] = {} if types is None else types.shapes(code=code)
        function = function_of(evolve)
        name = f"{getattr(function, '__module__', '')}.{getattr(function, '__qualname__', '')}"
        self._name = name[-_NAME_MAX:] + ("" if version is None else f"@{version}")
        self.source = f"{self._name}/{self._made_by(self._shapes)}"

    def _start(self, first: S, again: S) -> str:
        """The initial state as text; "" if it differs each time."""
        one, other = (encoding.encode([state], "the initial state") for state in (first, again))
        return one.decode() if one == other else ""

    def _made_by(self, types: Iterable[str]) -> str:
        """A digest of what determines a state of events of these types."""
        return digest(self._text, *(f"{name} {self._shapes.get(name)}" for name in sorted(types)))

    # -- matching snapshots

    @cached_property
    def former(self) -> list[str]:
        """The sources under which 0.1.0 stored snapshots of the same states."""
        return former_sources(self._evolve, self._kinds)

    def metadata(self, types: Iterable[str] | None) -> dict[str, Any]:
        """Metadata for a state of events of these types (None: unknown)."""
        if types is None:
            return {}
        names = sorted(types)
        return {"types": names, "made_by": self._made_by(names)}

    def fits(self, snapshot: Snapshot) -> bool:
        """Whether the same events would give the same state today."""
        if snapshot.source == self.source or snapshot.source in self.former:
            return True
        types: Any = snapshot.metadata.get("types")
        if not isinstance(types, list) or not snapshot.source.startswith(f"{self._name}/"):
            return False
        return snapshot.metadata.get("made_by") == self._made_by(map(str, types))  # pyright: ignore[reportUnknownArgumentType]

    def is_namesake(self, snapshot: Snapshot) -> bool:
        """Whether a decider of this name created it, in any version of its code."""
        name = snapshot.source.rpartition("/")[0]
        return name.partition("@")[0] == self._name.partition("@")[0]

    # -- states and their data

    def data(self, state: S) -> dict[str, Any]:
        """Encode a state. Raises RequestError if reading it back gives another state."""
        kind = type(state).__name__
        if kind not in self._kinds:
            known = ", ".join(sorted(self._kinds))
            raise RequestError(
                f"the state is a {name_of(type(state))}, but the type for snapshots is {known}: "
                "annotate evolve with its return type"
            )
        data = {"kind": kind, "state": state}
        encoded = encoding.encode(data, "the state")
        back = self._state(encoded)
        if back != state and not _same(back, state, encoded):
            raise RequestError(
                f"a state of {name_of(type(state))} changes when it is read from a snapshot "
                f"({back!r:.200} instead of {state!r:.200}): annotate each field with the type of "
                "its values (tuple, not Sequence), and evolve with its return type"
            )
        return data

    def state(self, snapshot: Snapshot) -> S:
        """Decode the state of a snapshot. Raises RequestError if it has none of this decider."""
        return self._state(snapshot.data)

    def _state(self, data: bytes) -> S:
        try:
            kept = msgspec.json.decode(data, type=Kept)
            return encoding.decode_as(bytes(kept.state), self._kinds[kept.kind], "the state")
        except (msgspec.MsgspecError, KeyError) as error:
            raise RequestError(
                f"the snapshot does not contain a state of this decider: {error}"
            ) from error
        except PyesdbError as error:
            raise RequestError(str(error)) from error


def _same(back: object, state: object, encoded: bytes) -> bool:
    """Whether a state of a class without `__eq__` is encoded as before."""
    if type(state).__eq__ is not object.__eq__ or type(back) is not type(state):
        return False
    data = {"kind": type(back).__name__, "state": back}
    return encoding.encode(data, "the state") == encoded


def _kinds(first: object, evolve: Callable[..., Any]) -> dict[str, Any]:
    """The kinds of states by name: those in evolve's annotation, and that of the initial state."""
    try:
        hint: Any = get_type_hints(function_of(evolve)).get("return")
    except (NameError, TypeError, AttributeError):
        hint = None
    members = get_args(hint) if get_origin(hint) in (Union, UnionType) else (hint,)
    found: dict[str, Any] = {}
    for member in members:
        cls = get_origin(member) or member
        if isinstance(cls, type) and cls is not object:
            found[cls.__name__] = member
    found.setdefault(type(first).__name__, type(first))
    return found
