"""Loses all disks at each point of seeded set-backs, restores, purges and erasures.

A lost disk leaves only the bucket. So servers run with `wrap`, which copies the bucket after each
written or deleted object. `run` operates them, and then recovers a new database from each copy.
"""

import os
import shutil
import sys
from collections import defaultdict
from collections.abc import Callable, Generator, Sequence
from contextlib import contextmanager
from datetime import UTC, datetime
from itertools import count
from pathlib import Path
from random import Random
from typing import Any, NamedTuple
lazy import fcntl

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.cli.app import run_process
from pyesdb.engine.shipping.bucket import DirectoryBucket
from tests.support.store_model import Backup, StoreModel
from tests.support.waiting import equals, until

IDS = "acme", "globex", "zeta"
PEOPLE = "ada", "bob"
FIELDS = [{"type": "Issued", "person": "id", "personal": {"text": ""}}]
Contents = dict[str, list[str]]
"""The texts of each tenant."""


def wrap(folder: Path) -> list[str]:
    """The words before a server's command. The server must back up to `folder / "bucket"`."""
    for name in "bucket", "copies":
        (folder / name).mkdir(exist_ok=True)
    return [sys.executable, "-m", __name__, str(folder)]


@contextmanager
def lock_bucket(folder: Path) -> Generator[int]:
    """Keep all servers from changing the bucket. Yields the number of its copies."""
    with open(folder / "lock", "w", encoding="utf-8") as file:
        fcntl.flock(file, fcntl.LOCK_EX)
        yield len(os.listdir(folder / "copies"))


def serve(folder: Path) -> None:
    def copy_after(change: Callable[..., object]) -> Callable[..., object]:
        def change_and_copy(*arguments: object) -> object:
            with lock_bucket(folder) as number:
                result = change(*arguments)
                target = folder / "copies" / str(number)
                shutil.copytree(folder / "bucket", target, copy_function=os.link)
            return result

        return change_and_copy

    def delete_each(bucket: DirectoryBucket, names: Sequence[str]) -> None:
        for name in names:
            delete(bucket, [name])

    patched: Any = DirectoryBucket
    delete = copy_after(DirectoryBucket.delete)
    patched.create = copy_after(DirectoryBucket.create)
    patched.upload = copy_after(DirectoryBucket.upload)
    patched.delete = delete_each
    del sys.argv[1 : sys.argv.index("serve")]
    run_process(prog_name="pyesdb")


def read_tenants(db: pyesdb.Database, *, hidden: bool = False) -> Contents:
    return {
        store_id: [event.json()["text"] for event in db.store(store_id).read_all(hidden=hidden)]
        for store_id in db.list_stores()
        if store_id != "default"
    }


class State(NamedTuple):
    """The tenants after a step."""

    contents: Contents
    first_copy: int
    """The first copy that can have this state."""


class Operator:
    """Makes each call on a database and on the model. It waits for the bucket only at the start."""

    def __init__(
        self, db: pyesdb.Database, folder: Path, random: Random, ids: Sequence[str]
    ) -> None:
        self.db = db
        self.folder = folder
        self.random = random
        self.numbers = count()
        self.model = StoreModel[str]()
        self.states: list[State] = []
        self.backups: dict[str, Backup[str]] = {}
        self.remaining = {store_id: list(PEOPLE) for store_id in ids}
        self.promises = defaultdict[int, dict[str, int]](dict)
        """By copy and tenant: the state that a returned call has promised from that copy on."""
        self.erasing: set[tuple[int, str]] = set()
        """The copies that existed only while a tenant's erasure ran."""
        for store_id in ids:
            self.create(store_id)
        self.record(0)
        self.first_copy = self.wait_for_bucket()
        self.backup_time = datetime.now(UTC)

    def last_copy(self) -> int:
        with lock_bucket(self.folder) as number:
            return number - 1

    def url_of(self, copy: int) -> str:
        return (self.folder / "copies" / str(copy)).as_uri()

    def record(self, first_copy: int) -> None:
        contents = {id_: self.model.read(id_, lambda _: "") for id_ in self.model.live}
        self.states.append(State(contents, first_copy))

    @contextmanager
    def step(self, name: str) -> Generator[None]:
        first_copy = self.last_copy() + 1
        print(f"from copy {first_copy}: {name}")
        yield
        self.record(first_copy)
        assert read_tenants(self.db) == self.states[-1].contents

    def wait_for_bucket(self) -> int:
        """Return a copy that has the current state."""
        until(lambda: any(window.since for window in operations.backup_windows(self.db)))
        while True:
            copy = self.last_copy()
            with pyesdb.open(":memory:") as target:
                operations.restore_database(target, self.url_of(copy))
                if equals(read_tenants(target), self.states[-1].contents):
                    return copy
            until(lambda copy=copy: self.last_copy() > copy)

    # -- steps

    def create(self, store_id: str) -> None:
        store = self.db.create_store(store_id)
        self.model.create(store_id)
        for person in PEOPLE:
            texts = [f"{store_id} {person} {kind}" for kind in ("stream", "field")]
            store.append(person, NewEvent("Registered", {"text": texts[0]}))
            store.append("invoices", NewEvent("Issued", {"id": person, "text": texts[1]}))
            self.model.append(store_id, texts)
        self.db.backup_store(store_id, self.folder / f"{store_id}.backup")
        self.backups[store_id] = self.model.back_up(store_id)

    def append(self, store_id: str) -> None:
        text = f"text {next(self.numbers)}"
        with self.step(f"append to {store_id}"):
            self.db.store(store_id).append("s", NewEvent("E", {"text": text}))
            self.model.append(store_id, [text])

    def restore_backup(self, store_id: str, **options: Any) -> None:
        if self.random.random() < 0.5:
            self.db.restore_backup(self.folder / f"{store_id}.backup", **options)
        else:
            operations.restore_store(self.db, store_id, at=self.backup_time, **options)

    def set_back(self, store_id: str) -> None:
        with self.step(f"set back {store_id}"):
            self.restore_backup(store_id, replace=True)
            self.model.set_back(self.backups[store_id])

    def restore(self, store_id: str) -> None:
        target = self.random.choice([store_id, f"copy-{next(self.numbers)}"])
        if target == store_id:
            with self.step(f"remove {store_id}"):
                self.db.remove_store(store_id)
                self.model.remove(store_id)
        with self.step(f"restore {store_id} as {target}"):
            self.restore_backup(store_id, as_=target)
            self.model.restore(self.backups[store_id], target)

    def purge(self, store_id: str) -> None:
        with self.step(f"purge {store_id}"):
            self.db.remove_store(store_id, purge=True, with_copies=False)
            self.promises[self.last_copy()][store_id] = len(self.states)
            self.model.purge(store_id)

    def erase(self, store_id: str) -> None:
        person = self.remaining[store_id].pop(0)
        erasures = self.model.erasures[store_id]
        first_copy = self.last_copy() + 1
        with self.step(f"erase {person} in {store_id}"):
            self.db.store(store_id).erase_person(
                person, streams=[person], fields=FIELDS, reason="asked", with_copies=False
            )
            last_copy = self.last_copy()
            self.promises[last_copy][store_id] = len(self.states) + 1
            self.erasing |= {(copy, store_id) for copy in range(first_copy, last_copy)}
            erasures.erase_person(redacted=set(), deleted={f"{store_id} {person} stream"})
            self.record(first_copy)  # the stream is deleted before the redaction
            erasures.erase_person(redacted={f"{store_id} {person} field"}, deleted=set())

    # -- recoveries

    def recover(self, copy: int) -> tuple[Contents, Contents]:
        """Return the visible texts, and all texts."""
        url = self.url_of(copy)
        with pyesdb.open(":memory:") as target:
            for store_id, error in operations.restore_database(target, url).errors.items():
                if isinstance(error, pyesdb.ConflictError) and (copy, store_id) in self.erasing:
                    # A set-back has no base, and its erasure has begun. So an operator decides.
                    operations.restore_store(target, store_id, url=url, undo_erasures=True)
                else:  # a new store has no base, and `check_copies` knows if it may be absent
                    assert isinstance(error, pyesdb.StoreNotFound), f"{store_id} in copy {copy}"
            return read_tenants(target), read_tenants(target, hidden=True)

    def check_copies(self, last: int) -> None:
        """Each tenant has a state that it has had, and never an earlier one than before."""
        oldest = defaultdict[str, int](int)
        ids = {store_id for state in self.states for store_id in state.contents}
        for copy in range(self.first_copy, last + 1):
            visible, stored = self.recover(copy)
            for store_id in ids:
                oldest[store_id] = max(oldest[store_id], self.promises[copy].get(store_id, 0))
                possible = {
                    number: state.contents.get(store_id)
                    for number, state in enumerate(self.states)
                    if number >= oldest[store_id] and state.first_copy <= copy
                }
                texts = visible.get(store_id)
                assert texts in possible.values(), f"{store_id} in copy {copy}"
                oldest[store_id] = min(n for n in possible if possible[n] == texts)
                if (copy, store_id) not in self.erasing:  # only an erasure hides events here
                    assert stored.get(store_id) == texts, f"hidden in {store_id} in copy {copy}"


def run(db: pyesdb.Database, folder: Path, seed: str, *, times: int) -> None:
    """Run each operation once or twice. Most follow another one on the same tenant."""
    print(f"--seed {seed}")
    random = Random(seed)
    ids = IDS[: times + 1]  # the purges leave one tenant
    operator = Operator(db, folder, random, ids)
    steps = [operator.set_back, operator.restore, operator.purge, operator.erase] * times
    random.shuffle(steps)
    store_id = ""
    for step in steps:
        if store_id not in operator.model.live or random.random() < 0.25:
            store_id = random.choice([id_ for id_ in ids if id_ in operator.model.live])
        operator.append(store_id)
        step(store_id)
    operator.check_copies(operator.wait_for_bucket())


if __name__ == "__main__":
    serve(Path(sys.argv[1]))
