"""A program that erases texts all the time, and searches the nodes' files after each success."""

import os
import threading
import traceback
from collections import Counter, deque
from collections.abc import Callable, Generator, Mapping
from contextlib import contextmanager, suppress
from itertools import cycle
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

import pyesdb
from pyesdb import NewEvent
from pyesdb.operations.cluster import finish_erasure
from tests.support.chaos.history import Broken
from tests.support.chaos.load import OUTAGES
from tests.support.chaos.tenants import IDLE_S
from tests.support.purging import begin_purge

WAITING = 4
"""How many texts wait for their erasure, so that their stores move between nodes meanwhile."""
PAUSE_S = 1.0


class Secret(NamedTuple):
    """A text in its own store. If it is `purged`, the store's description has it, too."""

    store: str
    text: str
    purged: bool


def create_secret(db: pyesdb.Database, *, purged: bool) -> Secret:
    """Write a new text to a new store, whose replicas close at once."""
    secret = Secret(f"secret-{uuid4().hex[:8]}", uuid4().hex, purged)
    description = secret.text if purged else ""
    db.create_store(secret.store, description=description, idle_close_after=IDLE_S)
    tell(db, secret)
    return secret


def tell(db: pyesdb.Database, secret: Secret) -> None:
    """Append the text to its store."""
    db.store(secret.store).append("s", NewEvent("Told", {"text": secret.text}))


def erase(db: pyesdb.Database, secret: Secret) -> bool:
    """Begin or continue the erasure, and return whether the cluster confirms it."""
    if secret.purged:
        with suppress(pyesdb.StoreNotFound):  # an earlier attempt has removed it
            begin_purge(db, secret.store)
        return finish_erasure(db, secret.store)
    store = db.store(secret.store)
    with suppress(pyesdb.StreamDeleted):
        store.delete_stream("s")
    return store.scavenge(rewrite=True).erased


def files_with(text: str, folder: Path) -> list[Path]:
    """The files below a folder that contain a text. Files may come and go meanwhile."""
    found: list[Path] = []
    for place, _, names in os.walk(folder):
        for path in [Path(place, name) for name in names]:
            with suppress(FileNotFoundError):
                if path.is_file() and text.encode() in path.read_bytes():
                    found.append(path)
    return found


def check_erased(
    secret: Secret, folders: Mapping[str, Path], is_removed: Callable[[str], bool]
) -> None:
    """Raise Broken if a node has the text. No erasure reaches a node that was removed."""
    for name, folder in folders.items():
        if (found := files_with(secret.text, folder)) and not is_removed(name):
            raise Broken(f"{secret} was reported as erased, and is in {found[0]}")


class Eraser:
    """Scavenges and purges in turn. `folders` are the directories of all machines, by name."""

    def __init__(
        self, address: str, folders: Mapping[str, Path], is_removed: Callable[[str], bool]
    ) -> None:
        self._address, self._folders, self._is_removed = address, folders, is_removed
        self._stopped = threading.Event()
        self._waiting: deque[Secret] = deque()
        self._purged = cycle([False, True])
        self.answers: Counter[bool] = Counter()
        """How often an erasure was confirmed, and how often it was not."""
        self.failure = ""

    @contextmanager
    def running(self) -> Generator[None]:
        """Erase in a thread for the duration of a block."""
        with pyesdb.open(self._address) as db:
            thread = threading.Thread(target=self._run, args=(db,), name="erase", daemon=True)
            thread.start()
            try:
                yield
            finally:
                self._stopped.set()
            thread.join()
        if self.failure:
            raise Broken(self.failure)

    def _run(self, db: pyesdb.Database) -> None:
        try:
            while not self._stopped.wait(PAUSE_S):
                with suppress(*OUTAGES):
                    while len(self._waiting) < WAITING:
                        self._waiting.append(self._write(db))
                    tell(db, self._waiting[1])  # its replicas have closed by now
                    self._erase(db, self._waiting[0])
        except Exception as error:  # noqa: BLE001  (reported by the main thread)
            self.failure = f"{error}\n{traceback.format_exc()}"

    def _write(self, db: pyesdb.Database) -> Secret:
        secret = create_secret(db, purged=next(self._purged))
        if not any(files_with(secret.text, folder) for folder in self._folders.values()):
            raise Broken(f"the search does not find {secret}, so it would prove nothing")
        return secret

    def _erase(self, db: pyesdb.Database, secret: Secret) -> None:
        is_erased = erase(db, secret)
        self.answers[is_erased] += 1
        if is_erased:
            check_erased(secret, self._folders, self._is_removed)
            self._waiting.popleft()
