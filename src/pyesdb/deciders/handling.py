"""One decision from its load to its append, as steps that a sync or async store executes.

Invariant: a decision about one state is never appended to another. So a retry starts with a new
load, and each append is guarded by the version or position of that load. A refusal has no append to
guard it, so in a cluster it is final only after a barrier.
"""

import logging
from collections.abc import Callable, Generator
from contextlib import suppress
from typing import Any, Generic, TypeVar
from uuid import UUID

import msgspec

from pyesdb.deciders.decider import CurrentState, Decider, Handled, keeping_of
from pyesdb.deciders.snapshots import Keeping, Shapes
from pyesdb.model.errors import (
    CommandMismatch,
    ConditionFailed,
    Corrupt,
    DeadlineExceeded,
    OutcomeUnknown,
    PyesdbError,
    RequestError,
    WrongExpectedVersion,
)
from pyesdb.model.events import RecordedEvent, seen
from pyesdb.model.names import EVENTS
from pyesdb.model.results import AppendManyResult, AppendResult, Snapshot
from pyesdb.model.selectors import Selector
from pyesdb.model.states import StreamVersion

S = TypeVar("S")
Result = AppendResult | AppendManyResult
_LOADS = 20
"""Repeated loads after a scavenge interfered. After that many, the cause must be another one."""
logger = logging.getLogger("pyesdb")


class Fold(Generic[S]):
    """A state, and the events folded into it."""

    def __init__(self, decider: Decider[S], keeping: Keeping[S] | None) -> None:
        self._decider = decider
        self._keeping = keeping
        self.state = decider.initial()
        self.base = -1
        """The version of the snapshot that it started from."""
        self.source = "" if keeping is None else keeping.source
        """The source of that snapshot."""
        self.types: set[str] | None = set()
        """The types of all folded events; None: the snapshot does not have them."""
        self.fresh = 0
        """How many of the events this call has stored."""
        self.selected: tuple[int, int] = 0, 0
        """For a selector: the number of loaded events, and the position of the last one."""
        self._first: int | None = None
        self._next: int | None = None
        self._torn = False

    def start(self, snapshot: Snapshot | None) -> bool:
        """Start from a snapshot. Returns False if it cannot be used; then start without it."""
        keeping = self._keeping
        if snapshot is None or keeping is None:
            return True
        if not keeping.fits(snapshot):  # it has just replaced one that did
            return False
        try:
            self.state = keeping.state(snapshot)
        except RequestError as error:
            logger.warning("snapshot of %r is ignored: %s", snapshot.stream, error)
            return False
        self.base = snapshot.version
        self.source = snapshot.source
        types = snapshot.metadata.get("types")
        self.types = set(types) if isinstance(types, list) else None  # pyright: ignore[reportUnknownArgumentType]
        return True

    def instead(self, snapshots: list[Snapshot], first: int) -> str | None:
        """Find a snapshot of another source for a stream without its own, whose events begin at
        version `first`. It must cover the missing events, and be the same if computed today.
        """
        keeping = self._keeping
        covering = [s for s in snapshots if s.version + 1 >= first]
        if keeping is None or not covering:
            return None
        covering.sort(key=lambda snapshot: snapshot.version, reverse=True)
        found = next((s for s in covering if keeping.fits(s)), None)
        if found is not None:
            if found.source in keeping.former:
                logger.warning(
                    "the state of %r starts from a snapshot of pyesdb 0.1.0 at version %d, because "
                    "the events before version %d are gone: this snapshot does not record its "
                    "event types and its initial state",
                    found.stream,
                    found.version,
                    first,
                )
            return found.source
        if other := next((s for s in covering if keeping.is_namesake(s)), None):
            logger.warning(
                "the state of %r is computed from its events from version %d on: those before are "
                "gone, and the snapshot %r at version %d was computed with another evolve, "
                "initial state or other event types than the current ones (Decider(version=...) "
                "keeps snapshots in use while code changes)",
                other.stream,
                first,
                other.source,
                other.version,
            )
        return None

    def add(self, event: RecordedEvent) -> None:
        """Fold another event."""
        if self.types is not None:
            self.types.add(event.type)
        self.state = self._decider.evolve(self.state, seen(event))

    @property
    def extent(self) -> tuple[int | None, ...]:
        """Identifies what was folded. A version would not, because a deletion keeps it."""
        return self.base, self._first, self._next, *self.selected

    def add_next(self, event: RecordedEvent) -> None:
        """Fold the next event of a stream."""
        if self._next is None:
            self._first = event.version
        elif self._next != event.version:
            self._torn = True
        self._next = event.version + 1
        if not self._torn:
            self.add(event)

    def torn(self, at: StreamVersion) -> bool:
        """Whether a scavenge removed events of the stream during the load."""
        return self._torn or (self._next is not None and self._next - 1 != at)

    @property
    def old(self) -> bool:
        """Whether the state contains events from before this call."""
        return self.base >= 0 or self._next is not None

    def add_stored(self, event: RecordedEvent) -> None:
        """Fold an event that this call has stored."""
        self.add(event)
        self.fresh += 1


class Known(msgspec.Struct):
    """Step: ask for the outcome of the command; result: as `Store.outcome`."""


class Load(msgspec.Struct):
    """Step: fold the events of the target; result: its version or, for a selector, the head."""

    fold: Fold[Any]
    source: str | None


class Holds(msgspec.Struct):
    """Step: check that the stream was not deleted since the load at version `at`, which started
    from the snapshot of version `base` (-1: none); result: False if it was deleted.
    """

    source: str
    base: int
    at: int


class Decide(msgspec.Struct):
    """Step: call `decide`; result: its events, as a list."""

    state: Any


class CatchUp(msgspec.Struct):
    """Step: wait until loads see every acknowledged event; result: False if they always do."""


class Propose(msgspec.Struct):
    """Step: append at that version or after that head; result: the result of the append."""

    events: list[Any]
    at: StreamVersion


class Reread(msgspec.Struct):
    """Step: fold the stored events; no result."""

    fold: Fold[Any]
    result: Result


class Keep(msgspec.Struct):
    """Step: record a snapshot; no result."""

    source: str
    version: int
    data: dict[str, Any]
    metadata: dict[str, Any]


class Queue(msgspec.Struct):
    """Step: wait for the earlier calls of this process that compete for the target; no result."""

    conflicted: bool


class Pause(msgspec.Struct):
    """Step: wait after a conflict; result: whether there is time to try again."""

    retries: int


Step = Known | Load | Decide | CatchUp | Propose | Reread | Holds | Keep | Queue | Pause
Steps = Generator[Step, Any, Handled[S]]


class Order(msgspec.Struct, Generic[S]):
    """One call of `handle`, with checked arguments."""

    decider: Decider[S]
    target: str | Selector
    decide: Callable[[S], Any]
    retries: int | None
    """How often to retry after a conflict; None: until the deadline."""
    snapshot_every: int | None
    command_id: UUID
    repeated: bool
    """Whether the caller gave the command id: it may be a repeated call."""
    types: Shapes | None = None
    """The registered event types. They determine what `evolve` gets, and so the state."""


def handling(order: Order[S]) -> Steps[S]:
    """The steps of one call. Send each step's result, or throw its error."""
    keeping = None if order.snapshot_every is None else keeping_of(order.decider, order.types)
    if order.repeated and (done := (yield from _done(order, keeping, 0))):
        return done
    retries = 0
    conflict: PyesdbError | None = None
    while True:
        yield Queue(conflict is not None)
        decision = yield from _decide(order, keeping, retries)
        if isinstance(decision, Handled):
            return decision
        fold, at, events = decision
        try:
            result: Result = yield Propose(events, at)
            break
        except (WrongExpectedVersion, ConditionFailed) as error:
            if retries == order.retries or not (yield Pause(retries)):
                raise
            retries, conflict = retries + 1, error
        except DeadlineExceeded as error:
            if conflict is None:
                raise
            raise conflict from error  # the conflicts used up the time
        except (CommandMismatch, OutcomeUnknown) as error:  # an earlier call may have stored it
            return (yield from _found_after(error, order, keeping, retries))
    yield from _reread(order, fold, result)
    yield from _keep(order, keeping, fold, at, result)
    return Handled(fold.state, result, retries)


def _decide(
    order: Order[S], keeping: Keeping[S] | None, retries: int
) -> Generator[Step, Any, tuple[Fold[S], StreamVersion, list[Any]] | Handled[S]]:
    """Load and decide. If `decide` refuses a state that proves outdated, decide once more."""
    fold, at = yield from _load(order, keeping)
    try:
        return fold, at, (yield Decide(fold.state))
    except Exception:
        if not (yield CatchUp()):
            raise
        refused = fold.extent
        fold, at = yield from _load(order, keeping)
        if order.repeated and (done := (yield from _done(order, keeping, retries))):
            return done  # the lagging node did not know the earlier call
        if fold.extent == refused:
            raise
    return fold, at, (yield Decide(fold.state))


def loading(order: Order[S]) -> Generator[Step, Any, CurrentState[S]]:
    """The steps of `state`: the load of a decision, from a snapshot if `handle` has stored one."""
    keeping = None
    if isinstance(order.target, str):
        with suppress(RequestError):  # a state that cannot be stored has no snapshots
            keeping = keeping_of(order.decider, order.types)
    fold, at = yield from _load(order, keeping)
    return CurrentState(fold.state, at)


def _reread(order: Order[S], fold: Fold[S], result: Result) -> Generator[Step, Any, None]:
    """Fold the stored events. An error here must say that the decision is stored."""
    try:
        yield Reread(fold, result)
    except Exception as error:
        error.add_note(
            f"the decision is stored (command id {order.command_id}); the error occurred "
            "afterwards, while its events were folded into the state: do not repeat the decision"
        )
        raise


def _load(
    order: Order[S], keeping: Keeping[S] | None
) -> Generator[Step, Any, tuple[Fold[S], StreamVersion]]:
    """The current state and its version. Repeats the load if a scavenge interfered."""
    for _ in range(_LOADS):
        fold = Fold(order.decider, keeping)
        at: StreamVersion = yield Load(fold, keeping and keeping.source)
        if not fold.torn(at):
            return fold, at
    raise Corrupt(f"stream {order.target!r} has a gap in its events: run verify()")


def _found_after(
    error: PyesdbError, order: Order[S], keeping: Keeping[S] | None, retries: int
) -> Steps[S]:
    """What the command has stored after all; otherwise raise the given error."""
    try:
        done = yield from _done(order, keeping, retries)
    except PyesdbError:
        done = None
    if done is None:
        raise error
    return done


def _done(
    order: Order[S], keeping: Keeping[S] | None, retries: int
) -> Generator[Step, Any, Handled[S] | None]:
    """What an earlier call with this command id has stored; None: nothing known."""
    found: Result | str | None = yield Known()
    if found is None or isinstance(found, str):
        return None
    target = order.target
    if not _may_be_of(found, target) and not _nowhere(found):
        where = repr(target) if isinstance(target, str) else "the events of the selector"
        raise CommandMismatch(
            f"command id {order.command_id} belongs to an append that did not change {where}: use "
            "a new id"
        )
    fold, _ = yield from _load(order, keeping)
    known = msgspec.structs.replace(found, duplicate=True)
    if isinstance(target, str) and isinstance(known, AppendResult):
        known = msgspec.structs.replace(known, stream=target)
    return Handled(fold.state, known, retries)


def _may_be_of(result: Result, target: str | Selector) -> bool:
    """Whether an append may be a decision about the target.

    A decision about a selector is stored by `append` without a stream, or by `append_many` in any
    streams. Its events need not match the selector.
    """
    if isinstance(target, str):
        return part_of(result, target) is not None
    return isinstance(result, AppendManyResult) or result.stream == EVENTS


def _nowhere(result: Result) -> bool:
    """Whether it was an empty append to streams that did not exist: no name is recorded."""
    return isinstance(result, AppendResult) and not result.stream


def part_of(result: Result, stream: str) -> AppendResult | None:
    """The result of an append for one stream."""
    parts = (result,) if isinstance(result, AppendResult) else result.results
    return next((part for part in parts if part.stream == stream), None)


def _keep(
    order: Order[S], keeping: Keeping[S] | None, fold: Fold[S], at: StreamVersion, result: Result
) -> Generator[Step, Any, None]:
    """Record a snapshot if one is due. It is an optimisation: the events are stored already."""
    if keeping is None or not order.snapshot_every or not isinstance(order.target, str):
        return
    part = part_of(result, order.target)
    last = fold.base if fold.source == keeping.source else -1
    if part is None or part.version is None or part.version - last < order.snapshot_every:
        return
    if fold.fresh != part.count:  # a scavenge removed some: this is not a state of the stream
        return
    try:
        if fold.old and isinstance(at, int) and not (yield Holds(fold.source, fold.base, at)):
            return  # a deleted state must not return as a snapshot
        noted = keeping.metadata(fold.types)
        yield Keep(keeping.source, part.version, keeping.data(fold.state), noted)
    except Exception as error:  # noqa: BLE001  (the command has succeeded in any case)
        logger.warning(
            "no snapshot was stored for stream %r at version %d: %s",
            order.target,
            part.version,
            error,
        )
