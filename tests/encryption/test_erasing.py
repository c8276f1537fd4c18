"""An encrypted store is written anew under its key: no file is in plain text at any moment."""

from pathlib import Path
from typing import Any

import pytest

from pyesdb import NewEvent
from pyesdb.engine.node import scavenging
from pyesdb.engine.sqlite.compacting import Compactor
from tests.support.encryption.fixtures import Open
from tests.support.encryption.plaintext import SECRETS, fill, found_in

pytestmark = pytest.mark.encryption


def test_a_person_is_erased_also_from_a_restore(
    open_db: Open, data_dir: Path, tmp_path: Path
) -> None:
    fields = [{"type": "Issued", "person": "id", "personal": {"email": ""}}]
    db = open_db()
    store = db.create_store("x")
    store.append("needle-ada", NewEvent("Registered", {"email": "needle@x.org"}))
    store.append("a", NewEvent("Issued", {"id": "ada", "email": "needle@x.org"}))
    db.backup_store("x", tmp_path / "x.backup")
    store.erase_person("ada", streams=["needle-ada"], fields=fields, reason="asked")
    assert found_in(data_dir, [b"needle", b"Issued"]) == []
    restored = db.restore_backup(tmp_path / "x.backup", replace=True)
    assert [event.json()["email"] for event in restored.read_all(hidden=True)] == [""]
    assert restored.verify().ok
    assert found_in(data_dir, [b"needle", b"Issued"]) == []


def test_a_scavenge_leaves_no_plain_text(
    open_db: Open,
    keys: dict[str, Any],
    data_dir: Path,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    seen: list[list[str]] = []
    open_copy = Compactor._open_copy

    def looked(self: Compactor, aside: Path) -> object:
        seen.append([str(path) for path in found_in(data_dir, SECRETS)])
        return open_copy(self, aside)

    monkeypatch.setattr(Compactor, "_open_copy", looked)
    keys["y"] = keys["x"]
    with open_db() as db:
        store = db.create_store("x")
        fill(store)
        store.append("gone", [NewEvent("Gone", {"pad": "x" * 2000})] * 500)
        store.delete_stream("gone")
        result = store.scavenge()
        assert (result.events, result.erased) == (500, True)
        assert result.bytes > 1_000_000
        assert store.verify().ok
        assert len(store.read("needle-stream").to_list()) == 30
        monkeypatch.setattr(scavenging, "REWRITE_BYTES", 0)
        store.append("gone", [NewEvent("Gone", {"pad": "x" * 2000})] * 500)
        store.delete_stream("gone")
        assert not store.scavenge().erased
        db.backup_store("x", tmp_path / "x.backup")  # a copy that has to be cleaned itself
        assert (tmp_path / "x.backup").stat().st_size < 500_000
        assert db.restore_backup(tmp_path / "x.backup", as_="y").verify().ok
    assert seen == [[]]
    assert found_in(tmp_path, SECRETS) == []
