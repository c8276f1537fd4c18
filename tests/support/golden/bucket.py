"""Writes bucket-N.tar.xz, with its objects and the expected stores. No test runs it.

    make golden

N is the machine version, because a restore replays that version's entries.
"""

import json
import tarfile
from collections.abc import Callable
from contextlib import closing
from datetime import UTC, datetime
from typing import Any

import pyesdb
from pyesdb import select
from pyesdb.engine.machine.state import MACHINE_VERSION
from pyesdb.engine.node.catalog import actor
from pyesdb.engine.store.writing import journal
from pyesdb.runtime.telemetry.clock import set_source
from tests.support.clock import Clock
from tests.support.golden import files, look, make
from tests.support.shipping import Site

CONFIG: Any = {"encryption": {"key": {"encrypted": "a1" * 32}.get, "required": False}}


def describe(db: pyesdb.Database, store_id: str) -> Any:
    """What a restore keeps of a store, as JSON. Cursors are omitted: it gets a new incarnation."""
    store, config = db.store(store_id), db.get_store_config(store_id)
    content = look.one(store)
    content["events"] = [event[:-1] for event in content["events"]]
    for stream in content["streams"].values():
        if isinstance(stream, list):
            stream[-1] = [event[0] for event in stream[-1]]
    content["consumers"], content["extensions"] = look.consumers(store), look.extensions(store)
    content["recoveries"] = look.recoveries(store)
    content["config"] = config.description, config.max_events
    if store_id == "aged":
        content["records"] = look.records_of_format_6(db)
    if store_id == "lasting":
        content["records"] = look.records_of_format_7(db)
    if store_id == "deployed":
        content["records"] = look.records_of_deploys(db)
    if store_id == "forgotten":
        content["records"] = look.records_of_erasures(db, store_id)
    return json.loads(json.dumps(content))


def _revise(db: pyesdb.Database, store: pyesdb.Store) -> None:
    store.redact(select.stream("moved"), data={"text": None}, reason="golden")
    store.delete_snapshot("order", "order-1")
    store.update_subscription("kept", custom={"team": "mail"})
    store.replay_parked("kept")
    store.reset_subscription("later", after=0)
    store.save_subscription("brief", select.everything)
    store.remove_subscription("brief")
    db.update_store("rich", description="revised")
    store.scavenge()


def _write_version_7(site: Site, record: Callable[..., None]) -> None:
    db = site.db
    lasting = db.create_store("lasting")
    record()
    make.add_effects(lasting)
    record("lasting")
    site.clock.move(minutes=20)
    make.keep_effects(db, lasting)
    record("lasting")
    make.stop_marks(db, lasting)
    record("lasting")
    deployed = db.create_store("deployed")
    forgotten = db.create_store("forgotten")
    record()
    make.add_ticks(db, deployed)
    make.deploy(deployed)
    make.add_stream_rules(deployed)
    files.add_people(forgotten)
    record("deployed", "forgotten")
    make.erase(forgotten)
    record("forgotten")


def _write_history(site: Site) -> dict[str, Any]:
    db, states = site.db, dict[str, dict[str, Any]]()

    def record(*store_ids: str) -> None:
        site.shipper.ship()
        for store_id in store_ids:
            states.setdefault(store_id, {})[site.clock.now.isoformat()] = describe(db, store_id)
        site.clock.move(seconds=10)

    make.restore_from_source(db)
    db.save_template("small", max_events=999)
    make.add_tokens(db)
    rich = db.create_store(
        "rich", template="small", indexed_payload=["n", "text"], allow_redaction=True
    )
    db.create_store("revised", allow_redaction=True, record_traceparent=True)
    for store_id in "encrypted", "removed", "purged", "default":
        site.write(store_id, "first")
    record("rich", "default", "encrypted", "removed")
    for store in rich, db.store("encrypted"):
        make.fill(store)
    record("rich", "encrypted")
    db.remove_store("removed")
    db.remove_store("purged", purge=True)  # it causes a fold; later entries stay in packs
    gap = site.write("default", "lost", ship=False)
    journal.clear(site.data / "stores/default")
    site.write("default", "last")
    make.extend(rich)
    make.consume(db, rich)
    record("rich", "default")
    _revise(db, rich)
    record("rich")
    make.revise(db.store("revised"))
    record("revised", "restored")
    make.add_recovered_store(db)
    record("recovered")
    record("recovered")  # an idle round, which the next pack reports
    for stream in "deleted", "truncated":
        db.store("recovered").recover_stream(stream)
    record("recovered")
    aged = db.create_store("aged")
    record()  # the base is empty, so that a restore replays all entries
    make.fill_aged(aged)
    record("aged")
    make.skip_snapshot(aged)
    make.expire(db, aged)
    record("aged")
    aged.scavenge()
    record("aged")
    _write_version_7(site, record)
    first, _ = states["forgotten"].values()
    del first["records"]  # a restore that undoes the later erasures writes its own records
    audit = [[str(event.id), event.type] for event in db.audit()]
    times = {"now": site.clock.now.isoformat(), "gap": gap.isoformat()}
    return {**times, "states": states, "tokens": look.tokens(db), "audit": audit}


def main() -> None:
    archive = look.HERE / f"bucket-{MACHINE_VERSION}.tar.xz"
    if archive.exists():
        raise SystemExit(f"{archive.name} exists. A released fixture is never written again.")
    set_source(clock := Clock(datetime(2026, 1, 1, tzinfo=UTC)))
    actor._process_identity = lambda pid: {"user": "golden"}  # type: ignore[assignment]
    with make.working_folder(), closing(Site(make.WORK, clock, config=CONFIG)) as site:
        expected = make.WORK / "expected.json"
        expected.write_text(json.dumps(_write_history(site), indent=1))
        with tarfile.open(archive, "w:xz") as tar:
            for path in site.bucket, expected:
                tar.add(path, path.name, filter=make._anonymous)


if __name__ == "__main__":
    main()
