"""A shared stream ages only on request, and each removal of data makes that request."""

import shutil
from collections.abc import Callable
from pathlib import Path
from typing import Any
from uuid import uuid4

import pytest

from pyesdb import LimitExceeded, NewEvent, Unavailable, select
from pyesdb.cluster.upkeep import rotation, sleeping
from pyesdb.engine.node import redaction, scavenging
from pyesdb.operations.scavenge_schedule import ScavengeSchedule
from tests.support.cluster.encrypted import files_with, take_key, wait_for_data
from tests.support.cluster.nodes import Nodes, log_servers
from tests.support.cluster.tenants import Tenants
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


@pytest.fixture(autouse=True)
def hasty(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in "TURN_S", "SURVEY_S", "CALM_S":
        monkeypatch.setattr(sleeping, name, 0.1)


def is_in_logs(text: str) -> bool:
    return bool(files_with(text, [server.folder for server in log_servers()]))


def is_aging(tenants: Tenants, key: str = "") -> bool:
    return tenants.records.listed.aging_since[key or tenants.key] is not None


def scavenge_on_schedule(tenants: Tenants) -> None:
    database = tenants.nodes.databases[0]
    database.store("shop").delete_stream("person")
    schedule = ScavengeSchedule(database, 3600)
    schedule._round -= 1
    assert schedule.scavenge_due() == ["shop"]


def scavenge_beside_a_slow_consumer(tenants: Tenants) -> None:
    store = tenants.nodes.databases[0].store("shop")
    store.append("unread", NewEvent("Unread"))
    store.save_subscription("slow", select.event_type("Unread"), after=0)
    store.delete_stream("unread")
    store.delete_stream("person")
    result = store.scavenge()
    assert (result.events, result.held_by) == (1, ("slow",))


def redact(tenants: Tenants) -> None:
    database = tenants.nodes.databases[0]
    database.update_store("shop", allow_redaction=True)
    store = database.store("shop")
    (event,) = store.read("person")
    assert store.redact([event.position], data={"name": "***"}, reason="test").events == 1


def remove(tenants: Tenants) -> None:
    tenants.nodes.databases[0].remove_store("shop")
    until(lambda: is_aging(tenants))


@pytest.mark.parametrize(
    "removal", [scavenge_on_schedule, scavenge_beside_a_slow_consumer, redact, remove]
)
def test_removed_data_leaves_the_logs_by_age_after_a_restart(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch, removal: Callable[[Tenants], None]
) -> None:
    tenants, name = Tenants(nodes), uuid4().hex
    nodes.databases[0].store("shop").append("person", NewEvent("Named", {"name": name}))
    assert not is_aging(tenants)
    removal(tenants)
    assert is_aging(tenants)
    nodes.close()
    assert is_in_logs(name)
    monkeypatch.setattr(rotation, "AGE_S", 0.0)
    tenants.open()
    until(lambda: not is_in_logs(name))
    tenants.append(1, "bank")
    tenants.check([0, 1], "bank")
    assert not is_aging(tenants, tenants.record("bank").periods[-1].stream)


@pytest.mark.parametrize(
    ("owner", "step", "removal"),
    [
        (scavenging, "_remove_events", scavenge_beside_a_slow_consumer),
        (redaction.RedactionPlan, "run", redact),
    ],
)
def test_the_request_precedes_the_removal_and_covers_a_stream_that_begins_meanwhile(
    nodes: Nodes,
    monkeypatch: pytest.MonkeyPatch,
    owner: Any,
    step: str,
    removal: Callable[[Tenants], None],
) -> None:
    tenants, original = Tenants(nodes), getattr(owner, step)
    nodes.databases[0].store("shop").append("person", NewEvent("Named", {"name": "Ada Lovelace"}))

    def rotate_first(*arguments: Any) -> Any:
        assert is_aging(tenants)
        tenants.retire()
        until(lambda: equals(tenants.waiting(), set()))
        return original(*arguments)

    monkeypatch.setattr(owner, step, rotate_first)
    removal(tenants)
    assert is_aging(tenants, tenants.record("shop").periods[-1].stream)


def test_a_scavenge_removes_nothing_if_its_request_fails(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    tenants, store = Tenants(nodes), nodes.databases[0].store("shop")
    store.delete_stream("s")

    def refuse(*_: object) -> None:
        raise Unavailable("The catalog's log has no leader.")

    with monkeypatch.context() as patch:
        patch.setattr(tenants.records, "age_streams_of", refuse)
        with pytest.raises(Unavailable):
            store.scavenge()
    assert store.scavenge().events == 1


def test_a_schedule_without_hidden_events_requests_nothing(nodes: Nodes) -> None:
    tenants, schedule = Tenants(nodes), ScavengeSchedule(nodes.databases[0], 3600)
    schedule._round -= 1
    assert schedule.scavenge_due() == []
    assert not is_aging(tenants)


def test_a_changed_template_writes_nothing_into_an_idle_store_but_binds_its_next_write(
    nodes: Nodes,
) -> None:
    tenants, database = Tenants(nodes), nodes.databases[0]
    database.save_template("plan", max_events=5)
    incarnation = database.create_store("club", template="plan").info().incarnation
    tenants.append(0, "club")
    tenants.check([0], "club")
    nodes.close()
    tenants.open()
    database, reconcilers = nodes.databases[0], [tenants.node(n).reconciler for n in range(3)]
    until(lambda: all(incarnation in reconciler._settled for reconciler in reconcilers))
    before = tenants.logs.last_entry(incarnation)
    database.save_template("plan", max_events=1)
    nodes.catch_up()
    position = tenants.node().catalog.count()[1]
    until(lambda: all(r._position >= position and not r._queued_ids for r in reconcilers))
    tenants.append(1, "bank")
    assert tenants.logs.last_entry(incarnation) == before
    with pytest.raises(LimitExceeded):
        database.store("club").append("s", NewEvent("E"))


def test_a_lasting_stream_supplies_what_a_power_cut_takes_from_all_replicas(
    nodes: Nodes, tmp_path: Path
) -> None:
    """No rotation makes the nodes sync their files."""
    tenants = Tenants(nodes)
    nodes.close()
    for name in nodes.names:
        shutil.copytree(nodes.base / name / "stores" / "shop", tmp_path / "old" / name)
    tenants.open()
    for version in range(1, 40):
        tenants.append(version, "shop")
    nodes.close()
    for name in nodes.names:
        shutil.rmtree(nodes.base / name / "stores" / "shop")
        shutil.copytree(tmp_path / "old" / name, nodes.base / name / "stores" / "shop")
    tenants.open()
    wait_for_data(nodes, list(range(40)))
    assert tenants.records.listed.is_lasting(tenants.key)


@pytest.mark.encryption
def test_a_store_without_its_key_neither_retires_a_stream_nor_loses_entries(
    keyed: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(rotation, "AGE_S", 0.0)
    tenants, key = Tenants(keyed), keyed.keys["c"]["shop"]
    take_key(keyed, "c")
    tenants.append(1)
    keyed.keys["c"]["shop"] = key
    wait_for_data(keyed, [0, 1])
    assert tenants.records.listed.is_lasting(tenants.key)
