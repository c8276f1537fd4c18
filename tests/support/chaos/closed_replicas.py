"""Reads the stores whose replicas close between two appends, through every node.

Away from its store's home, a closed replica keeps entries in a file. A default read must see them.
"""

import time
from collections import Counter
from functools import partial
from pathlib import Path
from random import Random

from tests.support.chaos.history import Broken, Seen
from tests.support.chaos.load import OUTAGES, Load
from tests.support.chaos.nodes import START_S, Nodes
from tests.support.chaos.wellness import WAITING, find_ids, is_encrypted

PAUSE_S = 1.0
"""Between two reads through one node. A read opens a replica, and most should stay closed."""
_READ_S = 3.0


def list_waiting_files(directory: Path) -> list[Path]:
    """The files of waiting entries in a node's directory."""
    return sorted(directory.glob(f"stores/*/{WAITING}"))


def wait_for_waiting_file(nodes: Nodes, load: Load, name: str) -> str:
    """Wait until entries wait on a node, and return their store."""
    end = time.monotonic() + START_S
    while time.monotonic() < end:
        for file in list_waiting_files(nodes.data(name)):
            if file.parent.name in load.tenants.closing:
                return file.parent.name
        time.sleep(0.05)
    raise Broken(
        f"no entry has waited on {name} for {START_S:.0f} s, so the run would prove nothing"
    )


def check_not_plain(file: Path) -> None:
    """Raise Broken if a file of an encrypted replica shows an event."""
    if is_encrypted(file.parent) and (ids := find_ids([file])):
        raise Broken(f"{file} belongs to an encrypted store, and shows {min(ids)}")


class Readers:
    """A program for each machine. They add their default reads to `load.seen`."""

    def __init__(self, nodes: Nodes, load: Load) -> None:
        self._nodes = nodes
        self._load = load
        self.answers: Counter[str] = Counter()
        """How many reads each node has answered."""
        self.with_waiting: Counter[str] = Counter()
        """How many of them began while the node had waiting entries of their store."""

    def start(self) -> None:
        """Start the programs. They stop with the others."""
        for name in (*self._nodes.names, *self._nodes.spares):
            self._load.repeat(f"read-closed-{name}", partial(self.read, name), PAUSE_S)

    def wait_for_proof(self, seconds: float = START_S, *, shares: bool = True) -> str:
        """Raise Broken unless every node answers reads, and some reads meet waiting entries.

        Entries wait only if the cluster `shares` streams.
        """
        end = time.monotonic() + seconds
        while problem := self._find_gap(shares=shares):
            if time.monotonic() >= end:
                raise Broken(f"{problem}, so the run proves nothing about closed replicas")
            time.sleep(0.2)
        return (
            f"default reads of closed stores: {dict(self.answers)}; "
            f"with waiting entries: {dict(self.with_waiting)}"
        )

    def _find_gap(self, *, shares: bool) -> str:
        if silent := set(self._nodes.names) - self.answers.keys():
            return f"{min(silent)} has answered no read"
        if shares and not self.with_waiting:
            return "no read has met a file of waiting entries"
        return ""

    def read(self, name: str, random: Random) -> None:
        """Read one store through a node, if its machine is in use."""
        if name not in self._nodes.names:
            return
        store = self._choose_store(random)
        file = self._nodes.data(name) / "stores" / store / WAITING
        has_waiting = file.exists()
        check_not_plain(file)
        try:
            with self._nodes.open(name) as db:
                begin = time.monotonic()
                events = db.store(store).read(
                    "s", backwards=True, limit=1, missing_ok=True, timeout=_READ_S
                )
                version = next((event.version for event in events), -1)
                self._load.seen.append(Seen(store, "s", version, begin, time.monotonic()))
        except OUTAGES as error:
            self._load.errors[f"read of a closed store: {type(error).__name__}"] += 1
            return
        self.answers[name] += 1
        if has_waiting:
            self.with_waiting[name] += 1

    def _choose_store(self, random: Random) -> str:
        """Half of the reads follow the newest append, where a stale answer is most likely."""
        closing = self._load.tenants.closing
        recent = [wait.store for wait in self._load.tenants.waits[-50:] if wait.store in closing]
        if recent and random.random() < 0.5:
            return recent[-1]
        return random.choice(closing)
