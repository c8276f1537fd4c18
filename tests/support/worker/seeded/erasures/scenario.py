"""Two tenants erase data and go back in time, while processes are killed and disks are lost.

After each step, the reads, the files and the worker's rows must be as `model` says. A seed repeats
the steps and their choices, but not the timing of the processes.
"""

import subprocess
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from random import Random

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.operations.backup_catalog import identity_of
from tests.support.waiting import equals
from tests.support.worker.processes import wait_for
from tests.support.worker.seeded.erasures import application
from tests.support.worker.seeded.erasures.model import INVOICES, Event, Moment, Tenant
from tests.support.worker.seeded.erasures.sites import Site

STEPS = (
    "erase_person", "redact", "tombstone", "scavenge",
    "set_back", "set_back", "restore_copy", "recover", "recover_copy",
    "lose_disks", "purge",
)  # fmt: skip
PEOPLE = "ada", "bob", "cy"
FIELDS = [{"type": "Issued", "person": "person", "personal": {"value": ""}}]
VALUE_PATTERN = r"mail-[0-9]+@example\.org"
KILL_SHARE = 0.3
"""Of the calls that can be repeated."""
KILL_WITHIN_S = 0.3
INTERRUPTIONS = pyesdb.Unavailable, pyesdb.OutcomeUnknown, pyesdb.ErasureUnconfirmed


def plan_steps(seed: str, repeats: int = 1) -> list[str]:
    """Each step at least once. The end leaves no excuse for an erased value."""
    random = Random(seed)
    steps = [step for _ in range(repeats) for step in random.sample(STEPS, len(STEPS))]
    return [*steps, "finish"]


class ErasureScenario:
    def __init__(self, site: Site, seed: str) -> None:
        self._site = site
        self._seed = seed
        self._random = Random(seed)
        self._numbers = count(1)
        self._tenants = {name: Tenant(name) for name in ("t-0", "t-1")}
        self._earlier_folders: list[str] = []
        """The ids of the databases whose disks were lost."""
        self._operator = application.create_worker(site.folder)
        self._notes: list[str] = []
        """This step, and its seeded choices."""

    @property
    def _db(self) -> pyesdb.Database:
        return self._site.db

    @property
    def _label(self) -> str:
        return f"seed {self._seed}, {', '.join(self._notes)}"

    def run(self, steps: Sequence[str]) -> None:
        for tenant in self._tenants.values():
            self._create(tenant)
        for step in steps:
            start = time.monotonic()
            # Most steps concern one tenant, so that they meet each other.
            [tenant] = self._random.choices(list(self._tenants.values()), (4, 1))
            self._notes = [step, tenant.id]
            try:
                self._append(tenant, 3)
                self._add_moment(tenant)
                self._append(tenant, 2)
                getattr(self, f"_{step}")(tenant)
                self._check()
            finally:
                print(f"{self._label}: {time.monotonic() - start:.1f} s")

    def _decide(self, note: str, probability: float = 0.5) -> bool:
        if is_chosen := self._random.random() < probability:
            self._notes.append(note)
        return is_chosen

    def _call(self, call: Callable[[], object]) -> None:
        """Make a call. If a kill ends it, repeat it as a user would."""
        if not self._decide("kill", KILL_SHARE):
            call()
            return
        with ThreadPoolExecutor(1) as pool:
            calling = pool.submit(call)
            time.sleep(self._random.uniform(0, KILL_WITHIN_S))
            if self._decide("of the worker", 0.3):
                self._site.worker.kill()
                self._site.worker.start()
            else:
                self._site.kill_and_restart(self._random)
        try:
            calling.result()
        except INTERRUPTIONS as error:
            self._notes.append(f"repeated after {type(error).__name__}")
            call()

    # -- events and moments

    def _create(self, tenant: Tenant) -> None:
        self._db.create_store(tenant.id, allow_redaction=True)
        for person in PEOPLE:
            for stream in f"customer-{person}", INVOICES, f"note-{next(self._numbers)}":
                self._append_to(tenant, stream, person)
        self._add_moment(tenant)

    def _append(self, tenant: Tenant, number: int) -> None:
        """A person may return after an erasure. A note's name is never used for another stream."""
        for _ in range(number):
            person = self._random.choice(PEOPLE)
            note = self._random.choice([*_list_notes(tenant), f"note-{next(self._numbers)}"])
            stream = self._random.choice([f"customer-{person}", INVOICES, note])
            self._append_to(tenant, stream, person)

    def _append_to(self, tenant: Tenant, stream: str, person: str) -> None:
        types = {"customer": "Registered", INVOICES: "Issued", "note": "Noted"}
        value = f"mail-{next(self._numbers)}@example.org"
        event = NewEvent(types[stream.partition("-")[0]], {"person": person, "value": value})
        self._db.store(tenant.id).append(stream, event)
        tenant.append(Event(stream, person, value))

    def _add_moment(self, tenant: Tenant) -> None:
        self._site.wait_until_shipped()
        if self._random.random() < 0.3:
            source = self._site.folder / f"{next(self._numbers)}.backup"
            self._db.backup_store(tenant.id, source)
        else:
            source = datetime.now(UTC)
            self._site.wait_until_shipped()
        tenant.moments.append(Moment(source, tenant.history))

    def _choose_moment(self, tenant: Tenant) -> Moment:
        index = self._random.randrange(len(tenant.moments))
        self._notes.append(f"moment {index} of {len(tenant.moments)}")
        return tenant.moments[index]

    def _restore(self, tenant: Tenant, moment: Moment, **options: object) -> None:
        if isinstance(moment.source, Path):
            self._db.restore_backup(moment.source, **options)
        else:
            operations.restore_store(self._db, tenant.id, at=moment.source, **options)

    # -- erasures

    def _erase_person(self, tenant: Tenant, call: Callable[..., None] | None = None) -> None:
        person = self._random.choice(PEOPLE)
        self._notes.append(person)
        streams = [f"customer-{person}"]
        (call or self._call)(
            lambda: self._db.store(tenant.id).erase_person(
                person, streams=streams, fields=FIELDS, reason="asked"
            )
        )
        tenant.erase_person(person)

    def _redact(self, tenant: Tenant) -> None:
        values = [event.value for event in tenant.events if event.value]
        value = self._random.choice(values[:5])  # most moments have the oldest events
        self._notes.append(value)
        selector = select.payload({"value": value})
        self._call(
            lambda: self._db.store(tenant.id).redact(selector, data={"value": ""}, reason="asked")
        )
        tenant.redact(value)

    def _tombstone(self, tenant: Tenant) -> None:
        if not _list_notes(tenant):
            self._append_to(tenant, f"note-{next(self._numbers)}", PEOPLE[0])
        stream = self._random.choice(_list_notes(tenant))
        self._notes.append(stream)
        self._call(lambda: self._db.store(tenant.id).tombstone_stream(stream, missing_ok=True))
        tenant.tombstone(stream)

    def _scavenge(self, tenant: Tenant) -> None:
        def scavenge() -> None:
            store = self._db.store(tenant.id)
            wait_for(
                lambda: store.scavenge(rewrite=True).erased,
                lambda: f"{self._label}: {store.scavenge(rewrite=True)}",
            )

        self._call(scavenge)
        tenant.unscavenged.clear()

    def _purge(self, tenant: Tenant) -> None:
        """A new tenant then gets the id."""

        def purge() -> None:
            self._db.remove_store(tenant.id, purge=True, with_copies=True)

        url = self._site.url
        for database in self._earlier_folders:  # no purge reaches these
            for store_id in *tenant.copies, tenant.id:
                assert operations.erase_earlier_backup(self._db, store_id, url, database=database)
        self._call(purge)
        assert not {tenant.id, *tenant.copies} & set(self._db.list_stores()), self._label
        values = {event.value for event in tenant.appended}
        self._check_files(self._site.directories, values)
        self._wait_for_rows(Tenant(tenant.id))
        self._tenants[tenant.id] = Tenant(tenant.id)
        self._create(self._tenants[tenant.id])

    # -- restores

    def _set_back(self, tenant: Tenant, moment: Moment | None = None) -> None:
        moment = moment or self._choose_moment(tenant)
        self._call(lambda: self._restore(tenant, moment, replace=True))
        tenant.set_back(moment.history)
        trashed = [store for store in self._db.trash() if store.store_id == tenant.id]
        if len(trashed) > len(tenant.trash):  # the interrupted call had succeeded
            tenant.set_back(moment.history)

    def _restore_copy(self, tenant: Tenant) -> None:
        moment = self._choose_moment(tenant)
        copy_id = f"copy-{next(self._numbers)}"
        self._restore(tenant, moment, as_=copy_id, frozen=True)
        tenant.add_copy(copy_id, moment.history)

    def _recover(self, tenant: Tenant) -> None:
        self._db.remove_store(tenant.id)
        self._db.recover_store(tenant.id)

    def _recover_copy(self, tenant: Tenant) -> None:
        """Recover the store that a set-back has replaced."""
        if not tenant.trash:
            self._set_back(tenant)
        if self._decide("after an erasure"):
            self._erase_person(tenant)
        copy_id = f"copy-{next(self._numbers)}"
        self._db.recover_store(tenant.id, as_=copy_id)
        tenant.add_copy(copy_id, tenant.trash.pop())

    def _lose_disks(self, tenant: Tenant) -> None:
        self._site.wait_until_shipped()
        self._earlier_folders.append(identity_of(self._db))
        if self._decide("just after an erasure"):  # which is in the bucket when the call returns
            self._erase_person(tenant, lambda call: call())
        self._site.lose_disks()
        for each in self._tenants.values():
            each.trash.clear()

    def _finish(self, _: Tenant) -> None:
        for tenant in self._tenants.values():
            self._scavenge(tenant)
            self._set_back(tenant, tenant.moments[0])

    # -- checks

    def _check(self) -> None:
        for tenant in self._tenants.values():
            for store in tenant, *tenant.copies.values():
                self._check_reads(store)
                folders = [directory / "stores" / store.id for directory in self._site.directories]
                self._check_files(folders, store.gone)
            self._wait_for_rows(tenant)

    def _check_reads(self, expected: Tenant) -> None:
        store = self._db.store(expected.id)
        label = f"{self._label}: the reads of {expected.id}"
        visible = store.read_all(hidden=False, consistency="linearizable")
        events = [Event(event.stream, **event.json()) for event in visible]
        assert events == expected.events, f"{label} differ: {set(events) ^ set(expected.events)}"
        hidden = {
            event.json()["value"]
            for event in store.read_all(consistency="linearizable", hidden=True)
        }
        forbidden = hidden & (expected.gone | expected.blanked)
        assert not forbidden, f"{label} have the hidden values {forbidden}"
        assert not store.verify().problems, label

    def _check_files(self, folders: Iterable[Path], values: set[str]) -> None:
        """The files of an encrypted store may show no value at all."""
        found = _find_values(folders)
        if not self._site.is_encrypted:
            found = {(path, value) for path, value in found if value in values}
        assert not found, f"{self._label}: files have {sorted(found)}"

    def _wait_for_rows(self, tenant: Tenant) -> None:
        """The worker corrects the rows. Only a tombstone or a lost disk may need an operator."""
        may_need_operator = tenant.tombstones or self._notes[0] == "lose_disks"
        undecided = tenant.dropped & tenant.unscavenged
        undecided_streams = {e.stream for e in tenant.appended if e.value in undecided}

        def are_right() -> bool:
            self._site.worker.check_running()
            behind = self._operator.behind(application.NAME, self._db)
            entries = [entry for entry in behind if entry.store_id == tenant.id]
            if may_need_operator and any(entry.loss for entry in entries):
                self._notes.append(f"rebuilt {tenant.id} after the loss {entries[0].loss}")
                self._operator.rebuild(
                    application.NAME, self._db, store_id=tenant.id, accept_loss=True
                )
                return False
            rows = application.read_rows(self._site.folder, tenant.id)
            rows = [row for row in rows if row[0] not in undecided_streams]
            return equals((rows, entries), (tenant.events, []))

        wait_for(are_right, lambda: f"{self._label}: the rows of {tenant.id} stay wrong")


def _list_notes(tenant: Tenant) -> list[str]:
    return sorted({event.stream for event in tenant.events if event.stream.startswith("note-")})


def _find_values(folders: Iterable[Path]) -> set[tuple[str, str]]:
    """Search in another process, because closing a file drops this process's locks on it."""
    command = ["grep", "-rsoaHE", VALUE_PATTERN, *folders]
    lines = subprocess.run(command, check=False, capture_output=True, text=True).stdout.splitlines()
    return {(path, value) for path, _, value in (line.rpartition(":") for line in lines)}
