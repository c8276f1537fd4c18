"""The record of a restored store is bounded, survives its catalog, and trusts no file."""

import shutil
from pathlib import Path

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import HistoryChanged, NewEvent
from pyesdb.engine.node.catalog import ancestors
from pyesdb.operations import add_token, rebuild_catalog
from tests.support.earlier_catalogs import catalogs_beginning_after
from tests.support.server.tools import serving


def test_only_the_newest_entries_are_kept(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(ancestors, "ANCESTORS_MAX", 2)
    with pyesdb.open(":memory:") as db:
        db.create_store("s0")
        copies = [db.copy_store(f"s{n}", f"s{n + 1}") for n in range(3)]
        assert [shared.store_id for shared in copies[-1].info().continues] == ["s1", "s2"]


def test_a_rebuilt_catalog_has_the_record(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path, durability="os") as db:
        db.store().append("s", NewEvent("E"))
        (before,) = db.copy_store("default", "copy").info().continues
    shutil.rmtree(tmp_path / "stores" / "$system")
    rebuild_catalog(tmp_path)
    with pyesdb.open(tmp_path) as db:
        assert db.store("copy").info().continues == (before,)


@pytest.mark.parametrize(
    "entry",
    [{"incarnation": 2**64}, {"created": 2**62}, {"position": -1}, {"store_id": "x" * 64}],
)
def test_a_row_with_an_impossible_value_is_ignored(entry: dict[str, object]) -> None:
    valid = ancestors.Ancestor("acme", 5, 6, 7)
    assert ancestors.from_meta_rows({"created": 9, **ancestors.to_meta_rows(9, (valid,))})
    invalid = replace(valid, **entry)
    assert not ancestors.from_meta_rows({"created": 9, **ancestors.to_meta_rows(9, (invalid,))})


def test_a_row_that_was_written_for_another_store_is_ignored() -> None:
    rows = ancestors.to_meta_rows(9, (ancestors.Ancestor("acme", 5, 6, 7),))
    assert ancestors.from_meta_rows({"created": 10, **rows}) == ()


def test_databases_with_equal_incarnations_are_not_confused(tmp_path: Path) -> None:
    with (
        catalogs_beginning_after(),
        pyesdb.open(tmp_path / "one", durability="os") as one,
        pyesdb.open(tmp_path / "two", durability="os") as two,
    ):
        source, other = (db.create_store("acme") for db in (one, two))
        for store in source, other:
            store.append("s", NewEvent("E"))
        info, cursor = source.info(), next(other.read("s")).cursor
        assert cursor.incarnation == info.incarnation
        one.backup_store("acme", tmp_path / "backup")
        two.backup_store("acme", tmp_path / "own")
        two.remove_store("acme")
        two.restore_backup(tmp_path / "own")
        two.remove_store("acme")
        restored = two.restore_backup(tmp_path / "backup")
        assert [shared.created for shared in restored.info().continues] == [info.created]
        with pytest.raises(HistoryChanged) as raised:
            restored.follow(after=cursor)
        assert raised.value.cursor is None


def test_a_tenant_does_not_learn_the_id_of_another_store(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path, durability="os") as db:
        db.create_store("globex")
        db.copy_store("globex", "acme-old")
        db.copy_store("acme-old", "acme-new")
        db.remove_store("acme-new")
        db.recover_store("acme-new", as_="acme")
        token = add_token(db, "acme", stores=["acme*"], may=["manage"])
        with serving(db) as server, pyesdb.open(server.url(token)) as tenant:
            for info in tenant.store("acme").info(), tenant.list_stores()["acme"]:
                assert [shared.store_id for shared in info.continues] == ["", "acme-old"]
            audit = b"".join(event.data for event in tenant.audit())
            assert b'"store_id":"acme-old"' in audit
            assert b"globex" not in audit
