"""The HTTP API on three real nodes."""

from concurrent.futures import ThreadPoolExecutor
from contextlib import ExitStack

import httpx
import pytest

from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.serving import Cluster
from tests.support.server.api import Shop, ok, positions, problem
from tests.support.server.http import http_client
from tests.support.server.route_examples import Tour
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_every_node_answers_every_route(cluster: Cluster) -> None:
    nodes = cluster.start()
    with ExitStack() as stack:

        def clients_with(token: str) -> dict[str, httpx.Client]:
            return {
                name: stack.enter_context(http_client(member.port, token))
                for name, member in cluster.members.items()
            }

        clients = clients_with(SECRET)
        _without_a_copy(clients)
        grant = {"stores": ["shop*"], "may": ["manage"]}
        tenants = clients_with(ok(clients["a"].put("/token?name=shop", json=grant))["secret"])
        until(lambda: all(client.get("/").is_success for client in tenants.values()))
        _across_nodes([Shop(client, "shop-1") for client in tenants.values()], replicas=1)
        _across_nodes([Shop(client, "shop-3") for client in tenants.values()], replicas=3)
        _repeat_elsewhere([Shop(client, "shop-keys") for client in tenants.values()])
        for client in tenants.values():
            problem(client.get("/stores/tour/events"), 403, "access_denied")
            listed = ok(client.get("/stores?figures=true"))["stores"]
            assert [each["store"] for each in listed] == ["shop-1", "shop-3"]

        first, second, _ = (Shop(client, "shop-3") for client in tenants.values())
        ok(first.append("last", "E"))
        claimed = ok(first.send("POST", "/subscription/claim", {"wait": 50}, name="n"))
        nodes["a"].stop()
        body = {"lease": claimed["lease"], "ack": positions(claimed)}
        until(lambda: second.send("POST", "/subscription/settle", body, name="n").is_success)
        assert second.get("/subscription", name="n")["in_flight"] == 0


def _without_a_copy(clients: dict[str, httpx.Client]) -> None:
    tour, client = Tour("tour", replicas=1), clients["a"]
    for route in tour.routes():
        print(route.name)  # a timeout does not say which route it was
        response = tour.send(client, route)
        assert response.is_success, (route.name, response.text)
        if route.name == "create_store":
            (store,) = ok(client.get("/cluster?stores=tour"))["stores"]
            (host,) = store["hosts"]
            other = "c" if host == "b" else "b"
            client = clients[other]
    (store,) = ok(client.get("/cluster?stores=tour"))["stores"]
    assert [copy["node"] for copy in store["copies"]] == [host]


def _repeat_elsewhere(shops: list[Shop]) -> None:
    """No node runs a change of the catalog again, whether it succeeded or was refused."""
    early, creation, erasure = ({"idempotency-key": key} for key in "abc")
    problem(shops[0].send("DELETE", "", None, early), 404, "store_not_found")
    for shop in shops:
        assert shop.send("PUT", "", {"replicas": 1}, creation).status_code == 201
    assert shops[1].send("DELETE", "", None, erasure, purge="true").status_code == 204
    problem(shops[2].send("PUT", "", {"replicas": 1}, creation), 404, "store_not_found")
    ok(shops[2].send("PUT", "", {"replicas": 1}))
    for position, shop in enumerate(shops, 1):
        problem(shop.send("DELETE", "", None, early), 404, "store_not_found")
        assert shop.send("DELETE", "", None, erasure, purge="true").status_code == 204
        problem(shop.send("POST", "/freeze", None, erasure), 422, "command_mismatch")
        assert ok(shop.append("s", "E"))["position"] == position
    for shop in shops:
        assert shop.send("DELETE", "", None, {"idempotency-key": "d"}).status_code == 204


def _across_nodes(shops: list[Shop], replicas: int) -> None:
    """Each node continues with the keys, cursors and leases of the previous one."""
    ok(shops[0].send("PUT", "", {"replicas": replicas}))
    ok(shops[1].send("PUT", "/subscription", {"ack_timeout": 600}, name="n"))
    with ThreadPoolExecutor() as pool:
        for number in range(3):
            first, second, third = shops[number:] + shops[:number]
            body = {"wait": 50, "limit": 1}
            waiting = pool.submit(third.send, "POST", "/subscription/claim", body, name="n")
            key, last = {"idempotency-key": f"key-{number}"}, 2 * number + 2
            for shop in first, second:
                assert ok(shop.append("s", "E", "E", headers=key))["position"] == last
            problem(third.append("s", "Other", headers=key), 422, "command_mismatch")

            page = first.get("/events", after=last - 2, limit=1)
            rest = second.get("/events", after=last - 2, limit=1, page=page["next"])
            assert positions(page, rest) == [last - 1, last]

            claimed = ok(waiting.result())
            assert positions(claimed) == [last - 1]
            settle = {"lease": claimed["lease"], "nack": [{"position": last - 1}]}
            again = ok(first.send("POST", "/subscription/claim", {"settle": settle}, name="n"))
            assert [event["attempt"] for event in again["events"]] == [2, 1]
            settle = {"lease": again["lease"], "ack": positions(again)}
            assert ok(second.send("POST", "/subscription/settle", settle, name="n"))["settled"] == 2
