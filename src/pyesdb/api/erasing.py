"""`erase_person`, and the erasures that a restore has repeated, written once for both APIs."""

from collections.abc import Awaitable, Callable, Iterable, Mapping
from contextlib import suppress
from typing import Any, cast
from uuid import UUID

from msgspec import to_builtins
from msgspec.structs import replace

from pyesdb.api import requests
from pyesdb.api.backend import OnProgress
from pyesdb.api.operation_warnings import Backend, warn
from pyesdb.api.typed import Types
from pyesdb.model import people
from pyesdb.model.calls import queries as q
from pyesdb.model.calls.administration import Audit, DescribeStore, ErasePerson, ExplainOtherCopies
from pyesdb.model.checks import check_bool
from pyesdb.model.continuous_backup import ERASURES, ErasureCounts
from pyesdb.model.errors import NotFound, PyesdbError, RequestError
from pyesdb.model.events import RecordedEvent
from pyesdb.model.names import check_target
from pyesdb.model.redaction import PersonalFields, build_personal_fields
from pyesdb.model.results import PersonErased
from pyesdb.runtime.concurrency.blocking import result_of

_KEYS = {"type", "person", "personal"}
Run = Callable[[ErasePerson, OnProgress | None], PersonErased | Awaitable[PersonErased]]
Read = Callable[[q.EventsAt], list[RecordedEvent] | Awaitable[list[RecordedEvent]]]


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
    run: Run,
    read: Read,
    on_progress: OnProgress | None,
) -> PersonErased:
    """Check that the classes can read the new values, run the job, and name the other copies."""
    copies = await result_of(database.administer(ExplainOtherCopies(store_id, is_purge=False)))
    if any(entry.version for entry in job.fields):  # these fields come from classes
        with suppress(NotFound):  # the job decides whether it records the erasure
            await _check_classes(job, run, read)
    result = await result_of(run(job, on_progress))
    if not job.dry_run:
        warn(copies)
    return replace(result, copies=(*result.copies, *copies))


async def _check_classes(job: ErasePerson, run: Run, read: Read) -> None:
    preview = replace(job, dry_run=True, elsewhere_ok=True)  # only the job searches all events
    plan = await result_of(run(preview, None))
    for position in plan.positions:
        for event in await result_of(read(q.EventsAt([position]))):
            fields = people.select_person(job.fields, event, job.person)
            requests.check_still_readable(event, people.merge_replacements(fields))


async def count_erasures(database: Backend, store_id: str) -> ErasureCounts:
    """Return how many erasures the restore that created a store has kept and undone."""
    with suppress(PyesdbError):  # the restore has succeeded
        info = await result_of(database.administer(DescribeStore(store_id)))
        request = Audit(info.incarnation - 1, store_id, info.incarnation + 1)
        for creation in (await result_of(database.administer(request))).events:
            return ErasureCounts(**creation.json().get(ERASURES, {}))
    return ErasureCounts()
