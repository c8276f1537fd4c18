"""Encrypted stores on the nodes of a cluster."""

from collections.abc import Iterable, Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

import pytest

from pyesdb import AccessDenied, Unavailable
from pyesdb.cluster.upkeep import stuck_periods
from pyesdb.embedded.database import node_of
from tests.support.cluster.nodes import Nodes, log_servers
from tests.support.waiting import equals, until

SHOP_KEY, OTHER_KEY = "a1" * 32, "b2" * 32


@pytest.fixture
def keyed(data_dir: Path, program: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Nodes]:
    """Three nodes, each with the key of the store "shop"."""
    del program  # nats-server, which it skips without
    monkeypatch.setattr(stuck_periods, "GRACE_S", 0.2)
    nodes = Nodes(data_dir)
    nodes.keys = {name: {"shop": SHOP_KEY} for name in nodes.names}
    nodes.open()
    yield nodes
    nodes.discard()


def files_with(text: str, folders: Iterable[Path]) -> list[Path]:
    """The files that contain a text. Closing a file drops this process's locks on it."""
    found: list[Path] = []
    for path in [path for folder in folders for path in folder.rglob("*")]:
        with suppress(FileNotFoundError, IsADirectoryError):
            if text.encode() in path.read_bytes():
                found.append(path)
    return found


def all_folders(nodes: Nodes) -> list[Path]:
    """The directories of the nodes and of their nats-servers."""
    return [nodes.base, *[server.folder for server in log_servers()]]


def data_on(nodes: Nodes, name: str, store_id: str = "shop") -> list[Any] | None:
    """The data of stream "s" in one node's replica; None while the replica cannot be read."""
    with suppress(Unavailable, AccessDenied):
        store = nodes.databases[nodes.names.index(name)].store(store_id)
        return [event.json() for event in store.read("s", missing_ok=True)]
    return None


def wait_for_data(nodes: Nodes, data: list[Any], store_id: str = "shop", names: str = "") -> None:
    for name in names or nodes.names:
        until(lambda name=name: equals(data_on(nodes, name, store_id), data))


def take_key(nodes: Nodes, names: str, store_id: str = "shop") -> None:
    """Delete a key, and close the store's files, so that the nodes need the key again."""
    for name in names:
        del nodes.keys[name][store_id]
        if runtime := node_of(nodes.databases[nodes.names.index(name)]).running(store_id):
            until(runtime.files.close_if_idle)


def saved_files(base: Path) -> list[str]:
    """The nodes' saved periods."""
    return sorted(str(path.relative_to(base)) for path in base.glob("*/saved/[0-9]*"))
