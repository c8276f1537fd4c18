"""`SnapshotCodec`: converts a decider's states to snapshots and back.

Invariants: a snapshot is used only if the same decider would compute the same state today, with its
current `evolve`, initial state and event types. A state that differs when it is read back is not
stored. So the source of a snapshot has the decider's name and a digest of everything that
determines the state, and each state is read back before it is stored. With `version=`, the
program vouches for its code instead, and for a changed class if events are hidden.
"""

from collections.abc import Callable, Iterable, Mapping
from types import FunctionType
from typing import Any, Protocol, Union, get_args, get_origin, get_type_hints

import msgspec

from pyesdb.deciders.snapshot_changes import ChangeCheck
from pyesdb.model.errors import PyesdbError, RequestError
from pyesdb.model.event_classes import name_of, split_union
from pyesdb.model.fingerprints import (
    describe_code,
    describe_shape,
    describe_value,
    digest,
    unwrap_function,
)
from pyesdb.model.formats import encoding
from pyesdb.model.formats.encoding import is_array
from pyesdb.model.formats.ignored_fields import find_ignored_fields
from pyesdb.model.results import Snapshot

_NAME_MAX = 120
_UNION_NAMES = "typing.Union", "types.UnionType"
"""The class of `A | B`, and its name in the snapshots that older Pythons have stored."""
_ANNOTATE = (
    "Annotate each field with the type of its values (tuple, not Sequence), and evolve with its "
    "return type."
)


class UnstorableState(Exception):
    """A snapshot would change the state. The message has no value of the state, so it is logged."""


class TypeShapes(Protocol):
    """The part of the registered event types that snapshots depend on."""

    def shapes(self, *, code: bool) -> Mapping[str, str]:
        """Return a digest of each type. With `code`, digests also cover the source code."""
        ...


class SnapshotData(msgspec.Struct):
    """The data of a decider's snapshot: the kind of state, and the state."""

    kind: str
    state: msgspec.Raw


class SnapshotCodec[S]:
    """Stores states of a decider. Raises RequestError if the initial state cannot be stored."""

    def __init__(
        self,
        initial: Callable[[], S],
        evolve: Callable[[S, Any], S],
        version: int | None,
        types: TypeShapes | None,
    ) -> None:
        initial_state = initial()
        self.version = version
        self._kinds = _find_state_classes(initial_state, evolve, split_union)
        function = unwrap_function(evolve)
        name = f"{getattr(function, '__module__', '')}.{getattr(function, '__qualname__', '')}"
        self._has_own_name = _has_own_name(evolve)
        self._changes = ChangeCheck(initial_state)
        self._check_initial_state(initial_state)
        code = version is None
        inputs = describe_value(evolve)
        initial_text = self._encode_initial_state(initial_state, initial())
        self._initial_state = initial_state
        self._initial_data = self._round_trip(initial_state)[0] if initial_text else b""
        """The initial state as a snapshot's data, unless it differs from call to call."""
        parts = [*_describe_kinds(self._kinds, code=code, aliases=True), initial_text]
        if code:
            classes = [get_origin(kind) or kind for kind in self._kinds.values()]
            parts.append(describe_code(evolve, *classes))
        self._base_digest = digest(inputs, *parts)
        if not code:  # 0.7.0 did not see the classes inside an alias
            kinds = _find_state_classes(initial_state, evolve, _split_without_aliases)
            parts = [*_describe_kinds(kinds), initial_text]
        previous_inputs = inputs, inputs.replace(*_UNION_NAMES)
        self._previous_base_digests = [digest(text, *parts) for text in previous_inputs]
        self._shapes: Mapping[str, str] = {} if types is None else types.shapes(code=code)
        self.prefix = name[-_NAME_MAX:]
        """The start of the sources of all versions of this decider."""
        self._name = self.prefix + ("" if version is None else f"@{version}")
        self.source = f"{self._name}/{self._compute_digest(self._base_digest, self._shapes)}"

    def _check_initial_state(self, state: S) -> None:
        """Raise if it is read back unequal. With lesser changes, old snapshots must still load."""
        try:
            if not self._is_equal(state, *self._round_trip(state)):
                self.encode(state)  # its error names the fields
        except UnstorableState as error:
            raise RequestError(str(error)) from None

    def _encode_initial_state(self, first: S, second: S) -> str:
        """Return the initial state as text, or "" if it differs from call to call."""
        text, other = (encoding.encode([state], "the initial state") for state in (first, second))
        return text.decode() if text == other else ""

    def _compute_digest(self, base: str, types: Iterable[str]) -> str:
        """Return a digest of everything that determines a state folded from these event types."""
        return digest(base, *(f"{name} {self._shapes.get(name)}" for name in sorted(types)))

    # -- matching snapshots

    def metadata(self, types: Iterable[str], first_version: int) -> dict[str, object]:
        """Return the metadata of a state that was folded from these types, from this version on."""
        names = sorted(types)
        made_by = self._compute_digest(self._base_digest, names)
        metadata: dict[str, object] = {"types": names, "made_by": made_by}
        metadata["own_name"] = self._has_own_name  # the machine reads this field and the next
        metadata["initial_kind"] = type(self._initial_state).__name__
        if self._has_own_name and self.version is not None:
            metadata["initial"] = self._initial_data.decode()
        if first_version:
            metadata["first_version"] = first_version
        return metadata

    def get_types(self, snapshot: Snapshot) -> set[str]:
        """Return the event types that a snapshot has folded. If it records none, any may be."""
        types = snapshot.metadata.get("types")
        return set(map(str, types if is_array(types) else self._shapes))

    def fits(self, snapshot: Snapshot) -> bool:
        """Return True if the snapshot's events would produce the same state today."""
        if snapshot.source == self.source:
            return True
        if not self.has_same_version(snapshot):
            return False
        types = self.get_types(snapshot)
        bases = self._base_digest, *self._previous_base_digests
        made_by = snapshot.metadata.get("made_by")
        return any(made_by == self._compute_digest(base, types) for base in bases)

    def has_same_version(self, snapshot: Snapshot) -> bool:
        """Return True if a decider with this name and version created the snapshot."""
        return snapshot.source.startswith(f"{self._name}/")

    def is_namesake(self, snapshot: Snapshot) -> bool:
        """Return True if any version of a decider with this name created the snapshot."""
        name = snapshot.source.rpartition("/")[0]
        return name.partition("@")[0] == self._name.partition("@")[0]

    def is_unversioned(self, snapshot: Snapshot) -> bool:
        """Return True if a decider with this name and without a version created the snapshot."""
        return snapshot.source.rpartition("/")[0] == self.prefix

    def may_adopt(self, snapshot: Snapshot) -> bool:
        """Return True if the decider's version vouches for a snapshot that does not fit."""
        if not (self.version == 1 and self.is_unversioned(snapshot)):
            if self.version is None or not self.has_same_version(snapshot):
                return False
            if not self._has_own_name or snapshot.metadata.get("own_name") is False:
                return False  # another decider may have stored it
        try:
            return not self.find_dropped_fields(snapshot) and self.has_same_initial_state(snapshot)
        except RequestError:
            return False

    def find_dropped_fields(self, snapshot: Snapshot) -> set[str]:
        """Return the stored fields that the state lacks. Raises RequestError as `decode` does."""
        self.decode(snapshot.data)  # the data may not even be JSON
        return find_ignored_fields(snapshot.data, lambda data: _to_data(self.decode(data)))

    def has_same_initial_state(self, snapshot: Snapshot) -> bool:
        """Compare decoded states, so that a new field has its default. An unknown state passes."""
        stored = snapshot.metadata.get("initial")
        if not (stored and self._initial_data):
            return True
        decoded = self.decode(str(stored).encode())
        return self._is_equal(self._initial_state, self._initial_data, decoded)

    # -- states and their data

    def encode(self, state: S) -> bytes:
        """Return a snapshot's data. Raises UnstorableState."""
        try:
            encoded, copy = self._round_trip(state)
        except UnstorableState:
            raise
        except PyesdbError as error:  # its text may have values of the state
            raise UnstorableState(f"{self._describe(state)} {_ANNOTATE}") from error
        changes = dict(self._changes.iter_changes(state, copy))
        if changes:
            details = " ".join(f"{field} {text}" for field, text in changes.items())
            raise UnstorableState(f"{self._describe(state)} {details}")
        if not self._is_equal(state, encoded, copy):
            raise UnstorableState(f"{self._describe(state)} {_ANNOTATE}")
        return encoded

    @staticmethod
    def _describe(state: object) -> str:
        return f"A state of {name_of(type(state))} changes when it is read from a snapshot."

    def _round_trip(self, state: S) -> tuple[bytes, S]:
        """Return the encoded and the decoded state."""
        if type(state).__name__ not in self._kinds:
            names = ", ".join(sorted(self._kinds))
            raise UnstorableState(
                f"The state is a {name_of(type(state))}, but the type for snapshots is {names}: "
                "annotate evolve with its return type."
            )
        encoded = encoding.encode(_to_data(state), "the state")
        return encoded, self.decode(encoded)

    @staticmethod
    def _is_equal(state: object, encoded: bytes, decoded: object) -> bool:
        """Compare by `==`, or by the encoding if the state has no `__eq__`."""
        if type(state).__eq__ is not object.__eq__ or type(decoded) is not type(state):
            return decoded == state
        return encoding.encode(_to_data(decoded), "the state") == encoded

    def decode(self, data: bytes) -> S:
        """Decode a snapshot's data. Raises RequestError if it does not fit this decider."""
        try:
            stored = msgspec.json.decode(data, type=SnapshotData)
            return encoding.decode_as(bytes(stored.state), self._kinds[stored.kind], "the state")
        except (msgspec.MsgspecError, KeyError) as error:
            raise RequestError(
                f"The snapshot does not contain a state of this decider: {error}"
            ) from error
        except PyesdbError as error:
            raise RequestError(str(error)) from error


def get_first_version(snapshot: Snapshot) -> int:
    """Return the first version that a snapshot has folded. A complete one records none."""
    first_version = snapshot.metadata.get("first_version")
    return first_version if isinstance(first_version, int) else 0


def _has_own_name(evolve: object) -> bool:
    """Return False for a lambda, closure, partial or bound method: such deciders share names."""
    function = unwrap_function(evolve)
    if not isinstance(function, FunctionType) or function.__name__ == "<lambda>":
        return False
    if function.__globals__.get(function.__name__) is evolve:  # it may have decorators
        return True
    inputs = function.__closure__, function.__defaults__, function.__kwdefaults__
    return function is evolve and not any(inputs)


def _to_data(state: object) -> dict[str, object]:
    return {"kind": type(state).__name__, "state": state}


def _describe_kinds(kinds: Mapping[str, object], **options: bool) -> list[str]:
    return [f"{name} {describe_shape(kinds[name], (), **options)}" for name in sorted(kinds)]


def _split_without_aliases(hint: object) -> Iterable[object]:
    return get_args(hint) if get_origin(hint) is Union else (hint,)


def _find_state_classes(
    initial_state: object,
    evolve: Callable[..., object],
    split: Callable[[object], Iterable[object]],
) -> dict[str, Any]:
    """Return the classes in evolve's return annotation and the initial state's class, by name."""
    try:
        members = split(get_type_hints(unwrap_function(evolve)).get("return"))
    except NameError, TypeError, AttributeError:
        members = ()
    kinds: dict[str, object] = {}
    for member in members:
        cls = get_origin(member) or member
        if isinstance(cls, type) and cls is not object:
            kinds[cls.__name__] = member
    kinds.setdefault(type(initial_state).__name__, type(initial_state))
    return kinds
