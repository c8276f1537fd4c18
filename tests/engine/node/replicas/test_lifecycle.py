"""The life of replicated stores on one node."""

from contextlib import nullcontext
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast
from uuid import UUID

import pytest

import pyesdb
from pyesdb import NewEvent, OutcomeUnknown, StoreRemoved
from pyesdb.embedded.database import node_of
from pyesdb.engine.log.contract import LogStatus, State
from pyesdb.engine.node.lifecycle import stores
from pyesdb.engine.node.replicas import files as replica_files
from tests.support.replicated.nodes import replicate


@pytest.mark.parametrize("ended", [True, False])
def test_two_threads_may_seal_a_store(ended: bool) -> None:
    """The first one to finish closes it while the other one waits."""
    node = SimpleNamespace(database="d")
    record = SimpleNamespace(store_id="a", incarnation=1, removal=2)

    def submit(command: Any, timeout_s: float) -> None:
        assert command.sealed
        assert timeout_s == 0
        raise OutcomeUnknown("store 'a' was removed", command_id=UUID(bytes=command.id))

    path = SimpleNamespace(exists=lambda: True)
    runtime: Any = SimpleNamespace(
        peek=lambda _: 0,
        submit=submit,
        path=path,
        health=SimpleNamespace(is_halted=False),
        end_error=StoreRemoved() if ended else None,
    )
    with nullcontext() if ended else pytest.raises(OutcomeUnknown):
        replica_files.seal(cast(Any, node), runtime, cast(Any, record), 0)


def test_a_damaged_store_can_be_removed(data_dir: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    replicate(monkeypatch)
    with pyesdb.open(data_dir) as db:
        db.create_store("a").append("s", NewEvent("E"))
    (data_dir / "stores" / "a" / "store.db").write_bytes(b"garbage" * 999)
    with pyesdb.open(data_dir) as db:
        db.remove_store("a")
        assert [trashed.store_id for trashed in db.trash()] == ["a"]
        assert not (data_dir / "stores" / "a").exists()


def test_a_store_whose_log_has_failed_can_be_removed_recovered_and_read(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replicate(monkeypatch)
    with pyesdb.open(data_dir) as db:
        incarnation = db.create_store("a").append("s", NewEvent("E")).token.incarnation
        logs: Any = node_of(db).replication
        stream = logs.streams[logs._records.of(incarnation).current.stream]
        stream.status = LogStatus(State.OPEN, error=pyesdb.StoreFailed("lost"))
        db.remove_store("a")
        assert [event.type for event in db.recover_store("a").read("s")] == ["E"]


@pytest.mark.slow
def test_creating_several_plain_stores_needs_no_barriers(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    replicate(monkeypatch)
    with pyesdb.open(data_dir) as db:
        db.save_template("plan", max_events=1)
        db.create_store("used")
        db.remove_store("used")
        node: Any = node_of(db)
        node.reconciler.stop()  # it may take a barrier at any time
        taken: list[float] = []
        monkeypatch.setattr(node.system, "catch_up", taken.append)

        def barriers(store_id: str, **options: Any) -> int:
            taken.clear()
            db.create_store(store_id, **options)
            return len(taken)

        monkeypatch.setattr(stores, "_RECENT_US", 1 << 60)
        assert barriers("plain", description="A tenant") == 0
        assert barriers("used") == barriers("a", template="plan") == barriers("b", replicas=1) == 1
        monkeypatch.setattr(stores, "_RECENT_US", -1)
        assert barriers("later") == 1
