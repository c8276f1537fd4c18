"""An operator's random steps around one continuous backup, and a check of every claim after each.

The expected states come from `StoreModel`, and the live database must have each of them. Each
event has a unique text, so a search of all objects shows whether an erasure is true.
"""

import re
import shlex
import shutil
from collections.abc import Callable
from contextlib import suppress
from copy import deepcopy
from datetime import datetime, timedelta
from functools import partial
from itertools import count, pairwise
from pathlib import Path
from random import Random
from typing import NamedTuple

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.engine.shipping import bases, packing
from pyesdb.engine.shipping.local_stores import LocalStores
from pyesdb.engine.store.writing import journal
from pyesdb.operations.backup_catalog import identity_of
from tests.support.cli.fixtures import Answer, run_here
from tests.support.clock import Clock
from tests.support.purging import begin_erasure, begin_purge
from tests.support.shipping import (
    after_each_call,
    bucket_content,
    contents_of_objects,
    files_in,
    texts_in,
)
from tests.support.store_model import StoreModel

IDS = "acme", "globex", "zeta"
DAY = timedelta(days=1)
WINDOWS = {"3s": timedelta(seconds=3), "6min": timedelta(minutes=6), "9d": 9 * DAY, "90d": 90 * DAY}
REDACTED = "***"


class Content(NamedTuple):
    texts: list[str]
    max_events: int | None


class Moment(NamedTuple):
    """The live database after a step."""

    time: datetime
    model: StoreModel[str]
    stores: dict[str, Content]
    incarnations: dict[str, int]


class Killed(BaseException):
    """Stands for the end of a process."""


def kill_after(share: float, done: int, total: int) -> None:
    if done > share * total:
        raise Killed


def contents_of(db: pyesdb.Database) -> dict[str, Content]:
    return {
        store_id: Content(texts_in(db.store(store_id)), db.get_store_config(store_id).max_events)
        for store_id in db.list_stores()
    }


def expected_contents(model: StoreModel[str]) -> dict[str, Content]:
    contents = {}
    for store_id, store in model.live.items():
        max_events, _ = model.find_setting(store, "max_events")
        contents[store_id] = Content(model.read(store_id, lambda _: REDACTED), max_events)
    return contents


def covers(window: operations.BackupWindow, time: datetime) -> bool:
    if window.since is None or window.until is None:
        return False
    is_in_gap = any(start < time < end for start, end in window.gaps)
    return window.since <= time <= window.until and not is_in_gap


class World:
    """Production, its bucket, and what has been claimed about them."""

    def __init__(self, folder: Path, clock: Clock, random: Random) -> None:
        self.folder, self.clock, self.random, self.numbers = folder, clock, random, count()
        self.bucket = folder / "bucket"
        self.url = self.bucket.as_uri()
        self.scratch = pyesdb.open(folder / "scratch", durability="os")
        self.model = StoreModel[str]()
        self.model.create("default")
        self.erased: set[str] = set()
        """The texts whose erasure was confirmed."""
        self.window = 90 * DAY
        """The promised window."""
        self.shorter: tuple[timedelta, datetime] | None = None
        """A shorter window, with the time from which it may apply."""
        self.open_disk()
        self.change_template()
        self.begin_folder()
        for store_id in IDS:
            self.append(store_id)
        self.ship("--window", "90d")

    def open_disk(self) -> None:
        self.data = self.folder / f"disk-{next(self.numbers)}"
        self.db = pyesdb.open(self.data, durability="os")
        self.redacted: dict[str, int] = {}
        """The redacted and scavenged texts, each with the incarnation that has lost it."""
        self.runs: list[datetime] = []

    def begin_folder(self) -> None:
        self.moments: list[Moment] = []
        self.shipped: list[Moment] = []
        """The moments at which the bucket was claimed to be up to date."""
        self.promised: set[tuple[int, datetime]] = set()
        """The incarnations and times that a window has shown, and that nothing has erased."""
        self.redacted_at: dict[str, datetime] = {}
        """By text. A restore to an earlier time repeats these redactions."""

    def close(self) -> None:
        self.db.close()
        self.scratch.close()

    def command(self, *words: str) -> Answer:
        return run_here(*words, "--data", str(self.data))

    def folder_name(self) -> str:
        return operations.backup_status(self.db).folder or identity_of(self.db)

    def record(self) -> Moment:
        incarnations = {id_: info.incarnation for id_, info in self.db.list_stores().items()}
        stores = expected_contents(self.model)
        assert contents_of(self.db) == stores
        moment = Moment(self.clock.now, deepcopy(self.model), stores, incarnations)
        self.moments = [*(old for old in self.moments if old.time < moment.time), moment]
        return moment

    def pick_store(self) -> str:
        """The id of an existing store with a text that is not redacted."""
        self.append(store_id := self.random.choice(IDS))
        self.record()
        self.clock.move(seconds=1)
        return store_id

    # -- steps

    def steps(self) -> list[Callable[[], object]]:
        return [
            *[self.append] * 3,
            *[self.ship] * 4,
            *[self.wait_and_ship] * 4,
            *[self.set_back, self.redact, self.purge] * 2,
            *(self.change_template, self.remove, self.erase, self.neglect, self.unmount),
            *(self.mistype_window, self.use_copy, self.lose_folder_to_copy),
            *[self.lose_disk, self.write_in_order] * 2,
        ]

    def append(self, store_id: str = "") -> str:
        store_id, text = store_id or self.random.choice(IDS), f"<text-{next(self.numbers)}>"
        if store_id not in self.model.live:
            self.db.create_store(store_id, template="gold", allow_redaction=True)
            self.model.create(store_id, "gold")
        self.db.store(store_id).append("s", NewEvent("E", text.encode()))
        self.model.append(store_id, [text])
        return text

    def write_in_order(self) -> None:
        """A program writes to two stores in turn during a round. Any pack may be the last."""
        ids, writes = self.random.sample(IDS, 2), list[tuple[str, str]]()
        packs: set[Path] = set()

        def write() -> None:
            for store_id in ids if len(writes) < 40 else ():
                self.clock.move(seconds=1)
                writes.append((store_id, self.append(store_id)))

        def check() -> None:
            if (names := set(self.bucket.rglob("pack.*"))) - packs:
                packs.update(names)
                self.check_order(writes)

        write()
        if self.random.random() < 0.5:
            journal.clear(self.data / "stores" / self.random.choice(ids))
        with pytest.MonkeyPatch.context() as patch:
            patch.setattr(packing, "PACK_BYTES", self.random.choice([1, packing.PACK_BYTES]))
            after_each_call(patch, LocalStores, "read_state", write)
            after_each_call(patch, bases, "write_base", write)
            after_each_call(patch, packing.PackWriter, "write", check)
            self.command("backup", "ship", self.url, "--once")
        self.ship()

    def change_template(self) -> None:
        settings = {"max_events": 1000 + next(self.numbers)}
        self.db.save_template("gold", **settings)
        self.model.save_template("gold", settings)

    def remove(self, store_id: str = "") -> None:
        store_id = store_id or self.pick_store()
        self.db.remove_store(store_id)
        self.model.remove(store_id)

    def ship(self, *options: str) -> Answer:
        """Exit code 0 claims that the bucket restores the current state."""
        answer = self.command("backup", "ship", self.url, "--once", *options)
        assert answer.code == 0, answer
        self.runs.append(self.clock.now)
        self.shipped.append(moment := self.record())
        with pyesdb.open(":memory:") as target:
            report = operations.restore_database(target, self.url, database=self.folder_name())
            assert (report.errors, contents_of(target)) == ({}, moment.stores)
            assert target.templates() == self.db.templates()
        return answer

    def wait_and_ship(self) -> None:
        self.append()
        self.record()
        self.clock.move(days=self.random.choice([1, 8, 8]))
        self.ship()

    def neglect(self) -> None:
        """The shipper's job dies."""
        self.append()
        self.record()
        self.clock.move(seconds=self.longest_wait().total_seconds() + 60)

    def unmount(self) -> None:
        self.append()
        aside = self.bucket.rename(self.folder / "unmounted")
        self.bucket.mkdir()
        assert self.command("backup", "ship", self.url, "--once").code
        self.bucket.rmdir()
        aside.rename(self.bucket)

    def mistype_window(self) -> None:
        value = self.random.choice(list(WINDOWS))
        answer = self.ship("--window", value)
        if WINDOWS[value] < self.window:
            assert "window shrinks" in answer.err
        self.check_windows()
        self.clock.move(hours=20)
        if WINDOWS[value] < DAY or WINDOWS[value] > self.window:
            self.ship("--window", "90d")
            self.window, self.shorter = 90 * DAY, None
        elif WINDOWS[value] < self.window:
            self.shorter = WINDOWS[value], self.clock.now + timedelta(hours=4)

    def redact(self) -> str:
        store = self.db.store(store_id := self.pick_store())
        events = [event for event in store.read("s") if event.data != REDACTED.encode()]
        event = self.random.choice(events)
        store.redact(event.position, whole_data=REDACTED.encode(), reason="test")
        self.model.erasures[store_id].redact({event.data.decode()})
        self.redacted_at[event.data.decode()] = self.clock.now
        if self.random.random() < 0.7:  # otherwise the scavenge causes a gap
            self.ship()
            self.clock.move(seconds=1)
        assert store.scavenge().erased
        self.model.erasures[store_id].scavenge()
        self.redacted[event.data.decode()] = store.info().incarnation
        return store_id

    def set_back(self) -> None:
        """Restore a store under its own id. It gets the events and settings of that time."""
        store_id = self.pick_store()
        self.ship()
        self.clock.move(seconds=1)
        self.change_template()
        incarnation = self.db.list_stores()[store_id].incarnation
        (window,) = [w for w in operations.backup_windows(self.db) if w.incarnation == incarnation]
        covered = [moment for moment in self.shipped if covers(window, moment.time)]
        moment = self.random.choice(covered or self.shipped[-1:])  # it ends at the last change
        self.remove(store_id)
        self.record()  # the restore may first ship this state
        self.clock.move(seconds=1)
        operations.restore_store(self.db, store_id, at=moment.time)
        self.model.restore(moment.model.back_up(store_id))

    def purge(self) -> None:
        store_id = self.pick_store()
        answer = self.command("store", "remove", store_id, "--purge", "--yes", "--json")
        (result,) = answer.documents
        self.confirm_erasure(store_id, set(), is_confirmed=not result.get("kept_by_backup"))
        self.model.purge(store_id)

    def erase(self) -> None:
        store_id = self.redact()
        self.record()
        self.clock.move(seconds=1)
        is_confirmed = self.command("backup", "erase", store_id, "--yes").code == 0
        kept = set(texts_in(self.db.store(store_id)))
        for trashed in self.db.trash():  # a set-back has left the texts there
            if trashed.store_id == store_id:
                begin_erasure(self.db, store_id, trashed.incarnation)
        self.confirm_erasure(store_id, kept, is_confirmed=is_confirmed)

    def confirm_erasure(self, store_id: str, kept: set[str], *, is_confirmed: bool) -> None:
        """If the erasure was not confirmed, do what its explanation says."""
        if not is_confirmed:
            advice = " ".join(operations.explain_backup_erasure(self.db, store_id))
            for words in re.findall(r"`pyesdb (backup erase .*?)`", advice):
                assert self.command(*shlex.split(words), "--yes").code == 0
            assert operations.finish_backup_erasure(self.db, store_id)
        self.erased |= self.model.appended[store_id] - kept
        incarnations = {moment.incarnations.get(store_id) for moment in self.moments}
        self.promised = {(key, time) for key, time in self.promised if key not in incarnations}

    def open_copy(self) -> pyesdb.Database:
        path = shutil.copytree(self.data, self.folder / f"copy-{next(self.numbers)}")
        return pyesdb.open(path, durability="os")

    def use_copy(self) -> None:
        """Staging gets a copy of the directory, and erases a tenant."""
        store_id, before = self.pick_store(), files_in(self.bucket)
        with self.open_copy() as copy:
            assert not operations.erase_backups(copy, store_id)
            begin_purge(copy, store_id)
            assert not operations.finish_backup_erasure(copy, store_id)
        assert files_in(self.bucket) == before

    def lose_folder_to_copy(self) -> None:
        """A copy is started with production's URL, and production takes the backup back."""
        store_id = self.pick_store()
        with self.open_copy() as copy:
            copy.store(store_id).append("s", NewEvent("E", b"of the copy"))
            operations.ship(copy, self.url)
        self.clock.move(seconds=1)
        assert self.command("backup", "ship", self.url, "--once").code
        before = files_in(self.bucket)
        self.begin_folder()
        self.ship("--take-back")
        assert before.items() <= files_in(self.bucket).items()

    def lose_disk(self) -> None:
        """Any state since the last claim may come back. The next disaster may follow at once."""
        possible = [m for m in self.moments if m.time >= self.shipped[-1].time]
        for _ in range(self.random.choice([1, 2])):
            self.db.close()
            if self.random.random() < 0.5:
                with pyesdb.open(":memory:") as empty:  # a server without the option
                    operations.ship(empty, self.url)
            self.open_disk()
            kill = partial(kill_after, self.random.uniform(0.3, 1.2))
            with suppress(Killed):
                operations.restore_if_empty(self.db, self.url, on_progress=kill)
            operations.restore_if_empty(self.db, self.url)
            restored = contents_of(self.db), self.db.templates()
            matches = [m for m in possible if (m.stores, m.model.templates) == restored]
            assert matches, restored
        self.model = self.model.after_lost_disk(matches[-1].model)
        self.begin_folder()
        if self.shorter is not None:  # the successor may have the shorter window at once
            self.window, self.shorter = self.shorter[0], None
        self.ship()

    # -- claims

    def longest_wait(self) -> timedelta:
        """An upper bound of the time for which a check may pass over a waiting change."""
        intervals = [later - earlier for earlier, later in pairwise(self.runs)]
        return max([DAY, *(2 * interval for interval in intervals[-9:])])

    def check(self) -> None:
        self.record()
        for path, content in contents_of_objects(self.bucket).items():
            texts = [text for text in self.erased if text.encode() in content]
            assert not texts, f"{path} has {texts}. The current folder is {self.folder_name()}."
        self.check_status()
        self.check_windows()

    def check_order(self, writes: list[tuple[str, str]]) -> None:
        """A restore with a write has each earlier one, unless it reports that store's loss."""
        with pyesdb.open(":memory:") as target:
            report = operations.restore_database(target, self.url, database=self.folder_name())
            texts = {text for content in contents_of(target).values() for text in content.texts}
        reported = {id_ for id_, error in report.errors.items() if "no base" in str(error)}
        reported |= {s.store_id for s in report.stores if "lacks changes" in str(s.warnings)}
        last = max((n for n, (_, text) in enumerate(writes) if text in texts), default=0)
        assert {store_id for store_id, text in writes[:last] if text not in texts} <= reported

    def check_status(self) -> None:
        """If the checks pass, the bucket has everything that is older than the longest wait."""
        limit = self.clock.now - self.longest_wait()
        if not (old := [m for m in self.moments if self.shipped[-1].time < m.time < limit]):
            return
        possible = [m.stores for m in self.moments if m.time >= old[-1].time]
        with pyesdb.open(":memory:") as target:
            operations.restore_database(target, self.url, database=self.folder_name())
            if contents_of(target) not in possible:
                assert self.command("backup", "status").code
                assert self.command("backup", "test").code
                assert run_here("doctor", str(self.data)).code

    def check_windows(self) -> None:
        """Each time in a window is restored exactly, and stays there for as long as promised."""
        if self.shorter is not None and self.clock.now >= self.shorter[1]:
            self.window, self.shorter = self.shorter[0], None
        windows = {window.incarnation: window for window in operations.backup_windows(self.db)}
        shown = {
            (key, moment.time): (store_id, moment.stores[store_id])
            for moment in self.moments
            for store_id, key in moment.incarnations.items()
            if key in windows and covers(windows[key], moment.time)
        }
        cutoff = self.clock.now - self.window
        assert not {each for each in self.promised if each[1] >= cutoff} - shown.keys()
        self.promised = set(shown)
        (_, time), (store_id, expected) = self.random.choice(list(shown.items()))
        target, source = f"check-{next(self.numbers)}", self.folder_name()
        operations.restore_store(
            self.scratch, store_id, at=time, as_=target, url=self.url, database=source
        )
        for found, text in zip(texts_in(self.scratch.store(target)), expected.texts, strict=True):
            assert found in self.list_restorable(text), (found, text)

    def list_restorable(self, text: str) -> list[str]:
        """What the bucket may give for a text. It may lack a redaction until the next claim."""
        if text not in self.redacted_at:
            return [text]
        return [REDACTED] if self.redacted_at[text] <= self.shipped[-1].time else [text, REDACTED]

    def check_ageing(self) -> None:
        """After the window and a week, the folder has no text that a live store has lost."""
        self.ship("--window", "2d")
        for _ in range(3):
            self.clock.move(days=5)
            for store_id in IDS:
                self.append(store_id)
            self.ship()
        live = {info.incarnation for info in self.db.list_stores().values()}
        content = bucket_content(self.bucket / self.folder_name())
        assert not [
            text for text, key in self.redacted.items() if key in live and text.encode() in content
        ]


def run_world(folder: Path, clock: Clock, seed: int) -> None:
    """Run each kind of step in a random order, and then a set-back whose redaction ages out."""
    random = Random(seed)
    world = World(folder, clock, random)
    try:
        steps = world.steps()
        random.shuffle(steps)
        for step in *steps, *[world.set_back] * 2, *[world.redact] * 3:
            print(seed, clock.now, step.__name__)
            clock.move(seconds=10)
            step()
            world.check()
        world.check_ageing()
    finally:
        world.close()
