"""The catalog's indexes, and the watch that follows it, agree with a scan of all stores."""

from contextlib import suppress
from pathlib import Path
from random import Random
from typing import Any

import pytest

import pyesdb
from pyesdb.engine.node.catalog import catalog as c
from pyesdb.engine.node.catalog.nodes import ZONE_PREFIX
from tests.support.scale.tools import node_of

IDS, TEMPLATES = ["a", "ab", "b"], ["free", "paid"]


def change(db: Any, random: Random) -> None:
    store_id, template, node = random.choice(IDS), random.choice(TEMPLATES), node_of(db)

    def set_replicas() -> None:  # only a cluster accepts this setting
        if (record := node.catalog.get(store_id)) and record.ready:
            data = {"settings": {"replicas": random.choice([None, 1, 3])}}
            c.append_to_catalog(
                node.system, c.store_stream(store_id), record.version, c.UPDATED, data
            )

    def remove() -> None:
        if random.random() < 0.2:
            db.remove_store(store_id, purge=True, with_copies=False)
        else:
            db.remove_store(store_id)

    changes = [
        *[lambda: db.create_store(store_id, template=template)] * 2,
        *[remove] * 2,
        lambda: db.recover_store(store_id, as_=random.choice(IDS)),
        lambda: db.update_store(store_id, template=template),
        set_replicas,
    ]
    with suppress(pyesdb.StoreNotFound, pyesdb.StoreAlreadyExists):
        random.choice(changes)()


def list_departures(db: Any) -> set[tuple[str, int]]:
    """Id and incarnation of each store that was erased, or recovered under another id."""
    return {
        (store_id, event.json()["incarnation"])
        for store_id in IDS
        for event in db.audit(store_id=store_id)
        if event.type == c.ERASED or (event.type == c.RECOVERED and "as" in event.json())
    }


@pytest.mark.slow
def test_indexes_agree_with_a_scan(tmp_path: Path) -> None:
    random = Random(1)
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        node = node_of(db)
        catalog, fold = node.catalog, node.catalog._fold
        for name in TEMPLATES:
            db.save_template(name)
        for _ in range(60):
            for _ in range(random.randint(1, 4)):
                change(db, random)
            node.watch.refresh()
            records = catalog.records()
            assert node.watch._records == records
            assert node.watch._ids == {r.incarnation: id_ for id_, r in records.items() if r.ready}
            assert catalog.placement() == fold._build_placement_rules()
            assert fold.trashed_ids == {id_ for id_, r in records.items() if r.in_trash}
            assert catalog.with_prefix("a") == [records[id_] for id_ in IDS[:2] if id_ in records]
            for name, users in fold.template_users.items():
                assert users.keys() == {id_ for id_, r in records.items() if r.template == name}
            pairs = list_departures(db) | {(id_, key) for key, id_ in fold.ids.items()}
            for store_id in IDS:
                keys = [key for id_, key in pairs if id_ == store_id]
                ids = {key: {id_ for id_, other in pairs if other == key} for key in keys}
                assert catalog.ids_by_incarnation(store_id) == ids


def test_a_new_zone_may_move_every_store_but_changes_none() -> None:
    with pyesdb.open(":memory:") as db:
        node = node_of(db)
        records, before = node.catalog.changed_after(0)
        after = c.append_to_catalog(node.system, f"{ZONE_PREFIX}a", -1, "Zone", {"zone": "west"})
        assert len(records) == 1
        assert node.catalog.changed_after(before) == (records, after)
        assert node.catalog.changed_after(before, with_moves=False) == ([], after)
        assert node.catalog.changed_after(after) == ([], after)
