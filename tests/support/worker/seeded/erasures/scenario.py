"""Two tenants erase data and go back in time, while processes are killed and disks are lost.

After each step, the reads, the files and the worker's rows must be as `StoreModel` says. Each event
has a unique value. A seed repeats the steps and their choices, but not the timing of the processes.
"""

import subprocess
import time
from collections.abc import Callable, Iterable, Sequence
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from random import Random
from typing import NamedTuple

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.operations.backup_catalog import identity_of
from tests.support.store_model import Backup, StoreModel
from tests.support.waiting import equals
from tests.support.worker.processes import wait_for
from tests.support.worker.seeded.erasures import application
from tests.support.worker.seeded.erasures.sites import Site

STEPS = (
    "erase_person", "redact", "tombstone", "scavenge",
    "set_back", "set_back", "restore_copy", "recover", "recover_copy",
    "lose_disks", "purge",
)  # fmt: skip
TENANTS = "t-0", "t-1"
PEOPLE = "ada", "bob", "cy"
INVOICES = "invoices"
"""The stream that all people share. `erase_person` only redacts its events."""
FIELDS = [{"type": "Issued", "person": "person", "personal": {"value": ""}}]
VALUE_PATTERN = r"mail-[0-9]+@example\.org"
KILL_SHARE = 0.3
"""Of the calls that can be repeated."""
KILL_WITHIN_S = 0.3
INTERRUPTIONS = pyesdb.Unavailable, pyesdb.OutcomeUnknown, pyesdb.ErasureUnconfirmed


class Event(NamedTuple):
    stream: str
    person: str
    value: str


class Moment(NamedTuple):
    """A state that can be restored: from a backup file, or from a time in the bucket."""

    source: Path | datetime
    backup: Backup[Event]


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
        self._model = StoreModel[Event]()
        self._moments: dict[str, list[Moment]] = {}
        self._tombstoned: set[str] = set()
        """The tenants that have a tombstone."""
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
        for tenant in TENANTS:
            self._create(tenant)
        for step in steps:
            start = time.monotonic()
            # Most steps concern one tenant, so that they meet each other.
            [tenant] = self._random.choices(TENANTS, (4, 1))
            self._notes = [step, tenant]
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

    def _create(self, tenant: str) -> None:
        self._db.create_store(tenant, allow_redaction=True)
        self._model.create(tenant)
        self._moments[tenant] = []
        for person in PEOPLE:
            for stream in f"customer-{person}", INVOICES, f"note-{next(self._numbers)}":
                self._append_to(tenant, stream, person)
        self._add_moment(tenant)

    def _append(self, tenant: str, number: int) -> None:
        """A person may return after an erasure. A note's name is never used for another stream."""
        for _ in range(number):
            person = self._random.choice(PEOPLE)
            note = self._random.choice([*self._list_notes(tenant), f"note-{next(self._numbers)}"])
            stream = self._random.choice([f"customer-{person}", INVOICES, note])
            self._append_to(tenant, stream, person)

    def _append_to(self, tenant: str, stream: str, person: str) -> None:
        types = {"customer": "Registered", INVOICES: "Issued", "note": "Noted"}
        value = f"mail-{next(self._numbers)}@example.org"
        event = NewEvent(types[stream.partition("-")[0]], {"person": person, "value": value})
        self._db.store(tenant).append(stream, event)
        self._model.append(tenant, [Event(stream, person, value)])

    def _list_notes(self, tenant: str) -> list[str]:
        streams = {event.stream for event in self._expect_events(tenant)}
        return sorted(stream for stream in streams if stream.startswith("note-"))

    def _find_appended(self, tenant: str, stream: str) -> set[Event]:
        return {event for event in self._model.appended[tenant] if event.stream == stream}

    def _add_moment(self, tenant: str) -> None:
        self._site.wait_until_shipped()
        if self._random.random() < 0.3:
            source = self._site.folder / f"{next(self._numbers)}.backup"
            self._db.backup_store(tenant, source)
        else:
            source = datetime.now(UTC)
            self._site.wait_until_shipped()
        self._moments[tenant].append(Moment(source, self._model.back_up(tenant)))

    def _choose_moment(self, tenant: str) -> Moment:
        index = self._random.randrange(len(self._moments[tenant]))
        self._notes.append(f"moment {index} of {len(self._moments[tenant])}")
        return self._moments[tenant][index]

    def _restore(self, tenant: str, moment: Moment, **options: object) -> None:
        if isinstance(moment.source, Path):
            self._db.restore_backup(moment.source, **options)
        else:
            operations.restore_store(self._db, tenant, at=moment.source, **options)

    # -- erasures

    def _erase_person(self, tenant: str, call: Callable[..., None] | None = None) -> None:
        person = self._random.choice(PEOPLE)
        self._notes.append(person)
        streams = [f"customer-{person}"]
        (call or self._call)(
            lambda: self._db.store(tenant).erase_person(
                person, streams=streams, fields=FIELDS, reason="asked", with_copies=False
            )
        )
        self._model.erasures[tenant].erase_person(
            redacted={e for e in self._find_appended(tenant, INVOICES) if e.person == person},
            deleted=self._find_appended(tenant, streams[0]),
        )

    def _redact(self, tenant: str) -> None:
        events = [event for event in self._expect_events(tenant) if event.value]
        event = self._random.choice(events[:5])  # most moments have the oldest events
        self._notes.append(event.value)
        selector = select.payload({"value": event.value})
        self._call(
            lambda: self._db.store(tenant).redact(selector, data={"value": ""}, reason="asked")
        )
        self._model.erasures[tenant].redact({event})

    def _tombstone(self, tenant: str) -> None:
        if not self._list_notes(tenant):
            self._append_to(tenant, f"note-{next(self._numbers)}", PEOPLE[0])
        stream = self._random.choice(self._list_notes(tenant))
        self._notes.append(stream)
        self._call(lambda: self._db.store(tenant).tombstone_stream(stream, missing_ok=True))
        self._model.erasures[tenant].delete(self._find_appended(tenant, stream))
        self._tombstoned.add(tenant)

    def _scavenge(self, tenant: str) -> None:
        def scavenge() -> None:
            store = self._db.store(tenant)
            wait_for(
                lambda: store.scavenge(rewrite=True).erased,
                lambda: f"{self._label}: {store.scavenge(rewrite=True)}",
            )

        self._call(scavenge)
        self._model.erasures[tenant].scavenge()

    def _purge(self, tenant: str) -> None:
        """A new tenant then gets the id."""

        def purge() -> None:
            self._db.remove_store(tenant, purge=True, with_copies=True)

        url = self._site.url
        store_ids = *self._model.copies[tenant], tenant
        for database in self._earlier_folders:  # no purge reaches these
            for store_id in store_ids:
                assert operations.erase_earlier_backup(self._db, store_id, url, database=database)
        self._call(purge)
        assert not set(store_ids) & set(self._db.list_stores()), self._label
        self._check_files(self._site.directories, _to_values(self._model.appended[tenant]))
        self._model.purge(tenant, with_copies=True)
        self._tombstoned.discard(tenant)
        self._wait_for_rows(tenant, [])
        self._create(tenant)

    # -- restores

    def _set_back(self, tenant: str, moment: Moment | None = None) -> None:
        moment = moment or self._choose_moment(tenant)
        self._call(lambda: self._restore(tenant, moment, replace=True))
        self._model.set_back(moment.backup)
        trashed = [store for store in self._db.trash() if store.store_id == tenant]
        if len(trashed) > len(self._model.list_trash(tenant)):  # the interrupted call had succeeded
            self._model.set_back(moment.backup)

    def _restore_copy(self, tenant: str) -> None:
        moment = self._choose_moment(tenant)
        copy_id = f"copy-{next(self._numbers)}"
        self._restore(tenant, moment, as_=copy_id, frozen=True)
        self._model.restore(moment.backup, copy_id)

    def _recover(self, tenant: str) -> None:
        self._db.remove_store(tenant)
        self._db.recover_store(tenant)
        self._model.remove(tenant)
        self._model.recover(tenant)

    def _recover_copy(self, tenant: str) -> None:
        """Recover the store that a set-back has replaced."""
        if not self._model.list_trash(tenant):
            self._set_back(tenant)
        if self._decide("after an erasure"):
            self._erase_person(tenant)
        copy_id = f"copy-{next(self._numbers)}"
        self._db.recover_store(tenant, as_=copy_id)
        self._model.recover(tenant, copy_id)

    def _lose_disks(self, tenant: str) -> None:
        self._site.wait_until_shipped()
        self._earlier_folders.append(identity_of(self._db))
        if self._decide("just after an erasure"):  # which is in the bucket when the call returns
            self._erase_person(tenant, lambda call: call())
        self._site.lose_disks()
        self._model = self._model.after_lost_disk(self._model)

    def _finish(self, _: str) -> None:
        for tenant in TENANTS:
            self._scavenge(tenant)
            self._set_back(tenant, self._moments[tenant][0])

    # -- checks

    def _check(self) -> None:
        for tenant in TENANTS:
            for store_id in tenant, *self._model.copies[tenant]:
                self._check_reads(store_id)
                folders = [directory / "stores" / store_id for directory in self._site.directories]
                self._check_files(folders, _to_values(self._model.erasures[store_id].gone))
            self._wait_for_rows(tenant, self._expect_events(tenant))

    def _expect_events(self, store_id: str) -> list[Event]:
        return self._model.read(store_id, lambda event: event._replace(value=""))

    def _check_reads(self, store_id: str) -> None:
        store = self._db.store(store_id)
        label = f"{self._label}: the reads of {store_id}"
        visible = store.read_all(hidden=False, consistency="linearizable")
        events = [Event(event.stream, **event.json()) for event in visible]
        expected = self._expect_events(store_id)
        assert events == expected, f"{label} differ: {set(events) ^ set(expected)}"
        hidden = {
            event.json()["value"]
            for event in store.read_all(consistency="linearizable", hidden=True)
        }
        erasures = self._model.erasures[store_id]
        forbidden = hidden & _to_values(erasures.gone | erasures.redacted)
        assert not forbidden, f"{label} have the hidden values {forbidden}"
        assert not store.verify().problems, label

    def _check_files(self, folders: Iterable[Path], values: set[str]) -> None:
        """The files of an encrypted store may show no value at all."""
        found = _find_values(folders)
        if not self._site.is_encrypted:
            found = {(path, value) for path, value in found if value in values}
        assert not found, f"{self._label}: files have {sorted(found)}"

    def _wait_for_rows(self, tenant: str, events: list[Event]) -> None:
        """The worker corrects the rows. Only a tombstone or a lost disk may need an operator."""
        may_need_operator = tenant in self._tombstoned or self._notes[0] == "lose_disks"
        erasures = self._model.erasures[tenant]
        undecided_streams = {event.stream for event in erasures.deleted & erasures.unscavenged}

        def are_right() -> bool:
            self._site.worker.check_running()
            behind = self._operator.behind(application.NAME, self._db)
            entries = [entry for entry in behind if entry.store_id == tenant]
            if may_need_operator and any(entry.loss for entry in entries):
                self._notes.append(f"rebuilt {tenant} after the loss {entries[0].loss}")
                self._operator.rebuild(
                    application.NAME, self._db, store_id=tenant, accept_loss=True
                )
                return False
            rows = application.read_rows(self._site.folder, tenant)
            rows = [row for row in rows if row[0] not in undecided_streams]
            return equals((rows, entries), (events, []))

        wait_for(are_right, lambda: f"{self._label}: the rows of {tenant} stay wrong")


def _to_values(events: Iterable[Event]) -> set[str]:
    return {event.value for event in events}


def _find_values(folders: Iterable[Path]) -> set[tuple[str, str]]:
    """Search in another process, because closing a file drops this process's locks on it."""
    command = ["grep", "-rsoaHE", VALUE_PATTERN, *folders]
    lines = subprocess.run(command, check=False, capture_output=True, text=True).stdout.splitlines()
    return {(path, value) for path, _, value in (line.rpartition(":") for line in lines)}
