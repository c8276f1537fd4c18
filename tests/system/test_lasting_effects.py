"""An effect is stored once, however late it is repeated, and keeps its id after a restore."""

import asyncio
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.engine.machine.deduplication import PRUNE_EVERY
from pyesdb.testing import frozen_clock
from tests.support.contract.deleting import COUNT

WEBHOOK = pyesdb.to_command_id("stripe:evt_1")


def react(store: pyesdb.Store, release: int) -> list[bool]:
    """Run three effects, whose content depends on the release. Return which were duplicates."""
    cause = store.read("cause").first()
    assert cause is not None

    def decide(_: int) -> NewEvent:
        return NewEvent("Paid", release)

    results = [
        store.handle(COUNT, "a", decide, command_id=cause.effect_id("handle")).result,
        store.append("a", NewEvent("Paid", release), command_id=cause.effect_id("append")),
        store.append("a", NewEvent("Paid", release), command_id=WEBHOOK),
    ]
    return [result.duplicate for result in results]


async def run_commands(data_dir: Path, count: int) -> None:
    async with pyesdb.open_async(data_dir, durability="os") as db:
        store = db.store("shop")
        for _ in range(count // 500):
            await asyncio.gather(*(store.append("visits", NewEvent("Seen")) for _ in range(500)))


@pytest.mark.parametrize("commands", [2000, pytest.param(100_000, marks=pytest.mark.slow)])
def test_an_effect_is_stored_once_after_a_year_a_restart_and_a_restore(
    data_dir: Path, tmp_path: Path, commands: int
) -> None:
    bucket = (tmp_path / "bucket").as_uri()
    with frozen_clock() as clock:
        with pyesdb.open(data_dir, durability="os") as db:
            shop = db.create_store("shop")
            shop.append("cause", NewEvent("Registered"))
            assert react(shop, 1) == [False] * 3
            operations.ship(db, bucket)  # so a restore replays the pruning
        clock.move(days=365)
        asyncio.run(run_commands(data_dir, commands))
        with pyesdb.open(data_dir, durability="os") as db:
            db.backup_store("shop", tmp_path / "backup")
            operations.ship(db, bucket)
            assert react(db.store("shop"), 2) == [True] * 3
            assert react(db.copy_store("shop", "copy", frozen=False), 2) == [False, False, True]
        with pyesdb.open(tmp_path / "from-file", durability="os") as db:
            db.restore_backup(tmp_path / "backup")
            assert react(db.store("shop"), 3) == [True] * 3
        with pyesdb.open(tmp_path / "from-bucket", durability="os") as db:
            operations.restore_store(db, "shop", url=bucket)
            assert react(db.store("shop"), 4) == [True] * 3
            assert db.store("shop").version("a") == 2
            assert db.store("shop").verify().problems == ()


def is_in_files(data_dir: Path, content: bytes) -> bool:
    return any(content in path.read_bytes() for path in data_dir.rglob("*") if path.is_file())


def test_a_redaction_keeps_an_effect_id_and_an_erasure_removes_it(data_dir: Path) -> None:
    with frozen_clock() as clock, pyesdb.open(data_dir, durability="os") as db:
        shop = db.create_store("shop", allow_redaction=True)
        shop.append("ada", NewEvent("Paid", {"name": "Ada"}), command_id=WEBHOOK)
        clock.move(days=1)
        asyncio.run(run_commands(data_dir, PRUNE_EVERY))
        shop.redact(
            pyesdb.select.stream("ada"), data={"name": None}, reason="ticket 1", elsewhere_ok=True
        )
        assert shop.append("ada", NewEvent("Paid", {"name": "Ada"}), command_id=WEBHOOK).duplicate
        shop.delete_stream("ada")
        assert shop.outcome(WEBHOOK) is not None
        assert is_in_files(data_dir, WEBHOOK.bytes)
        assert shop.scavenge(rewrite=True).erased
        assert shop.outcome(WEBHOOK) is None
        assert not is_in_files(data_dir, WEBHOOK.bytes)


def test_an_event_of_an_effect_has_the_same_effect_id_after_a_restore(
    data_dir: Path, tmp_path: Path
) -> None:
    """The consumers issue the invoices in another order, and at another time."""
    with frozen_clock() as clock, pyesdb.open(data_dir, durability="os") as db:
        db.create_store("shop").append("cause", NewEvent("Due"))
        db.backup_store("shop", tmp_path / "backup")
        keys = []
        for names in "ab", "ba":
            clock.move(hours=1)
            db.restore_backup(tmp_path / "backup", replace=True)
            shop = db.store("shop")
            [cause] = shop.read("cause")
            for name in names:
                shop.append("invoices", NewEvent(name), command_id=cause.effect_id(name))
            keys.append({event.type: event.effect_id("charge") for event in shop.read("invoices")})
    assert keys[0] == keys[1]
    assert keys[0]["a"] != keys[0]["b"]
