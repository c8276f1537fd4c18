"""Random commands of all kinds. A restore to any time has every row of that time."""

from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path
from random import Random

import pytest

import pyesdb
from pyesdb import Append, NewEvent, select
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping import bases, packing, replay, rounds
from pyesdb.engine.sqlite import files
from pyesdb.engine.store.writing import journal
from pyesdb.model.durations import to_us
from tests.support.machine.digest import dump
from tests.support.shipping import Site
from tests.support.waiting import until


def rows_of(path: Path) -> list[str]:
    with closing(files.open_reader(path)) as connection:
        return dump(connection)


def actions(db: pyesdb.Database, store_id: str, random: Random) -> list[Callable[[], object]]:
    store, stream, number = db.store(store_id), f"s-{random.randrange(4)}", random.randrange(1, 9)
    events = [NewEvent(f"E{n % 3}", {"n": random.random()}, tags=[f"t:{n}"]) for n in range(number)]

    def consume() -> None:
        store.save_subscription("work", select.everything, exist_ok=True)
        with store.consume("work") as consumer:
            for _ in range(number):
                if event := consumer.get(timeout=0):
                    consumer.ack(event) if random.random() < 0.6 else consumer.nack(event, "park")

    def delete_and_recover() -> None:
        store.append(stream, events)
        store.delete_stream(stream)
        store.recover_stream(stream)

    return [
        *[lambda: store.append(stream, events)] * 5,
        lambda: store.append(stream, events, expected=999),
        lambda: store.append_many([Append(stream, events), Append("other", [NewEvent("E")])]),
        lambda: store.append(stream, events, tracking=("source", number)),
        lambda: store.delete_stream(stream),
        lambda: store.tombstone_stream("s-0"),
        lambda: store.truncate_stream(stream, before_version=1),
        lambda: store.recover_stream(stream),
        delete_and_recover,
        lambda: store.set_stream_metadata(stream, max_count=number, max_age=100),
        store.scavenge,
        lambda: store.redact(select.stream(stream), data={"n": None}, reason="test"),
        lambda: store.record_snapshot(
            "source", stream, store.append(stream, events).version, {"n": number}
        ),
        lambda: store.delete_snapshot("source", stream),
        *[consume] * 2,
        lambda: store.update_subscription("work", custom={"n": number}),
        lambda: store.replay_parked("work"),
        lambda: store.discard_parked("work"),
        lambda: store.reset_subscription("work", after=0),
        lambda: store.remove_subscription("work"),
        lambda: db.update_store(store_id, snapshots_keep=number, indexed_payload=["n"]),
        lambda: (db.freeze_store(store_id), db.thaw_store(store_id)),
        lambda: (db.remove_store(store_id), db.recover_store(store_id)),
    ]


@pytest.mark.slow
@pytest.mark.parametrize(
    "run", [0, *(pytest.param(run, marks=pytest.mark.long) for run in range(1, 8))]
)
def test_a_point_in_time_restore_has_exactly_the_rows_of_that_time(
    site: Site, run: int, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(journal, "FILE_BYTES", 3000)
    monkeypatch.setattr(rounds, "PART_BYTES", 1000)
    monkeypatch.setattr(packing, "PACK_BYTES", 1500)
    monkeypatch.setattr(bases, "EVERY_US", 500_000_000)
    random, node, ids = Random(run), node_of(site.db), ("acme", "zeta")
    node.periodic_tasks.stop()  # expiry in the background would commit after a state is recorded
    for store_id in ids:
        site.db.create_store(store_id, allow_redaction=True)
        site.write(store_id, "first")
    steps = [(id_, n) for id_ in ids for n in range(len(actions(site.db, id_, random)))] * 3
    random.shuffle(steps)
    states: list[tuple[str, int, list[str]]] = []
    for store_id, number in steps:
        site.clock.move(seconds=10)
        with suppress(pyesdb.ConflictError, pyesdb.NotFound):
            actions(site.db, store_id, random)[number]()
        until(lambda: not node.runtime(store_id).applier.known.has_pending_work)  # noqa: B023
        states.append((store_id, to_us(site.clock.now), rows_of(node.layout.file(store_id))))
        if random.random() < 0.25:
            random.choice([*[site.shipper.ship] * 3, site.shipper.fold, site.restart_shipper])()
            node = node_of(site.db)  # a restart replaces it
            node.periodic_tasks.stop()
    site.shipper.ship()

    assert any(event.type == "StreamRecovered" for event in site.db.audit())
    assert len(site.objects("*.base.*", "acme")) > 1
    assert [site.window(store_id).gaps for store_id in ids] == [(), ()]
    for store_id, time, rows in [*random.sample(states, 25), states[-1]]:
        at = time + random.choice([0, 9_999_999])
        with (
            replay.open_source(site.url, node.database, None, at) as source,
            source.rebuild(
                source.find(store_id), node.keys.of, None, with_erasures=False
            ) as rebuilt,
        ):
            assert rows_of(rebuilt.path) == rows
