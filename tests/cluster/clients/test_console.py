"""The console on the nodes of a cluster."""

import pytest

import pyesdb
from pyesdb import operations
from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.serving import Cluster
from tests.support.server.console import Page, browser
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


@pytest.mark.long
def test_a_console_session_works_on_every_node_and_without_a_majority(cluster: Cluster) -> None:
    nodes = cluster.start()
    with pyesdb.open(cluster.url("a").replace("//", f"//{SECRET}@")) as db:
        token = operations.add_token(db, "operator", stores=["*"], may=["manage"])
        db.create_store("single", replicas=1)
    ports = [member.port for member in cluster.members.values()]
    with browser(ports[0], token) as user:
        # Like a load balancer, send each request to another node with the same host name.
        user.client.headers["host"] = user.origin.removeprefix("http://")
        # A node that loses its majority closes idle connections. A browser repeats a request that
        # it has just sent on such a connection, but httpx does not.
        user.client.headers["connection"] = "close"

        def on(port: int, path: str) -> Page:
            return Page(user.client.get(f"http://127.0.0.1:{port}{path}"))

        until(lambda: all(equals(on(port, "/stores/single").status, 200) for port in ports))
        fields = {"stream": "s", "type": "Placed", "idempotency_key": "k"}
        for store in ("single", "default"):
            for port, other in zip(ports, [*ports[1:], ports[0]], strict=True):
                address = f"http://127.0.0.1:{port}/stores/{store}/append"
                done = user.client.post(address, data=fields, headers={"origin": user.origin})
                assert "at_least=" in done.headers["location"]
                page = on(other, done.headers["location"])
                assert ([row["id"] for row in page.all("[data-row]")], page.errors) == (
                    ["event-1"],
                    [],
                )

        with browser(ports[0], token) as leaver:
            cookie = "; ".join(map("=".join, leaver.client.cookies.items()))
            headers = {"host": user.client.headers["host"], "cookie": cookie}

            def statuses() -> set[int]:
                addresses = [f"http://127.0.0.1:{port}/trash" for port in ports]
                return {leaver.client.get(url, headers=headers).status_code for url in addresses}

            assert statuses() == {200}
            assert leaver.post("/logout", {}).errors == []
            until(lambda: equals(statuses(), {303}))

        nodes["b"].stop()
        nodes["c"].stop()
        until(lambda: "no majority" in user.get("/stores/default").text)
        assert user.get("/stores/default/stream", name="s", event=1).errors == []
        assert user.get("/").all("#store-default")
        page = user.post("/logout", {})
        assert "may not have been recorded" in page.errors[0]
        assert page.one("form")["action"] == "/login"
