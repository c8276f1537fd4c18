"""A running worker continues with the next token in its token file."""

import pytest

from pyesdb import NewEvent, select
from pyesdb.operations import add_token, remove_token
from pyesdb.worker import Worker
from tests.support.server.tools import serving
from tests.support.waiting import equals, reaches
from tests.support.worker.harness import Harness

pytestmark = pytest.mark.slow


def test_the_worker_switches_to_the_stores_of_its_new_token(
    local: Harness, monkeypatch: pytest.MonkeyPatch
) -> None:
    """No store changes during the switch, so the worker's cursor alone would show no difference."""
    db, file = local.db, local.folder / "token"
    for store_id in "t-lost", "t-kept", "t-gained", "t-gained-too":
        db.create_store(store_id).append("s", NewEvent("E"))
    file.write_text(add_token(db, "old", stores=["t-lost", "t-kept"], may=["read", "write"]))
    successor = add_token(db, "new", stores=["t-kept", "t-gained*"], may=["read", "write"])
    monkeypatch.setenv("PYESDB_TOKEN_FILE", str(file))
    with serving(db) as server:
        worker = Worker(server.url())
        worker.consumer("notes", select.everything)(local.note)
        with local.running(worker):
            local.until(lambda: reaches(len(local.handled), 2) and not worker.status().busy)
            file.write_text(successor)
            remove_token(db, "old")
            callers = server.app.service.callers
            local.until(
                lambda: equals([one.client.identity.name for one in list(callers)], ["new"])
            )
            for store_id in "t-lost", "t-kept":
                db.store(store_id).append("s", NewEvent("E"))
            local.until(lambda: ("t-kept", 2) in local.handled)
            assert worker.status().stores == 3
            local.until(lambda: reaches(len(set(local.handled)), 5))
    assert ("t-lost", 2) not in local.handled
