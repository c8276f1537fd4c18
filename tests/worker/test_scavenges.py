"""A scavenge meets the projections of a running worker, and every interface shows the result."""

import sqlite3
from contextlib import closing
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.engine.node import projection_holds
from pyesdb.server.access.rights import Identity
from pyesdb.worker import Worker
from tests.support.cli.fixtures import run_here
from tests.support.server.console import browser
from tests.support.server.http import http_client
from tests.support.server.tools import serving
from tests.support.worker.harness import Harness
from tests.support.worker.reported import ReportedWorker


def hide_event(store: pyesdb.Store) -> None:
    store.append("s", NewEvent("E"))
    store.delete_stream("s")


@pytest.mark.slow
def test_a_projection_gets_the_events_that_were_hidden_while_it_was_blocked(
    rig: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    worker, store = rig.worker(), rig.db.create_store("t-1")
    worker.projection(rig.projection(), into=rig.into)
    monkeypatch.setattr("pyesdb.worker.projections.runner.STALLED_S", 3600.0)
    monkeypatch.setattr(projection_holds, "WAIT_S", 3600.0)
    with rig.running(worker):
        rig.until(lambda: worker.status().stores)
        hide_event(store)
        assert (store.scavenge().erased, rig.count("t-1")) == (True, 1)
        with closing(sqlite3.connect(rig.into("t-1"), timeout=30)) as other:
            other.execute("BEGIN IMMEDIATE")
            hide_event(store)
            with monkeypatch.context() as patch:
                patch.setattr(projection_holds, "WAIT_S", 0.1)
                held = store.scavenge()
        assert (held.events, held.held_by_projections, held.erased) == (0, ("counts",), False)
        done = store.scavenge()
        assert (done.events, done.held_by_projections, done.erased) == (1, (), True)
        assert rig.count("t-1") == 2


@pytest.mark.slow
def test_a_reader_does_not_delay_an_erasure(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The reader's projection is blocked."""
    rights = frozenset({"read"})
    store, projection = local.db.create_store("t-1"), local.projection()
    monkeypatch.setattr("pyesdb.worker.projections.runner.STALLED_S", 3600.0)
    monkeypatch.setattr(projection_holds, "WAIT_S", 0.0)
    with serving(local.db, authenticate=lambda _: Identity("w", ("t-*",), rights)) as server:
        worker = Worker(server.url())
        worker.projection(projection, into=local.into)
        with local.running(worker):
            store.append("stays", NewEvent("E"))
            local.until(lambda: local.count("t-1"))
            with closing(sqlite3.connect(local.into("t-1"), timeout=30)) as other:
                other.execute("BEGIN IMMEDIATE")
                store.append("s", NewEvent("E"))
                store.delete_stream("s")
                result = store.scavenge()
    assert (result.events, result.held_by_projections, result.erased) == (1, (), True)


@pytest.mark.slow
def test_every_interface_names_the_projections(
    data_dir: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr(projection_holds, "WAIT_S", 0.0)
    caplog.set_level("INFO", "pyesdb.store")
    with pyesdb.open(data_dir, durability="os") as db:
        hide_event(db.create_store("shop"))
        ReportedWorker(db, "<b>\x1b")
        command = "store", "scavenge", "shop", "--data", str(data_dir)
        answer = run_here(*command)
        assert answer.code == 0
        assert "projections still need hidden events: <b>" in answer.err
        assert "\x1b" not in answer.out + answer.err
        assert "rewrite" not in answer.err
        assert "kept hidden events for projections" in caplog.text
        documents = run_here(*command, "--json").documents
        token = operations.add_token(db, "admin", stores=["*"], may=["admin"])
        with serving(db) as server:
            with http_client(server.port, token) as client:
                documents.append(client.post("/stores/shop/scavenge").json())
            with browser(server.port, token) as admin:
                message = admin.act("/stores/shop/scavenge").one(".sheet").text
    assert "projections still need hidden events: <b>" in message
    assert "rewrite" not in message
    fields = [(one["held_by_projections"], one["held_by"], one["erased"]) for one in documents]
    assert fields == [(["<b>\x1b"], [], False)] * 2
