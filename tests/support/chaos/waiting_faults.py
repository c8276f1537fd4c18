"""Faults that hit closed replicas while entries wait. Each returns when all nodes run again.

Afterwards, default reads through every node and the final comparison show any lost entry.
"""

import os
import time
from collections.abc import Callable, Sequence
from contextlib import suppress
from pathlib import Path
from random import Random

import pyesdb
from pyesdb.operations.cluster import describe
from tests.support.chaos.backups import save_replicas
from tests.support.chaos.closed_replicas import list_waiting_files, wait_for_waiting_file
from tests.support.chaos.combined import wait_until_well
from tests.support.chaos.erasing import Secret, check_erased, create_secret, erase, files_with, tell
from tests.support.chaos.faults import cut, flip
from tests.support.chaos.history import Broken, check_kept
from tests.support.chaos.load import OUTAGES, Load
from tests.support.chaos.nodes import START_S, Nodes
from tests.support.chaos.wellness import WAITING, find_ids

ATTEMPTS = 5
Damage = Callable[[Path, Random], object]


def _delete(path: Path, random: Random) -> None:
    del random
    path.unlink()


def _zero_tail(path: Path, random: Random) -> None:
    """The file's size has reached the disk, but not its last bytes."""
    size = path.stat().st_size
    cut(path, random)
    os.truncate(path, size)


def _append_garbage(path: Path, random: Random) -> None:
    with path.open("ab") as file:
        file.write(random.randbytes(random.randint(1, 100)))


_UNSYNCED: list[Damage] = [cut, _zero_tail, _delete]
"""What a power cut can do to a file that was not synced."""


def _damage(files: Sequence[Path], kinds: Sequence[Damage], random: Random) -> None:
    """Use each kind once before any is repeated."""
    order = random.sample(kinds, len(kinds))
    for number, file in enumerate(files):
        if file.stat().st_size:
            order[number % len(order)](file, random)


def _crash_with_waiting_files(
    nodes: Nodes, load: Load, names: Sequence[str], *, log: bool = True
) -> list[Path]:
    """Kill nodes at a moment when entries wait on them, and return those files."""
    for _ in range(ATTEMPTS):
        wait_for_waiting_file(nodes, load, names[0])
        nodes.crash(names, log=log)
        if files := [file for name in names for file in list_waiting_files(nodes.data(name))]:
            return files
        nodes.begin(names)  # the replica was opened just before the kill
        wait_until_well(nodes)
    raise Broken(f"{ATTEMPTS} kills of {names[0]} have left no file of waiting entries")


def damage_waiting_files(nodes: Nodes, load: Load, random: Random) -> str:
    """A node is killed, and finds its files cut, garbled or deleted."""
    name = random.choice(nodes.names)
    files = _crash_with_waiting_files(nodes, load, [name], log=random.random() < 0.5)
    _damage(files, [*_UNSYNCED, flip, _append_garbage], random)
    nodes.begin([name])
    return f"killed {name}, and damaged its {len(files)} waiting files"


def cut_power(nodes: Nodes, load: Load, random: Random) -> str:
    """All nodes lose unsynced ends of waiting files, and files that they had deleted return."""
    names = random.sample(nodes.names, len(nodes.names))
    earlier: dict[Path, bytes] = {}
    for name in names:
        wait_for_waiting_file(nodes, load, name)
        for file in list_waiting_files(nodes.data(name)):
            if file.parent.name in load.tenants.closing:
                with suppress(FileNotFoundError):
                    earlier[file] = file.read_bytes()
    time.sleep(random.uniform(2, 5))
    files = _crash_with_waiting_files(nodes, load, names)
    _damage(files, _UNSYNCED, random)
    returned = [file for file in earlier if file not in files and file.parent.exists()]
    for file in returned:
        file.write_bytes(earlier[file])
    nodes.begin(names)
    return f"cut all power: {len(files)} waiting files lost bytes, and {len(returned)} returned"


def back_up_killed_node(nodes: Nodes, load: Load, random: Random) -> str:
    """The backups of a stopped node have the events that wait on it."""
    name = random.choice(nodes.names)
    files = _crash_with_waiting_files(nodes, load, [name], log=False)
    files = [file for file in files if file.parent.name in load.stores]
    ids = find_ids(files)
    saved = save_replicas(nodes, name, [file.parent.name for file in files])
    check_kept([write for write in load.writes if write.id in ids], saved, f"the backup of {name}")
    nodes.begin([name])
    return (
        f"killed {name}, and backed up {len(files)} replicas with {len(ids)} plain waiting events"
    )


def find_home(nodes: Nodes, store: str) -> str:
    """The node to which clients send the calls of a store."""
    with pyesdb.open(nodes.address(), timeout=START_S) as db:
        return describe(db, store).stores[0].hosts[0]


def lose_home(nodes: Nodes, load: Load, random: Random) -> str:
    """The only node that has applied a store's newest entries loses its disk."""
    store = wait_for_waiting_file(nodes, load, random.choice(nodes.names))
    home = find_home(nodes, store)
    nodes.crash([home])
    nodes.wipe(home)
    time.sleep(random.uniform(0, 10))
    nodes.begin([home])
    wait_until_well(nodes)
    return f"lost the disk of {home}, the home of {store}"


def erase_waiting_entries(nodes: Nodes, load: Load, random: Random) -> str:
    """A scavenge and a purge of texts that wait. One erasure begins while that node is dead."""
    del load
    folders = {name: nodes.data(name) for name in nodes.names}
    is_purged_while_dead = random.random() < 0.5
    with pyesdb.open(nodes.address(1), timeout=START_S) as db:
        for purged in False, True:
            secret = create_secret(db, purged=purged)
            name = _tell_until_waiting(nodes, db, secret)
            if purged == is_purged_while_dead:
                nodes.crash([name], log=False)
                with suppress(*OUTAGES):
                    if erase(db, secret):
                        check_erased(secret, folders, lambda _: False)
                nodes.begin([name])
            _wait_for_erasure(db, secret)
            check_erased(secret, folders, lambda _: False)
    return "scavenged and purged texts that were in waiting files"


def _tell_until_waiting(nodes: Nodes, db: pyesdb.Database, secret: Secret) -> str:
    """Append a text until it is in a waiting file, and return the node that has the file."""
    end = time.monotonic() + START_S
    while time.monotonic() < end:
        time.sleep(1)
        for name in nodes.names:
            replica = nodes.data(name) / "stores" / secret.store
            if replica / WAITING in files_with(secret.text, replica):
                return name
        tell(db, secret)
    raise Broken(f"{secret} has reached no waiting file, so its erasure would prove nothing")


def _wait_for_erasure(db: pyesdb.Database, secret: Secret) -> None:
    end = time.monotonic() + 2 * START_S
    while time.monotonic() < end:
        with suppress(*OUTAGES):
            if erase(db, secret):
                return
        time.sleep(1)
    raise Broken(f"{secret} is not erased after {2 * START_S:.0f} s, though all nodes run")


WAITING_FAULTS: dict[str, Callable[[Nodes, Load, Random], str]] = {
    fault.__name__: fault
    for fault in (
        *(damage_waiting_files, cut_power, back_up_killed_node),
        *(lose_home, erase_waiting_entries),
    )
}
