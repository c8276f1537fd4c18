"""Nodes that know different machine versions, and `pyesdb cluster upgrade`."""

from __future__ import annotations

import os
import shutil
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import (
    Append,
    ConflictError,
    InvalidConfig,
    NewerFormat,
    NewEvent,
    OutcomeUnknown,
    Unavailable,
    operations,
    select,
)
from pyesdb.api import requests
from pyesdb.api.sync.database import backend_of
from pyesdb.cluster.members import Member
from pyesdb.cluster.upkeep import catalog_watch
from pyesdb.cluster.upkeep.catalog_watch import CatalogWatch
from pyesdb.embedded.database import node_of
from pyesdb.engine.sqlite import formats
from pyesdb.engine.store.reading import answers
from pyesdb.model.calls.administration import RestoreExpiringTokens
from pyesdb.model.catalog_summary import TokenDigest
from pyesdb.model.commands import (
    EventKeys,
    Nack,
    RaiseMachine,
    Settle,
    append_events,
    catalog_command,
    with_digest,
    with_keys,
)
from pyesdb.model.results import ClusterUpgrade, ServerState
from pyesdb.server.calls.shared import ServiceOptions
from tests.support.cli.command_tree import ANSWERS
from tests.support.cli.fixtures import run_here
from tests.support.cluster import later_node
from tests.support.cluster.copies import are_equal
from tests.support.cluster.later_node import LATER, TODAY, know_later
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.peers import with_others
from tests.support.cluster.served import overview
from tests.support.cluster.serving import Cluster
from tests.support.contract.newer_calls import NEWER_CALLS
from tests.support.machine.plugin import Recorder
from tests.support.server.api import ok, problem
from tests.support.server.http import http_client
from tests.support.server.tools import serving
from tests.support.waiting import until

pytestmark = pytest.mark.slow
AS_LATER = sys.executable, later_node.__file__


@pytest.fixture(autouse=True)
def not_replayed(replayed: Recorder, monkeypatch: pytest.MonkeyPatch) -> None:
    """The process that replays all entries does not know the later version."""
    monkeypatch.setattr(replayed, "paused", True)


def versions(nodes: Nodes, store_id: str) -> set[int]:
    """Those of the copies of a store, once they have the same entries."""
    until(lambda: are_equal(nodes, store_id))
    found = [node_of(database) for database in nodes.databases]
    copies = [node.system if store_id == "$system" else node.runtime(store_id) for node in found]
    return {copy.peek(answers.read_machine_version) for copy in copies}


def test_the_machine_version_rises_only_on_request_and_if_all_nodes_know_it(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    nodes.raise_machine()
    know_later(monkeypatch.setattr)
    nodes.close()
    nodes.open()
    real, first = nodes.ask, nodes.databases[0]
    first.create_store("before").append("s", NewEvent("E"))

    def old(member: Member, request: Any, timeout_s: float) -> Any:
        found = real(member, request, timeout_s)
        return replace(found, machine=TODAY) if member.name == "c" else found

    def down(member: Member, request: Any, timeout_s: float) -> Any:
        if member.name == "b":
            raise Unavailable("no connection")
        return real(member, request, timeout_s)

    for ask, error, words in (
        (old, ConflictError, f"node c supports only {TODAY}"),
        (down, Unavailable, "no answer from node b,"),
    ):
        monkeypatch.setattr(nodes, "ask", ask)
        with pytest.raises(error, match=words):
            overview(nodes).upgrade()
    assert versions(nodes, "$system") == versions(nodes, "before") == {TODAY}

    monkeypatch.setattr(nodes, "ask", real)
    assert overview(nodes).upgrade() == ClusterUpgrade(TODAY, LATER)
    assert overview(nodes, 1).upgrade() == ClusterUpgrade(LATER, LATER)
    nodes.databases[1].store("before").append("s", NewEvent("E"))
    nodes.databases[1].create_store("after").append("s", NewEvent("E"))
    for store_id in "$system", "before", "after":
        assert versions(nodes, store_id) == {LATER}


def test_files_get_the_new_format_only_after_the_upgrade(nodes: Nodes) -> None:
    def formats_after_an_append() -> set[int]:
        nodes.databases[0].store("shop").append("s", NewEvent("E", tags=["a"]))
        until(lambda: are_equal(nodes, "shop"))
        copies = [node_of(database).runtime("shop") for database in nodes.databases]
        return {copy.peek(lambda reader: formats.format_of(reader.connection)) for copy in copies}

    nodes.databases[0].create_store("shop")
    assert formats_after_an_append() == {formats.FIRST_FORMAT}
    nodes.raise_machine()
    assert formats_after_an_append() == {formats.FORMAT}
    for database in nodes.databases:
        store = database.store("shop")
        assert len(list(store.read_all(select=pyesdb.select.tags("a")))) == 2
        assert store.verify().ok


def test_a_backup_of_a_later_version_is_restored_only_after_the_upgrade(
    nodes: Nodes, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Nodes of the former release could not copy that store."""
    nodes.raise_machine()
    know_later(monkeypatch.setattr)
    with pyesdb.open(tmp_path / "other") as other:
        other.create_store("shop")
        node_of(other).runtime("shop").submit(
            catalog_command(RaiseMachine, ("", 0), LATER, LATER), 60
        )
        other.backup_store("shop", tmp_path / "backup")
    with pytest.raises(NewerFormat, match="pyesdb cluster upgrade"):
        nodes.databases[0].restore_backup(tmp_path / "backup")
    assert "shop" not in nodes.databases[0].list_stores()
    overview(nodes).upgrade()
    nodes.databases[0].restore_backup(tmp_path / "backup")
    assert versions(nodes, "shop") == {LATER}


@pytest.mark.parametrize("is_empty", [False, True])
def test_a_node_of_the_previous_release_does_not_start_after_the_upgrade(
    nodes: Nodes, data_dir: Path, *, is_empty: bool
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        know_later(patch.setattr)
        overview(nodes).upgrade()
        assert versions(nodes, "$system") == {LATER}
        nodes.close()
    if is_empty:
        shutil.rmtree(data_dir / "a")
    with pytest.raises(NewerFormat, match=f"machine version {LATER}"):
        nodes.open()


def test_a_running_node_exits_at_an_unknown_entry_of_the_catalog(nodes: Nodes) -> None:
    """It would go on accepting access tokens that were removed."""
    node, sent = node_of(nodes.databases[0]), list[int]()
    watch = CatalogWatch(node, with_others(nodes, ()))
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(catalog_watch, "terminate", sent.append)
        watch.check()
        assert not sent
        with pytest.raises(OutcomeUnknown, match=f"machine version {LATER}"):
            node.system.submit(catalog_command(RaiseMachine, ("", 0), LATER, LATER), 60)
        watch.check()
        watch.check()
    assert sent == [os.getpid()]


def test_no_event_is_deferred_before_the_upgrade(nodes: Nodes) -> None:
    """The entry would halt the nodes of the last release."""
    store = nodes.databases[0].create_store("shop")
    store.append("s", NewEvent("E"))
    store.save_subscription("sub", pyesdb.select.everything)
    with store.consume("sub") as consumer:
        event = consumer.get(60)
        with pytest.raises(NewerFormat, match="pyesdb cluster upgrade"):
            consumer.defer(event, until=timedelta(hours=1))
    unchecked = with_digest(Settle, bytes(16), 1, 0, bytes(16), (), (Nack(1, "defer", "", 0),))
    with pytest.raises(NewerFormat, match="pyesdb cluster upgrade"):
        node_of(nodes.databases[0]).runtime("shop").submit(unchecked, 60)
    assert versions(nodes, "shop") == {2}

    overview(nodes).upgrade()
    with store.consume("sub") as consumer:
        consumer.defer(consumer.get(60), until=timedelta(hours=1))
    assert versions(nodes, "shop") == {TODAY}
    assert [db.store("shop").subscription_info("sub").deferred for db in nodes.databases] == [1] * 3


def test_newer_arguments_are_refused_until_the_upgrade(nodes: Nodes) -> None:
    store = nodes.databases[0].create_store("shop")
    store.append("kept", NewEvent("E"))
    assert store.stream_info("kept").revision == 0
    assert store.set_stream_metadata("kept", max_count=5).revision == 1
    for call in NEWER_CALLS:
        with pytest.raises(NewerFormat, match="pyesdb cluster upgrade"):
            call(store)
    assert versions(nodes, "shop") == {2}
    overview(nodes).upgrade()
    assert store.stream_info("kept").revision == 1
    for call in NEWER_CALLS:
        call(store)
    assert versions(nodes, "shop") == {TODAY}
    assert {db.store("shop").stream_info("kept").revision for db in nodes.databases} == {3}


def test_no_token_expires_before_the_upgrade(nodes: Nodes) -> None:
    db, expires = nodes.databases[0], datetime(2400, 1, 1, tzinfo=UTC)
    grant: dict[str, Any] = {"stores": ["*"], "may": ["read"]}
    operations.add_token(db, "renewed", **grant)
    restored = TokenDigest("restored", bytes(32), ("*",), ("read",), None, expires)
    calls = (
        lambda: operations.add_token(db, "added", **grant, expires=expires),
        lambda: operations.rotate_token(db, "renewed", expires=expires),
        lambda: backend_of(db).administer(RestoreExpiringTokens((restored,))),
    )
    before = operations.tokens(db)
    for call in calls:
        with pytest.raises(NewerFormat, match="pyesdb cluster upgrade"):
            call()
    options = ServiceOptions({"cluster": "secret"}, overview=overview(nodes))
    with serving(db, options=options) as server, http_client(server.port, "secret") as client:
        response = client.put("/token", params={"name": "a"}, json=grant | {"expires_in": 60})
        problem(response, 409, "newer_format")
    assert operations.tokens(db) == before
    overview(nodes).upgrade()
    for call in calls:
        call()
    nodes.catch_up()
    assert [t.expires for one in nodes.databases for t in operations.tokens(one)] == [expires] * 9


def test_nothing_is_redacted_before_the_upgrade(nodes: Nodes) -> None:
    db = nodes.databases[0]
    store, counter = db.create_store("shop"), pyesdb.Decider(initial=int, evolve=lambda n, _: n + 1)
    store.handle(counter, "a", lambda _: NewEvent("Named", {"name": "Ada"}), snapshot_every=1)
    with pytest.raises(InvalidConfig, match="pyesdb cluster upgrade"):
        db.update_store("shop", allow_redaction=True)
    with pytest.raises(NewerFormat, match="pyesdb cluster upgrade"):
        store.redact(1, data={"name": ""}, reason="7")
    overview(nodes).upgrade()
    db.update_store("shop", allow_redaction=True)
    result = store.redact(1, data={"name": ""}, reason="7")
    assert (result.events, result.snapshots_dropped) == (1, 1)


def test_no_stream_is_recovered_before_the_upgrade(nodes: Nodes) -> None:
    store = nodes.databases[0].create_store("shop")
    for stream in "early", "late":
        store.append(stream, NewEvent("Booked"))
    store.delete_stream("early")
    with pytest.raises(NewerFormat, match="pyesdb cluster upgrade"):
        store.recover_stream("early")
    overview(nodes).upgrade()
    store.delete_stream("late")
    assert nodes.databases[1].store("shop").recover_stream("late").events == 1
    with pytest.raises(pyesdb.StreamNotRecoverable, match="before the upgrade"):
        store.recover_stream("early")
    nodes.catch_up()
    assert [list(db.store("shop").streams()) for db in nodes.databases] == [["late"]] * 3


def test_no_event_keeps_its_created_before_the_upgrade(nodes: Nodes) -> None:
    store, then = nodes.databases[0].create_store("shop"), datetime(2020, 1, 1, tzinfo=UTC)
    appends = [Append("s", NewEvent("E"), created=then)]
    with pytest.raises(NewerFormat, match="pyesdb cluster upgrade"):
        store.append_many(appends)
    overview(nodes).upgrade()
    store.append_many(appends)
    nodes.catch_up()
    assert [e.created for db in nodes.databases for e in db.store("shop").read("s")] == [then] * 3


def test_no_subscription_is_replaced_before_the_upgrade(nodes: Nodes) -> None:
    store = nodes.databases[0].create_store("shop")
    store.save_subscription("old", select.everything)
    with pytest.raises(NewerFormat, match="pyesdb cluster upgrade"):
        store.save_subscription("new", select.everything, replaces="old")
    overview(nodes).upgrade()
    store.save_subscription("new", select.everything, replaces="old")
    assert versions(nodes, "shop") == {TODAY}
    names = [info.name for db in nodes.databases for info in db.store("shop").subscriptions()]
    assert names == ["new"] * 3


def test_no_context_is_stored_and_no_selector_widened_before_the_upgrade(nodes: Nodes) -> None:
    database = nodes.databases[0]
    database.create_store("shop").save_subscription("mails", select.event_type("Old"))
    store, replica = database.store("shop", metadata={"by": 1}), node_of(database).runtime("shop")
    wider = select.event_type("Old", "New")
    calls = (
        lambda: store.append("s", NewEvent("E")),
        lambda: replica.submit(requests.widen_subscription("mails", wider), 60),
    )
    for call in calls:
        with pytest.raises(NewerFormat, match="pyesdb cluster upgrade"):
            call()
    overview(nodes).upgrade()
    for call in calls:
        call()
    assert versions(nodes, "shop") == {TODAY}
    for other in (db.store("shop") for db in nodes.databases):
        assert [event.metadata for event in other.read("s")] == [{"by": 1}]
        assert other.subscription_info("mails").select == wider


def test_the_http_api_defers_no_event_before_the_upgrade(nodes: Nodes) -> None:
    nodes.databases[0].create_store("shop").append("s", [NewEvent("E"), NewEvent("E")])
    options = ServiceOptions({"cluster": "secret"}, overview=overview(nodes))
    with (
        serving(nodes.databases[0], options=options) as server,
        http_client(server.port, "secret") as client,
    ):
        path = "/stores/shop/subscription"
        ok(client.put(f"{path}?name=n", json={"ack_timeout": 600}))
        lease = ok(client.post(f"{path}/claim?name=n"))["lease"]
        nack = {"position": 2, "action": "defer", "until": "2999-01-01T00:00:00Z"}
        body = {"lease": lease, "ack": [1], "nack": [nack]}
        problem(client.post(f"{path}/settle?name=n", json=body), 409, "newer_format")
        assert ok(client.post("/cluster/upgrade")) == {"before": 2, "machine": TODAY}
        assert ok(client.post(f"{path}/settle?name=n", json=body)) == {"settled": 2}


def test_a_node_that_reports_no_machine_version_is_assumed_to_know_version_2() -> None:
    said = b'{"version": "0.1.0", "time": "2026-01-01T00:00:00Z"}'
    assert msgspec.json.decode(said, type=ServerState).machine == 2


@pytest.mark.long
@pytest.mark.timeout(240)
def test_a_cluster_is_upgraded_after_its_last_node_gets_the_later_release(cluster: Cluster) -> None:
    later = [cluster.begin(name, wrapper=AS_LATER) for name in "ab"]
    old = cluster.begin("c")
    for node in *later, old:
        node.wait_until_ready()
    url = cluster.url("a")

    def said(command: str) -> Any:
        answer = run_here("cluster", command, "--url", url, "--json")
        assert answer.code == 0 or command == "status", answer.err
        return msgspec.convert(answer.documents[0], ANSWERS[f"cluster {command}"])

    with pyesdb.open(url, timeout=60) as db:
        shop = db.create_store("shop")
        shop.append("s", NewEvent("E"), timeout=60)
        until(lambda: said("status").ok)  # so the old node has applied all entries
        found = said("status")
        assert (found.machine, [node.machine for node in found.nodes]) == (
            TODAY,
            [LATER, LATER, TODAY],
        )
        assert "the nodes run different releases" in run_here("cluster", "status", "--url", url).out
        refused = run_here("cluster", "upgrade", "--url", cluster.url("c"))
        assert refused.code
        assert f"node c supports only {TODAY}" in refused.err

        old.stop()
        cluster.begin("c", wrapper=AS_LATER).wait_until_ready()
        until(lambda: said("status").ok)  # a node is ready before all logs have a leader
        until(lambda: "cluster upgrade" in run_here("cluster", "status", "--url", url).out)
        found = said("upgrade")
        assert (found.raised, found.before, found.machine) == (True, TODAY, LATER)
        again = run_here("cluster", "upgrade", "--url", url)
        assert again.code == 0
        assert "nothing to raise" in again.out + again.err
        shop.append("s", NewEvent("E"), timeout=60)
        until(lambda: said("status").ok)
        assert said("status").machine == LATER
        assert len(list(shop.read("s"))) == 2


def test_nothing_of_version_4_is_used_before_the_upgrade(nodes: Nodes) -> None:
    database, node = nodes.databases[0], node_of(nodes.databases[0])
    node.system.submit(catalog_command(RaiseMachine, ("", 0), 3, 3), 60)
    database.create_store("before")
    assert node.runtime("before").peek(answers.read_machine_version) == 2
    keyed = with_keys(append_events(bytes(16), [], many=True), EventKeys("cloudevents", []))
    with pytest.raises(NewerFormat, match="follows machine version 3"):
        node.runtime("before").submit(keyed, 60)
    with pytest.raises(InvalidConfig, match="cluster upgrade"):
        database.update_store("before", record_traceparent=True)
    nodes.raise_machine()
    node.runtime("before").submit(keyed, 60)
    after = database.create_store("after")
    assert node.runtime("after").peek(answers.read_machine_version) == TODAY
    after.append("s", NewEvent("E"))
    assert versions(nodes, "before") == versions(nodes, "after") == {TODAY}
