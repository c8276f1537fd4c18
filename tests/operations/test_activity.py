"""The figures behind `pyesdb top` and the metrics of a server."""

from dataclasses import replace
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.engine.node.summaries import cache
from pyesdb.operations.activity import sample


def reads(monkeypatch: pytest.MonkeyPatch) -> list[str]:
    """The stores whose figures are read from now on."""
    found: list[str] = []
    read: Any = cache.read_facts

    def noted(reader: Any, incarnation: int) -> Any:
        found.append(Path(reader.connection.filename).parent.name)
        return read(reader, incarnation)

    monkeypatch.setattr(cache, "read_facts", noted)
    return found


def test_the_statistics_match_the_stores(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data") as db:
        store = db.create_store("a")
        store.save_subscription("billing", pyesdb.select.everything)
        store.append("s", [pyesdb.NewEvent("E")] * 3)
        db.create_store("b")
        db.freeze_store("b")
        db.create_store("gone")
        db.remove_store("gone")
        first, second, _ = sample(db).stores
        stats = store.stats()
        assert (first.store_id, second.store_id, second.status) == ("a", "b", "frozen")
        assert first.events == stats.events == 3
        assert (first.position, first.bytes) == (stats.position, stats.bytes)
        assert first.file_bytes > 0
        (subscription,) = first.subscriptions
        assert (subscription.name, subscription.lag) == ("billing", 3)


def test_only_changed_stores_are_read(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    read = reads(monkeypatch)
    with pyesdb.open(tmp_path / "data") as db:
        db.create_store("a")
        db.create_store("b")
        sample(db)
        assert sorted(read) == ["a", "b", "default"]
        read.clear()
        db.store("b").append("s", pyesdb.NewEvent("E"))
        events = {store.store_id: store.events for store in sample(db).stores}
        assert (read, events["b"]) == (["b"], 1)


def test_statistics_keep_no_store_open(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """They would keep every store of a server open otherwise, for as long as it is monitored."""
    with pyesdb.open(tmp_path / "data") as db:
        runtime = db._backend.find("default", None, None).runtime  # type: ignore[attr-defined]
        db.store().append("s", pyesdb.NewEvent("E"))
        used = runtime.last_used_at
        sample(db)
        assert (runtime.last_used_at, runtime.files.is_open) == (used, True)
        assert runtime.files.close_if_idle()
        sample(db)  # closing has written the file
        assert runtime.files.close_if_idle()
        read = reads(monkeypatch)
        assert sample(db).stores[0].events == 1
        assert (read, runtime.files.is_open) == ([], False)


def test_a_damaged_store_is_reported_and_hides_no_other(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data") as db:
        db.create_store("a")
        db.create_store("b").append("s", pyesdb.NewEvent("E"))
    (tmp_path / "data" / "stores" / "a" / "store.db").write_bytes(b"damaged" * 1000)
    with pyesdb.open(tmp_path / "data") as db:
        sample(db)
        first, second, _ = sample(db).stores
    assert (first.status, second.events) == ("failed", 1)


def test_rates_are_per_second(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path / "data") as db:
        former = sample(db)
        db.store().append("s", [pyesdb.NewEvent("E")] * 10)
        db.create_store("new").append("s", pyesdb.NewEvent("E"))
        found = replace(sample(db), clock=former.clock + 2)
        assert found.rates(former) == {"default": 5}
        assert found.rates(None) == {}
