"""The pages Access, Server, Cluster and API."""

import re
import shlex
from itertools import pairwise
from pathlib import Path

import pytest

import pyesdb
from pyesdb import operations
from pyesdb.operations.cluster import describe
from pyesdb.server.http.table import ROUTES
from tests.support.cluster.fixtures import program, served
from tests.support.cluster.later_node import LATER, know_later
from tests.support.cluster.served import SECRET, Served
from tests.support.cluster.store_elsewhere import shop
from tests.support.server.console import Browser, browser
from tests.support.server.http import HttpServer, http_server

pytestmark = pytest.mark.slow

__all__ = ["program", "served"]


def is_accepted(server: HttpServer, token: str) -> bool:
    with server.client(token) as client:
        return client.get("/").status_code == 200


def test_a_token_is_added_rotated_and_removed(
    admin: Browser, server: HttpServer, db: pyesdb.Database
) -> None:
    question = admin.get(admin.get("/access").link("New token"))
    values = {"name": "billing", "may": "read write", "stores": "a, b-*", "rate": "500"}
    first, again = (admin.submit(question, **values).one("#secret").text for _ in range(2))
    (token,) = [each for each in operations.tokens(db) if each.name == "billing"]
    assert (token.stores, token.may, token.calls_per_second) == (
        ("a", "b-*"),
        ("read", "write"),
        500,
    )
    assert (first == again, is_accepted(server, first)) == (True, True)
    page = admin.get("/access", q="billing")
    assert first not in page.response.text
    assert "(HTTP)" in admin.get("/access", show="clients", q="billing").one("tbody").text

    second = admin.act(page.link("Rotate")).one("#secret").text
    assert (is_accepted(server, first), is_accepted(server, second)) == (False, True)
    admin.act(page.link("Remove"))
    assert not is_accepted(server, second)
    assert admin.get(page.link("Remove")).status == 404


@pytest.mark.parametrize(
    ("wrong", "status"),
    [
        ({"name": "A b"}, 400),
        ({"may": "admin"}, 400),
        ({"rate": "0"}, 400),
        ({"name": "admin"}, 409),
    ],
)
def test_an_invalid_token_is_not_created(
    admin: Browser, wrong: dict[str, str], status: int
) -> None:
    page = admin.act("/access/new-token", **{"name": "wrong", "stores": "a", **wrong})
    assert (page.status, page.all("#secret")) == (status, [])


def test_users_cannot_lock_themselves_out(admin: Browser, server: HttpServer) -> None:
    assert "Rotate" not in admin.get("/access", q="admin").one("tbody").one("tr").text
    for action in ("rotate", "remove"):
        assert admin.post(f"/access/{action}?name=admin", {"idempotency_key": "1"}).status == 409
    assert is_accepted(server, server.token)


def test_a_template_is_saved_used_and_removed(
    admin: Browser, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    admin.act("/access/template", name="trial", max_bytes="2MB", max_age="30d")
    assert admin.act("/access/template", name="trial").status == 409
    admin.confirm(admin.act(f"/stores/{store.id}/settings/edit?name=template", template="trial"))
    page = admin.get("/access", show="templates", q="trial")
    question = admin.get(page.link("Edit"))
    assert "This changes 1 store" in question.text
    admin.confirm(admin.submit(question, max_age=""))
    assert db.templates()["trial"] == {"max_bytes": 2_000_000}
    assert store.info().config.origin("max_bytes") == "template"
    admin.act(page.link("Remove"))
    assert "trial" not in db.templates()


def test_admin_pages_refuse_a_token_without_the_admin_right(
    server: HttpServer, db: pyesdb.Database
) -> None:
    token = operations.add_token(db, "manager", stores=["*"], may=["manage"])
    db.save_template("kept")
    before = operations.tokens(db), db.templates()
    form = {"idempotency_key": "1", "name": "new", "may": "admin", "stores": "*"}
    with browser(server.port, token) as manager:
        assert [manager.get(path).status for path in ("/access", "/server")] == [403, 403]
        for path in (
            *("/access/new-token", "/access/rotate?name=admin", "/access/remove?name=admin"),
            *("/access/template", "/access/template/remove?name=kept"),
            *("/server/add", "/server/drain?node=a", "/server/remove?node=a", "/server/upgrade"),
        ):
            assert (manager.get(path).status, manager.post(path, form).status) == (403, 403), path
    assert (operations.tokens(db), db.templates()) == before
    db.remove_template("kept")


def test_the_server_counts_calls_and_errors(admin: Browser, store: pyesdb.Store) -> None:
    with pytest.raises(pyesdb.StreamNotFound):
        store.stream_info("missing")
    page = admin.get("/server", period="24h")
    assert f"Version {pyesdb.__version__}" in page.one(".facts").text
    assert "stream_not_found" in page.one(".rail").text
    calls = next(table for table in page.all("tbody") if table.all("code"))
    assert "query" in [row.one("code").text for row in calls.all("tr")]
    assert admin.get("/server/upgrade").status == 400  # this server is not in a cluster


def test_the_reference_has_every_route(admin: Browser) -> None:
    shown = [route["id"] for route in admin.get("/reference").all(".route")]
    assert sorted(shown) == sorted(route.name for route in ROUTES)
    filtered = admin.get("/reference", q="GET openapi").all(".route")
    assert [route["id"] for route in filtered] == ["get_openapi"]


def test_each_curl_example_is_a_valid_api_request(tmp_path: Path) -> None:
    """An example may name something that does not exist, but it must be a valid request."""
    with http_server(tmp_path) as server, browser(server.port, server.token) as admin:
        refused: list[str] = []
        with server.client() as client:
            for route in admin.get("/reference").all(".route"):
                words = shlex.split(route.one("pre").raw_text.replace("\\\n", ""))
                options = dict(pairwise(words))
                if re.search("@FILE|LEASE_|/cluster", route.one("pre").text):
                    continue  # it needs a file, a lease or a cluster
                client.put("/stores/orders", json={"durability": "os", "allow_redaction": True})
                address = next(word for word in words if word.startswith("http://"))
                headers = {"content-type": "application/json"} if "--json" in options else {}
                method, body = options.get("-X", "GET"), options.get("--json")
                with client.stream(method, address, content=body, headers=headers) as response:
                    if response.status_code not in (200, 201, 202, 204, 404, 409):
                        refused.append(f"{words}: {response.read().decode()}")
        assert not refused, "\n".join(refused)


@pytest.mark.usefixtures("unrecorded")  # the process that replays all entries lacks LATER
def test_a_cluster_shows_its_replicas_and_can_be_drained_and_upgraded(
    served: Served, monkeypatch: pytest.MonkeyPatch
) -> None:
    with pyesdb.open(served.url(0)) as db, browser(served.servers[0].port, SECRET) as admin:
        having, _ = shop(served)
        assert len(admin.get("/stores/shop/settings").one("tbody").all("tr")) == 3
        rows = admin.get("/server").one("tbody").all("tr")
        assert [row.one("b").text for row in rows] == list("abcde")

        assert admin.get("/server/drain?node=z").status == 404
        admin.act(rows[4].link("Drain"))
        assert describe(db).nodes[4].left is not None
        page = admin.act(admin.get("/server").link("Undo drain"))
        assert describe(db).nodes[4].left is None

        assert "Upgrade" not in page.text
        know_later(monkeypatch.setattr)
        page = admin.act(admin.get("/server").link("Upgrade"))
        assert page.one("#message").text.endswith(f"to {LATER}.")
        assert "Upgrade" not in page.text

        served.halt(having[0])
        page = admin.get("/server")
        assert "Needs attention" in page.one(".head").text
        assert "entry 7 cannot be applied" in page.all("tbody")[1].text.lower()
