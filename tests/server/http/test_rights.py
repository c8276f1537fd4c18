"""Rights and tenants, for every route of the table."""

import re
from contextlib import ExitStack
from typing import Any

import httpx
import pytest

from pyesdb import operations
from pyesdb.server.http.routing import Route
from pyesdb.server.http.table import ROUTES
from tests.support.server.api import Api, api, ok, problem
from tests.support.server.http import http_client
from tests.support.server.route_examples import Tour
from tests.support.waiting import until

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

__all__ = ["api"]

TOO_WEAK = {
    "read": ["write"],
    "write": ["read"],
    "read and write": ["read", "write"],
    "manage": ["read and write"],
    "admin": ["manage"],
}
"""For each right, the strongest grants that do not include it."""


def client_with(api: Api, name: str, right: str, stores: str) -> httpx.Client:
    may = right.split(" and ")
    return http_client(api.port, operations.add_token(api.db, name, stores=[stores], may=may))


def refusals(api: Api, name: str) -> list[Any]:
    return [event for event in api.db.audit() if event.stream == f"$refused-{name}"]


@pytest.fixture(scope="module")
def acme(api: Api) -> Tour:
    """A tenant with events, a parked event, a snapshot, a template, a token and a removed store."""
    tour = Tour("acme")
    tour.fill(api.client)
    api.db.update_store("acme", template="acme-name")
    return tour


def state(api: Api) -> Any:
    """Everything that a request of `acme` could change."""
    store = api.db.store("acme")
    ignored = "$refused-", "$token-weak-"
    audit = [event.position for event in api.db.audit() if not event.stream.startswith(ignored)]
    return audit, store.stats(), store.subscriptions(), store.stream_info("acme-stream")


@pytest.mark.parametrize(
    "route", [route for route in ROUTES if route.right in TOO_WEAK], ids=lambda route: route.name
)
def test_a_token_without_the_right_is_refused_and_audited(
    api: Api, acme: Tour, route: Route
) -> None:
    before = state(api)
    grants = [(right, "*") for right in TOO_WEAK[route.right]] + [("manage", "other-*")]
    for number, grant in enumerate(grants):
        name = f"weak-{route.name}-{number}"  # only a token's first refusal is recorded at once
        with client_with(api, name, *grant) as client:
            problem(acme.send(client, route), 403, "access_denied")
        until(lambda name=name: refusals(api, name))
    assert state(api) == before


def test_a_request_without_a_token_is_refused_and_audited(api: Api, acme: Tour) -> None:
    with http_client(api.port) as client:
        for route in acme.routes():
            if route.right != "none":
                problem(acme.send(client, route), 401, "unauthenticated")
    until(lambda: refusals(api, "unknown"))


def test_each_route_works_with_its_documented_right_and_reveals_no_other_tenant(
    api: Api, acme: Tour
) -> None:
    tour, seen = Tour("globex"), dict[str, bytes]()
    with ExitStack() as stack:
        clients = {
            right: stack.enter_context(client_with(api, f"globex-{number}", right, "globex*"))
            for number, right in enumerate(["read", "write", "read and write", "manage"])
        }
        clients |= {"any": clients["manage"], "none": clients["read"]}
        other = stack.enter_context(client_with(api, "acme-client", "read", "acme*"))
        problem(other.get("/stores/globex"), 403, "access_denied")  # it is connected, and audited
        until(lambda: refusals(api, "acme-client"))
        for route in tour.routes():
            if route.section == "Cluster":
                problem(tour.send(api.client, route), 404, "not_found")
                continue
            response = tour.send(clients.get(route.right, api.client), route)
            assert response.is_success, (route.name, response.text)
            if route.right != "admin":
                seen[route.name] = response.content
    assert [name for name, content in seen.items() if b"acme" in content] == []
    for route in acme.routes():
        # No worker runs here; see `console/test_workers.py` for what a tenant sees of workers.
        if route.right == "any" and route.name != "get_about" and route.section != "Workers":
            assert b"globex" in seen[route.name]
            assert b"acme" in acme.send(api.client, route).content


def test_errors_do_not_reveal_whether_another_tenant_exists(api: Api, acme: Tour) -> None:
    absent = Tour("none")
    with client_with(api, "initech", "manage", "initech*") as client:
        for route in acme.routes():
            if "store" in route.path_parameters:
                real, other = (tour.send(client, route) for tour in (acme, absent))
                problem(real, 403, "access_denied")
                assert real.text.replace("'acme", "'none") == other.text
        ok(client.put("/stores/initech"))
        client.put("/stores/initech-old")
        client.delete("/stores/initech-old")

        def attempts(name: str) -> list[httpx.Response]:
            return [
                client.get("/audit", params={"store": name}),
                client.post("/stores/initech/copy", json={"to": name}),
                client.post("/trash/initech-old/recover", params={"as": name}),
                client.patch("/stores/initech", json={"template": f"{name}-name"}),
                client.put("/stores/initech-new", json={"template": f"{name}-name"}),
            ]

        for real, other in zip(attempts("acme"), attempts("none"), strict=True):
            assert real.is_client_error
            assert real.text.replace("'acme", "'none") == other.text
        assert ok(client.get("/stores", params={"prefix": "acme"}))["total"] == 0
        file = api.db.get_store_config("acme").data_dir
        for sql in f"ATTACH '{file}' AS other", "SELECT * FROM pragma_database_list":
            refused = problem(
                client.post("/stores/initech/sql", json={"sql": sql}), 400, "invalid_sql"
            )
            assert not re.search(r"/data\b", refused["detail"])


def test_a_reader_cannot_claim_even_if_there_are_no_events(api: Api) -> None:
    api.db.create_store("idle")
    ok(api.client.put("/stores/idle/subscription?name=n"))
    with client_with(api, "idle", "read", "idle") as client:
        problem(client.post("/stores/idle/subscription/claim?name=n"), 403, "access_denied")
