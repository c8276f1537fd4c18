"""A verification or a scavenge while it runs: its progress, and a client that disconnects."""

import threading
import time
from collections.abc import Iterator
from typing import Any

import pytest

from pyesdb import PyesdbError, operations
from pyesdb.embedded.store import EmbeddedStore
from pyesdb.engine.node import projection_holds
from pyesdb.server.calls import caller
from pyesdb.server.calls.call import ClientCall
from tests.support.server.api import Api, Shop, api, shop
from tests.support.server.http import http_client, raw_request
from tests.support.waiting import equals, until

__all__ = ["api", "shop"]


@pytest.fixture
def states(monkeypatch: pytest.MonkeyPatch) -> Iterator[list[str]]:
    """Makes each job stay at its first step until it is stopped, and records that."""
    found, real, is_over = list[str](), EmbeddedStore.run, False

    def run(self: EmbeddedStore, job: Any, on_progress: Any, *rest: Any) -> Any:
        def stay(_done: int, _total: int) -> None:
            found.append("running")
            while not is_over:
                on_progress(1, 4)
                time.sleep(0.01)

        try:
            return real(self, job, stay, *rest)
        except PyesdbError:
            found.append("stopped")
            raise

    monkeypatch.setattr(EmbeddedStore, "run", run)
    yield found
    is_over = True


@pytest.mark.not_on(
    "siblings",
    reason="it patches or inspects the engine in this process, which does not own the store",
)
@pytest.mark.parametrize("accept", ["application/json", "text/event-stream"])
@pytest.mark.parametrize("job", ["verify", "scavenge"])
def test_a_disconnect_stops_a_job(
    api: Api, shop: Shop, states: list[str], job: str, accept: str
) -> None:
    shop.append("s", "E")
    shop.store.delete_stream("s")
    with raw_request(api.port, f"POST /api/v1{shop.path}/{job}", api.token, f"Accept: {accept}"):
        until(lambda: states)
    until(lambda: equals(states, ["running", "stopped"]))


@pytest.mark.not_on(
    "siblings",
    reason="it patches or inspects the engine in this process, which does not own the store",
)
def test_a_disconnect_stops_a_scavenge_that_waits_for_projections(
    api: Api, shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Such a scavenge reports no progress, and must not remove events once its wait ends."""
    states, has_left = list[str](), threading.Event()

    def wait(*arguments: Any) -> None:
        states.append("waiting")
        has_left.wait()
        try:
            arguments[-1]()  # check_cancelled
        except PyesdbError:
            states.append("stopped")
            raise
        states.append("continued")

    jobs: list[ClientCall] = []
    start_job = caller.start_job
    monkeypatch.setattr(caller, "start_job", lambda job: jobs.append(job) or start_job(job))
    monkeypatch.setattr(projection_holds, "wait_for_projections", wait)
    try:
        with raw_request(api.port, f"POST /api/v1{shop.path}/scavenge", api.token):
            until(lambda: states)
        until(lambda: jobs[0].is_cancelled)
    finally:
        has_left.set()
    until(lambda: equals(len(states), 2))
    assert states == ["waiting", "stopped"]


@pytest.mark.not_on(
    "siblings",
    reason="it patches or inspects the engine in this process, which does not own the store",
)
def test_the_console_shows_progress_only_to_the_token_of_the_job(
    api: Api, shop: Shop, states: list[str]
) -> None:
    shop.append("s", "E")
    other = operations.add_token(api.db, shop.id, stores=[shop.id], may=["read"])

    def progress(token: str, job: str = "j") -> Any:
        with http_client(api.port, token, "") as client:
            return client.get("/progress", params={"job": job}).json()

    headers = "Console-Job: j", "Sec-Fetch-Site: same-origin"
    with raw_request(api.port, f"GET {shop.path}/verify", api.token, *headers):
        until(lambda: equals(progress(api.token), {"done": 1, "total": 4}))
        assert progress(other) == progress(api.token, "another") == {}
    until(lambda: equals(states, ["running", "stopped"]))
    until(lambda: equals(progress(api.token), {}))
