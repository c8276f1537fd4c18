"""Reads stored events with a release's classes, to find before a deploy what it would misread."""

from collections.abc import Callable, Iterator
from contextlib import suppress
from typing import Literal

import msgspec

import pyesdb
from pyesdb.model.calls import browsing
from pyesdb.model.checks import check_bool, check_progress
from pyesdb.model.events import raw_metadata
from pyesdb.types.carried import resolve
from pyesdb.types.codecs import read_schema_version
from pyesdb.types.resolved import ResolvedTypes

SMALL_STORE = 200
"""A sample includes every event of a store up to this position, which takes one read."""
AT_EACH_END, BETWEEN = 10, 3
"""Of each type, a sample has this many oldest and newest events, and this many in between."""

Problem = Literal["undecodable", "no class", "ignored field", "missing tag"]
_Key = tuple[str, int | None, Problem, str]


class TypeProblem(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The events of one type and version that have the same problem. It quotes no payload."""

    type: str
    version: int | None
    """The stored `schema_version`. None if that is invalid."""
    problem: Problem
    detail: str
    """The name of the ignored field, or the class of the error. Never a tag, which may be data."""
    events: int
    """How many of the checked events have this problem."""
    stores: int
    store_id: str
    position: int
    """With `store_id`, the first event that was found."""


class TypeCheck(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """The result of `check_types`."""

    ok: bool
    """True if at least one store was checked, and no store and no event has a problem."""
    stores: int
    events: int
    """How many stores and events were checked."""
    problems: list[TypeProblem]
    failed: dict[str, str]
    """The error of each store that could not be read."""


def check_types(
    db: pyesdb.Database,
    types: pyesdb.EventTypes,
    *,
    prefix: str = "",
    store_id: str | None = None,
    all_events: bool = False,
    on_progress: Callable[[int, int], None] | None = None,
) -> TypeCheck:
    """Find the stored events that fail to decode, have no class, or have a field that it ignores.

    It also finds the events that lack a tag which their class would now give them.
    It does not report the types of `EventTypes.untyped`, or the fields in `ignore=`.
    The call changes nothing, and needs only the right "read". It includes hidden events, because
    projections receive them until a scavenge.

    Args:
        db: An open database.
        types: The classes and upcasters of the release.
        prefix: Check only the stores whose ids begin with this text.
        store_id: Check only this store.
        all_events: Read every event. By default, a sample of each type in each store is read, with
            the oldest and the newest events.
        on_progress: Called with the number of stores that are done, and their total.

    Raises:
        RequestError: The registrations in `types` are invalid.
    """
    resolved, is_sample = resolve(types), not check_bool(all_events, "all_events")
    check_progress(on_progress)
    store_ids = list(db.list_stores(prefix=prefix)) if store_id is None else [store_id]
    problems, failed, count = dict[_Key, TypeProblem](), dict[str, str](), 0
    for done, id_ in enumerate(store_ids, 1):
        seen: set[_Key] = set()
        try:
            store = db.store(id_).plain()  # a sample selects each name of a class by itself
            for event in _iter_sample(store) if is_sample else store.read_all(hidden=True):
                count += 1
                for key in _find_problems(event, resolved):
                    row = problems.get(key) or TypeProblem(*key, 0, 0, id_, event.position)
                    counts = {"events": row.events + 1, "stores": row.stores + (key not in seen)}
                    problems[key] = msgspec.structs.replace(row, **counts)
                    seen.add(key)
        except pyesdb.DatabaseClosed, pyesdb.ConnectionLost, pyesdb.Unauthenticated:
            raise  # no other store could be read either
        except pyesdb.PyesdbError as error:
            failed[id_] = str(error)
        if on_progress is not None:
            on_progress(done, len(store_ids))
    rows = sorted(problems.values(), key=lambda row: (row.type, row.version or 0, row.detail))
    is_ok = bool(store_ids) and not (rows or failed)
    return TypeCheck(is_ok, len(store_ids) - len(failed), count, rows, failed)


def _iter_sample(store: pyesdb.Store) -> Iterator[pyesdb.RecordedEvent]:
    newest = store.read_all(backwards=True, limit=1, hidden=True).first()
    if newest is None:
        return
    if newest.position <= SMALL_STORE:
        yield from store.read_all(hidden=True)
        return
    for name in _iter_type_names(store):
        select = pyesdb.select.event_type(name)
        events = store.read_all(select=select, limit=AT_EACH_END, hidden=True).to_list()
        if len(events) == AT_EACH_END:
            first = events[-1].position
            last = store.read_all(
                select=select, after=first, limit=AT_EACH_END, backwards=True, hidden=True
            )
            events += last.to_list()
            end = events[-1].position
            for step in range(1, BETWEEN + 1) if end > first else ():
                after = first + (end - first) * step // (BETWEEN + 1)
                events += store.read_all(
                    select=select, after=after, before=end, limit=1, hidden=True
                )
        yield from dict.fromkeys(events)


def _iter_type_names(store: pyesdb.Store) -> Iterator[str]:
    after: str | None = ""
    while after is not None:
        page = store._ask(browsing.EventTypes(after))  # pyright: ignore[reportPrivateUsage]
        yield from [row.type for row in page.types]
        after = page.next


def _find_problems(event: pyesdb.RecordedEvent, types: ResolvedTypes) -> list[_Key]:
    version = None
    with suppress(pyesdb.InvalidEvent):
        version = read_schema_version(raw_metadata(event)) or 1
    if not types.has_name(event.type):
        return [] if types.admits(event.type) else [(event.type, version, "no class", "")]
    try:
        ignored = types.list_ignored_fields(event)
    except pyesdb.InvalidEvent as error:
        detail = "newer version" if error.retryable else type(error.__cause__ or error).__name__
        return [(event.type, version, "undecodable", detail)]
    problems: list[_Key] = [(event.type, version, "ignored field", name) for name in ignored]
    if types.find_missing_tags(event):
        problems.append((event.type, version, "missing tag", ""))
    return problems
