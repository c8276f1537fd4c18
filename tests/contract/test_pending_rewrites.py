"""Only a store whose own file has removed data asks for a rewrite."""

from pathlib import Path
from typing import Any

from pyesdb import NewEvent


def test_copies_and_restores_need_no_rewrite(db: Any, own_store: Any, tmp_path: Path) -> None:
    for stream in "kept", "gone":
        own_store.append(stream, NewEvent("T"))
    own_store.delete_stream("gone")
    own_store.scavenge(rewrite=False)
    copy, restored = f"{own_store.id}-copy", f"{own_store.id}-restored"
    db.copy_store(own_store.id, copy)
    db.backup_store(own_store.id, tmp_path / "backup")
    db.restore_backup(tmp_path / "backup", as_=restored)
    assert own_store.stats().needs_rewrite
    for store in db.store(copy), db.store(restored):
        assert not store.stats().needs_rewrite
        assert store.verify().ok
        store.delete_stream("kept")
        store.scavenge(rewrite=False)
        assert store.stats().needs_rewrite
