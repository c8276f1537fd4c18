"""Workers of two releases side by side, and rebuilds after a restore or a purge."""

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.projections import Projection, ProjectionSuperseded
from tests.support.waiting import equals, reaches
from tests.support.worker.deploys import check_replacing_a_consumer
from tests.support.worker.harness import Harness, counted, result_of
from tests.support.worker.tenants import reuse_id


def test_a_consumer_replaces_the_consumer_of_a_running_worker(rig: Harness) -> None:
    check_replacing_a_consumer(rig)


def test_a_worker_with_a_lower_version_fails_until_it_rebuilds(
    rig: Harness, caplog: pytest.LogCaptureFixture
) -> None:
    stores = [rig.db.create_store(f"t-{number}") for number in range(2)]
    old, new = rig.worker(), rig.worker()
    old.projection(rig.projection(version=1), into=rig.into)
    new.projection(rig.projection(version=2), into=rig.into)
    result_of(new.run_until_idle())
    stores[0].append("s", NewEvent("E"))
    with pytest.raises(ProjectionSuperseded):
        result_of(old.run_until_idle())
    with rig.running(old):
        rig.until(lambda: equals(len(old.status().failures), 2))
        assert rig.count("t-0") == 0
        result_of(old.rebuild("counts"))
        for store in stores:
            store.append("s", NewEvent("E"))
        rig.until(lambda: reaches(rig.count("t-0"), 2) and not old.status().failures)
    assert caplog.text.count("version 2 has run") == 1


def test_a_store_created_after_a_rebuild_gets_its_own_rebuild(local: Harness) -> None:
    old, new = local.worker(), local.worker()
    twice = Projection("counts", version=2, auto_rebuild=True)
    twice.owns("counts", store="store")
    add = "INSERT INTO counts VALUES (?, 2, 0) ON CONFLICT DO UPDATE SET n = n + 2"
    twice.on("E")(lambda tx, event: tx.execute(add, [event.store]))
    old.projection(local.projection(version=1), into=local.into)
    new.projection(twice, into=local.into)
    new.rebuild("counts")
    local.db.create_store("t-late").append("s", NewEvent("E"))
    old.run_until_idle()
    assert local.count("t-late") == 1
    new.run_until_idle()
    assert local.count("t-late") == 2


def test_the_last_worker_to_serve_a_store_sets_the_subscription_settings(local: Harness) -> None:
    store, old, new = local.db.create_store("t-1"), local.worker(), local.worker()
    for worker, retries in (old, 1), (new, 2):
        worker.consumer("notes", select.everything, max_retries=retries)(local.note)
    for worker, retries in (new, 2), (old, 1), (new, 2):
        worker.run_until_idle()
        assert store.subscription_info("notes").settings["max_retries"] == retries


def test_a_rebuild_can_target_one_store_and_reports_stores_that_no_longer_exist(
    rig: Harness,
) -> None:
    model, projection = rig.into("all"), rig.projection()
    for store_id in "t-1", "t-10", "t-gone", "other":
        rig.db.create_store(store_id).append("s", NewEvent("E"))
    worker, for_all = rig.worker(), rig.worker(prefix="")
    worker.projection(projection, into=model)
    for_all.projection(projection, into=model)
    result_of(for_all.run_until_idle())
    for store_id in "t-1", "t-gone":
        rig.db.remove_store(store_id)
    reuse_id(rig, "t-1").append("s", [NewEvent("E"), NewEvent("E")])
    rig.db.store("t-10").append("s", NewEvent("E"))

    assert result_of(worker.rebuild("counts", store_id="t-1")) == []
    assert [counted(model, store_id)[0] for store_id in ("t-1", "t-10")] == [2, 1]
    with pytest.raises(pyesdb.StoreNotFound):
        result_of(worker.rebuild("counts", store_id="t-never"))
    for store_id in "other", "", 7:
        with pytest.raises(pyesdb.RequestError):
            result_of(worker.rebuild("counts", store_id=store_id))
    assert result_of(worker.rebuild("counts")) == ["t-gone"]
    result_of(projection.forget("t-gone", model))
    assert result_of(worker.rebuild("counts")) == []


@pytest.mark.parametrize(("name", "replaces"), [("a", None), ("c", "a"), ("c", "b"), ("c", "c")])
def test_two_consumers_cannot_declare_or_replace_the_same_name(
    local: Harness, name: str, replaces: str | None
) -> None:
    worker = local.worker()
    worker.consumer("b", select.everything, replaces="a")(local.note)
    with pytest.raises(pyesdb.RequestError):
        worker.consumer(name, select.everything, replaces=replaces)(local.note)
