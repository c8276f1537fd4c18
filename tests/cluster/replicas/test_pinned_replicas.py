"""A replica that its node should not host stays while a call reads its file."""

import time
from collections.abc import Callable
from pathlib import Path
from typing import Any

import msgspec
import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.api.sync.database import backend_of
from pyesdb.embedded.database import node_of
from pyesdb.engine.node import scavenging
from pyesdb.engine.node.backups import backup, copy
from pyesdb.engine.node.replicas.files import release_replica
from pyesdb.engine.sqlite.backup_format import read_manifest
from pyesdb.engine.store.checking import verify
from pyesdb.engine.store.reading import sql
from pyesdb.model.calls.administration import CompareBackup
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.placement import LONGEST_S, having, hosts
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


def is_backup_current(db: pyesdb.Database, folder: Path) -> bool:
    manifest = msgspec.json.encode(read_manifest(folder / "first"))
    return backend_of(db).administer(CompareBackup("shop", manifest))


READERS: dict[str, tuple[Any, str, Callable[[pyesdb.Database, Path], object]]] = {
    "copy": (backup, "try_repair", lambda db, _: db.copy_store("shop", "copy")),
    "selection": (
        copy, "try_repair", lambda db, _: db.copy_store("shop", "copy", select=select.stream("s")),
    ),
    "backup": (backup, "try_repair", lambda db, folder: db.backup_store("shop", folder / "second")),
    "comparison": (backup, "try_repair", is_backup_current),
    "verify": (verify, "verify", lambda db, _: db.store("shop").verify().ok),
    "scavenge": (scavenging, "scavenge", lambda db, _: db.store("shop").scavenge()),
    "sql": (sql, "_run_in_child", lambda db, _: db.store("shop").sql("SELECT * FROM events").rows),
}  # fmt: skip
"""The module and the function that a call reaches just before it opens the file, and the call."""


@pytest.mark.parametrize("reader", READERS)
def test_a_replica_leaves_only_after_its_reader(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, reader: str
) -> None:
    nodes.databases[0].create_store("shop").append("s", NewEvent("E"))
    until(lambda: equals(having(nodes, "shop"), set("abc")))
    may_leave = False
    for replication in nodes.replications:
        monkeypatch.setattr(replication, "is_redundant", lambda _: may_leave)
    nodes.databases[0].update_store("shop", replicas=1)
    nodes.catch_up()
    until(lambda: equals(len(hosts(nodes, "shop")), 1))
    outsider = min(set("abc") - hosts(nodes, "shop"))
    db = nodes.databases[nodes.names.index(outsider)]
    db.backup_store("shop", tmp_path / "first")
    node: Any = node_of(db)
    record = node.catalog.get("shop")
    module, name, call = READERS[reader]
    function = getattr(module, name)
    deletions: list[bool] = []

    def release_first(*arguments: Any, **options: Any) -> Any:
        nonlocal may_leave
        may_leave = True
        deletions.append(release_replica(node, record, time.monotonic() + LONGEST_S))
        return function(*arguments, **options)

    monkeypatch.setattr(module, name, release_first)
    assert call(db, tmp_path)
    assert set(deletions) == {False}
    until(lambda: equals(having(nodes, "shop"), hosts(nodes, "shop")))
