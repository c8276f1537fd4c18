"""Checks what "all is well" promises: all replicas are complete, and any one node may stop."""

import re
from collections.abc import Callable, Collection, Iterable, Mapping
from contextlib import suppress
from pathlib import Path

from pyesdb.cluster.members import REPLICAS
from pyesdb.engine.sqlite import cipher
from pyesdb.model.results import ClusterState
from tests.support.chaos.history import Broken, Write, group_acknowledged

WAITING = "waiting"
"""The file in which a closed replica keeps entries."""
_ID = re.compile(rb'\{"id": ?"([a-z0-9_-]+)"\}')


def is_well(state: ClusterState) -> bool:
    """Whether `pyesdb cluster status` would print "all is well"."""
    return state.ok


def check_replicas(
    hosts: Mapping[str, Collection[str]], writes: Iterable[Write], data: Callable[[str], Path]
) -> None:
    """Raise Broken unless the file of each host has every acknowledged event of `writes`.

    It reads the files, because a node would forward a read if it lacked the replica.
    """
    for store, ids in group_acknowledged(writes).items():
        if len(names := hosts.get(store, ())) < REPLICAS:
            raise Broken(f"all was well, but {store} has only the hosts {names}")
        for name in names:
            file = data(name) / "stores" / store / "store.db"
            if is_encrypted(file.parent):
                continue
            # A checkpoint may move an event while the first pass reads the files.
            if (missing := ids - _ids_in(file)) and (missing := missing - _ids_in(file)):
                raise Broken(
                    f"all was well, but {file} lacks {len(missing)} of {len(ids)} acknowledged "
                    f"events, such as {min(missing)}"
                )


def is_encrypted(replica: Path) -> bool:
    """Whether the folder of a replica belongs to an encrypted store."""
    return (replica / cipher.CHECK).exists()


def _ids_in(file: Path) -> set[str]:
    """The files are read in the order in which an event moves through them."""
    return find_ids([file.with_name(WAITING), file.with_name(f"{file.name}-wal"), file])


def find_ids(paths: Iterable[Path]) -> set[str]:
    """The ids of the events whose plain bytes are in these files, if the files exist."""
    ids: set[str] = set()
    for path in paths:
        with suppress(FileNotFoundError):
            ids.update([match.decode() for match in _ID.findall(path.read_bytes())])
    return ids


def stores_without_write(stores: Iterable[str], writes: Iterable[Write], since: float) -> set[str]:
    """The stores that have acknowledged no append that began after `since`."""
    return set(stores) - {
        write.store for write in writes if write.outcome == "stored" and write.begin > since
    }
