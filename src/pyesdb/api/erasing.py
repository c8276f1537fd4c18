"""`erase_person`, `read_person`, and the erasures that a restore has repeated, for both APIs."""

from collections.abc import Callable, Generator, Iterable, Mapping, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any, Literal, cast
from uuid import UUID

from msgspec import UNSET, to_builtins
from msgspec.structs import replace

from pyesdb.api import requests
from pyesdb.api.backend import OnProgress
from pyesdb.api.operation_warnings import Backend, warn
from pyesdb.api.typed import Types
from pyesdb.model import people
from pyesdb.model.calls import administration as a
from pyesdb.model.calls import queries as q
from pyesdb.model.calls.administration import Audit, DescribeStore, ErasePerson
from pyesdb.model.checks import check_bool
from pyesdb.model.continuous_backup import ERASURES, ErasureCounts
from pyesdb.model.durations import to_us
from pyesdb.model.error_text import advice, to_message
from pyesdb.model.errors import (
    AccessDenied,
    ConflictError,
    NewerFormat,
    NotFound,
    PyesdbError,
    RequestError,
    Unavailable,
)
from pyesdb.model.events import RecordedEvent, raw_metadata
from pyesdb.model.names import check_target
from pyesdb.model.redaction import PersonalFields, build_personal_fields, redact
from pyesdb.model.results import PersonErased
from pyesdb.model.wording import abridge
from pyesdb.runtime.concurrency.blocking import result_of

_KEYS = {"type", "person", "personal"}
Call = Callable[..., Any]
"""A store's `run` for jobs, or its `ask` for queries. The result may be awaitable."""
_PAGE_EVENTS = 500


def build_job(
    types: Types | None,
    person: object,
    streams: object,
    fields: object,
    reason: str,
    **options: object,
) -> ErasePerson:
    """Validate the arguments and build the job. Raises RequestError."""
    if isinstance(person, bool) or not isinstance(person, (str, int, UUID)):
        raise RequestError(
            f"A person's id is a str, an int or a UUID, not {type(person).__name__}."
        )
    names = dict.fromkeys(map(check_target, _to_list(streams, "streams")))
    declared = [*(types.personal if types else ()), *map(_to_fields, _to_list(fields, "fields"))]
    flags = {name: check_bool(value, name) for name, value in options.items()}
    text = people.normalize_id(str(to_builtins(person)))  # an enum's member is stored as its value
    job = ErasePerson(text, tuple(names), tuple(declared), reason, **flags)
    job.check()
    return job


def _to_list(items: object, name: str) -> list[object]:
    kind = type(items).__name__
    if isinstance(items, (str, bytes, Mapping)) or not isinstance(items, Iterable):
        raise RequestError(f"{name} must be a list, not a {kind}.")
    return list(items)


def _to_fields(item: Any) -> PersonalFields:
    entry = cast("Mapping[str, Any]", item)
    if not isinstance(item, Mapping) or set(entry) != _KEYS:
        raise RequestError("Each item of fields must have the keys type, person and personal.")
    return replace(build_personal_fields(entry["person"], entry["personal"]), type=entry["type"])


async def erase_person(
    database: Backend,
    store_id: str,
    job: ErasePerson,
    run: Call,
    ask: Call,
    on_progress: OnProgress | None,
    *,
    with_copies: bool | None,
) -> PersonErased:
    """Run the job in a store and in its copies, and name the copies that keep the person.

    All refusals come before the first change. The copies go first, because the job in the store
    may end with `NotFound`.
    """
    if with_copies is not None:
        check_bool(with_copies, "with_copies")
    sharing, clean = await _examine_copies(
        database, store_id, job, run, ask, with_copies=with_copies
    )
    if sharing:
        _check_choice(store_id, sharing, with_copies=with_copies)
    examined = (*sharing, *clean) or UNSET
    request = a.ExplainOtherCopies(store_id, is_purge=False, examined=examined)
    others = await result_of(database.administer(request))
    with suppress(NotFound):  # the job decides whether it records the erasure
        if any(entry.version for entry in job.fields):  # these fields come from classes
            await _check_classes(job, run, ask)
        if sharing:
            await result_of(run(replace(job, dry_run=True), None))
    if sharing and not job.dry_run:
        await _erase_in_copies(database, replace(job, dry_run=True), sharing)
    notes = await _erase_in_copies(database, job, sharing)
    try:
        result: PersonErased = await result_of(run(job, on_progress))
    except NotFound as error:
        if not sharing:
            raise
        text = f" The erasure includes these copies: {abridge(set(sharing), 20)}."
        raise NotFound(to_message(error) + text, **vars(error)) from error
    if not job.dry_run:
        warn(others)
    notes = tuple(dict.fromkeys([*result.copies, *notes, *others]))
    return replace(result, copies=notes, erased_in=tuple(sharing))


async def _check_classes(job: ErasePerson, run: Call, ask: Call) -> None:
    """Check that the classes can read the new values."""
    preview = replace(job, dry_run=True, elsewhere_ok=True)  # only the job searches all events
    plan: PersonErased = await result_of(run(preview, None))
    for event in await _read_events(ask, plan.positions):
        fields = people.select_person(job.fields, event, job.person)
        requests.check_still_readable(event, people.merge_replacements(fields))


async def _list_copies(
    database: Backend, store_id: str, *, with_copies: bool | None
) -> list[a.LiveCopy]:
    if with_copies is False:
        return []
    try:
        return await result_of(database.administer(a.ListLiveCopies(store_id, bool(with_copies))))
    except NewerFormat:  # a node of the previous release has answered
        if with_copies:
            raise
    return []


async def _examine_copy(
    job: ErasePerson, copy: a.LiveCopy, run: Call, ask: Call, *, with_copies: bool | None
) -> Literal["erase", "clean", "unclear"]:
    """Decide whether a copy got an event of the person from the store.

    Later events do not count, because a seeded tenant may have its own customer with this id.
    """
    job = replace(job, missing_ok=True, elsewhere_ok=True)
    person: a.PersonFound = await result_of(run(a.FindPerson(job, copy.position), None))
    for event in await _read_events(ask, person.positions[:1]):
        if copy.created is None or to_us(event.created) <= copy.created:
            return "erase"
    if not (copy.store_id and person.is_recorded):
        return "clean"
    if not with_copies:
        return "unclear"
    # An interrupted erasure has left old bytes. Its repetition must change no later event.
    person = await result_of(run(a.FindPerson(job), None))
    return "unclear" if person.positions else "erase"


async def _examine_copies(
    database: Backend,
    store_id: str,
    job: ErasePerson,
    run: Call,
    ask: Call,
    *,
    with_copies: bool | None,
) -> tuple[list[str], list[str]]:
    """Return the ids of the copies that need the erasure, and of the clean copies."""
    ids: dict[str, list[str]] = {"erase": [], "clean": [], "unclear": []}
    for copy in dict.fromkeys(await _list_copies(database, store_id, with_copies=with_copies)):
        examine = partial(_examine_copy, job, copy, with_copies=with_copies)
        if copy.store_id:
            with _name_copy(copy.store_id):
                store = await result_of(database.find(copy.store_id, None, None))
                verdict = await examine(store.run, store.ask)
        else:  # the caller may not read the copy, so the store's own events must do
            verdict = await examine(run, ask)
        ids[verdict].append(copy.store_id)
    return ids["erase"], ids["clean"]


def _check_choice(store_id: str, sharing: list[str], *, with_copies: bool | None) -> None:
    names = abridge({name or "a store that this token may not manage" for name in sharing}, 20)
    problem = f"These copies of store {store_id!r} have the person: {names}. Nothing was changed"
    if with_copies is None:
        choice = ". Pass with_copies=True to erase the person there too, or with_copies=False."
        raise ConflictError(problem + advice(choice, "person_in_copies"))
    if "" in sharing:
        raise AccessDenied(f"{problem}. Ask an administrator, or leave the copies unchanged.")


async def _erase_in_copies(database: Backend, job: ErasePerson, ids: list[str]) -> Sequence[str]:
    """Return the descriptions of the places that keep old data of these stores."""
    notes: list[str] = []
    for store_id in ids:
        with _name_copy(store_id):
            store = await result_of(database.find(store_id, None, None))
            notes += (await result_of(store.run(job, None))).copies
    return notes


@contextmanager
def _name_copy(store_id: str) -> Generator[None]:
    try:
        yield
    except PyesdbError as error:
        text = f"In the copy {store_id!r}: " + to_message(error)
        raise type(error)(text, **vars(error)) from error


async def read_person(store_id: str, job: ErasePerson, run: Call, ask: Call) -> list[RecordedEvent]:
    """Return the events that the job would change, without other people's declared fields."""
    positions: list[int] = (await result_of(run(a.FindPerson(job), None))).positions
    if not positions:
        raise NotFound(
            f"Store {store_id!r} has no event with data of this person. Check the store, the id "
            "and the streams."
        )
    events = await _read_events(ask, positions)
    if len(events) < len(positions):
        raise Unavailable("Events of the person were removed during the call. Try again.")
    return [_hide_others(job, event) for event in events]


def _hide_others(job: ErasePerson, event: RecordedEvent) -> RecordedEvent:
    declared = people.select_version(job.fields, event)
    roles = {entry.person for entry in declared}
    if len(roles) == 1 and not people.select_others(job.fields, event, job.person):
        return event  # without an id, it is in a named stream, as the person's order as a guest is
    own = people.select_person(job.fields, event, job.person)
    others = [entry for entry in declared if entry not in own]  # a guest's role has no id
    replacements = people.merge_replacements(others)
    for path in people.merge_replacements(own):
        replacements.pop(path, None)
    result = redact(event.data, raw_metadata(event), replacements)
    return event if result is None else replace(event, data=result.data, _metadata=result.metadata)


async def _read_events(ask: Call, positions: Sequence[int]) -> list[RecordedEvent]:
    """Read the events at increasing positions. An answer ends early if its events are large."""
    events: list[RecordedEvent] = []
    start = 0
    while page := list(positions[start : start + _PAGE_EVENTS]):
        answer: list[RecordedEvent] = await result_of(ask(q.EventsAt(page)))
        events += answer
        start += page.index(answer[-1].position) + 1 if answer else len(page)
    return events


async def count_erasures(database: Backend, store_id: str) -> ErasureCounts:
    """Return how many erasures the restore that created a store has kept and undone."""
    with suppress(PyesdbError):  # the restore has succeeded
        info = await result_of(database.administer(DescribeStore(store_id)))
        request = Audit(info.incarnation - 1, store_id, info.incarnation + 1)
        for creation in (await result_of(database.administer(request))).events:
            return ErasureCounts(**creation.json().get(ERASURES, {}))
    return ErasureCounts()
