"""Nodes are added and removed through the console and the HTTP API."""

from collections.abc import Iterator
from typing import Any

import pytest

import pyesdb
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.lifecycle.nodes import record_members
from pyesdb.server.calls.shared import ServiceOptions
from tests.support.cli.fixtures import run_here
from tests.support.cluster.scripted import THREE, ScriptedCluster
from tests.support.cluster.served import SECRET
from tests.support.server.console import Browser, browser
from tests.support.server.http import http_client
from tests.support.server.tools import Serving, serving

pytestmark = pytest.mark.slow


@pytest.fixture
def cluster() -> ScriptedCluster:
    return ScriptedCluster()


@pytest.fixture
def database() -> Iterator[pyesdb.Database]:
    with pyesdb.open(":memory:") as db:
        yield db


@pytest.fixture
def node(cluster: Any, database: pyesdb.Database) -> Iterator[Serving]:
    options = ServiceOptions({"cluster": SECRET}, overview=cluster, nodes=lambda _: [])
    with serving(database, options=options) as server:
        yield server


@pytest.fixture
def operator(node: Serving) -> Iterator[Browser]:
    with browser(node.port, SECRET) as logged_in:
        yield logged_in


def test_the_console_adds_and_removes_nodes(operator: Browser, cluster: ScriptedCluster) -> None:
    add = operator.get("/server").link("Add nodes")
    assert "not a valid node" in operator.act(add, nodes="d").errors[0]
    page = operator.act(add, nodes="d=d.example.com, e=e.example.com")
    assert f"--nodes {THREE},d=d.example.com:2115:2116,e=" in page.one("#message").text
    assert "Joining, not running" in page.one("tbody").all("tr")[3].text
    operator.act(page.link("Cancel addition"))
    assert cluster.list.summary() == "a, b, c, e (joining)"

    cluster.activate()
    cluster.grow("d=d.example.com")
    question = operator.get(operator.get("/server").one("tbody").all("tr")[3].link("Remove"))
    assert "4 nodes remain, which survive no more failures than 3" in question.text
    assert operator.submit(question, typed_name="e").errors
    assert not cluster.list.names("leaving")
    cluster.left = {"d": 2}
    page = operator.submit(question, typed_name="d")
    assert "Leaving, 2 stores left" in page.one("tbody").all("tr")[3].text
    assert "Needs attention" in page.one(".head").text
    operator.act(page.link("Cancel removal"))
    assert cluster.list.summary() == "a, b, c, d, e"


def test_cancelling_an_addition_that_has_already_finished_removes_no_member(
    operator: Browser, cluster: ScriptedCluster
) -> None:
    cluster.add_nodes("", "d=d.example.com")
    question = operator.get(operator.get("/server").link("Cancel addition"))
    cluster.activate()
    assert operator.submit(question).errors
    assert cluster.list.summary() == "a, b, c, d"


def test_the_http_api_adds_and_removes_nodes(node: Serving, cluster: ScriptedCluster) -> None:
    with http_client(node.port, SECRET) as client:
        added = client.post("/cluster/add", params={"nodes": "d=d.example.com:1:2,e=e"}).json()
        address = {"host": "d.example.com", "port": 1, "log_port": 2}
        assert added["nodes"][3] == {"name": "d", **address, "state": "joining"}
        assert client.get("/cluster/members").json() == added
        assert client.post("/cluster/remove?nodes=a").status_code == 409

        cluster.activate()
        key = {"idempotency-key": "1"}
        removal = client.post("/cluster/remove?nodes=d,e", headers=key).json()
        assert [each["state"] for each in removal["nodes"][3:]] == ["leaving", "leaving"]
        cluster.undo_removal("d")
        assert client.post("/cluster/remove?nodes=d,e", headers=key).json() == removal
        assert cluster.list.names("leaving") == {"e"}


def test_the_audit_names_the_members(
    operator: Browser, node: Serving, cluster: ScriptedCluster, database: pyesdb.Database
) -> None:
    own, members = node_of(database), cluster.add_nodes("", "d=d.example.com")
    record_members(own, own.catalog.members(), members, {}, {})
    (row,) = [row for row in operator.get("/audit").all("tr") if "Members changed" in row.text]
    (line,) = [
        line
        for line in run_here("audit", "--url", node.url(SECRET.replace(" ", "%20"))).lines
        if "MembersChanged" in line
    ]
    for shown in (row.text, line):
        assert "shop" in shown
        assert shown.endswith("a, b, c, d (joining)")
