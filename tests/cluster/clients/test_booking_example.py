"""examples/booking on three nodes, with a web process for each node."""

from contextlib import ExitStack
from importlib import import_module
from pathlib import Path

import pytest

import pyesdb
from tests.support.cluster.served import Served
from tests.support.cluster.serving import Cluster
from tests.support.programs import library
from tests.support.worker.booking import (
    EXAMPLES,
    Booking,
    check_the_life_of_a_booking,
    check_twenty_callers_and_200_places,
)

pytestmark = [pytest.mark.slow, pytest.mark.timeout(300)]


@pytest.mark.long
def test_the_example_runs_unchanged(cluster: Cluster, tmp_path: Path) -> None:
    cluster.start()
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        # on a busy machine, twenty commits in a row can take longer than the default timeout
        db.create_store("hall-basel", timeout=90, allow_redaction=True, record_traceparent=True)
    with ExitStack() as stack:
        booking = Booking(tmp_path, [{"PYESDB_URL": cluster.url(name)} for name in "abc"], stack)
        assert check_the_life_of_a_booking(booking)  # no node has the erased bytes
        check_twenty_callers_and_200_places(booking)


@pytest.mark.long
def test_a_booking_on_a_lagging_node_finds_a_newly_registered_customer(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    client_of = library("fastapi.testclient").TestClient
    monkeypatch.syspath_prepend(EXAMPLES)
    monkeypatch.delenv("PYESDB_DATA_DIR", raising=False)
    monkeypatch.setenv("PYESDB_URL", f"{served.url(0)}?spread=off")
    web = import_module("booking.web")
    with client_of(web.app) as client, pyesdb.open(served.url(1), timeout=60) as other:
        client.put("/halls/bern").raise_for_status()
        course = "/halls/bern/courses/lead"
        client.put(course, json={"places": 1, "waiting_places": 0}).raise_for_status()
        hall = other.store("hall-bern", types=web.types)
        with monkeypatch.context() as patch:  # the first node misses the next entry
            for log in list(served.nodes.replications[0]._receiver.logs.values()):
                patch.setattr(log, "on_message", lambda _: None)
            hall.append("customer-ada", web.CustomerRegistered("Ada", "ada@example.org"))
            assert client.put(f"{course}/bookings/ada").json().get("status") == "reserved"
