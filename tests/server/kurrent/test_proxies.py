"""The manual's recipes, in real nginx, HAProxy and Caddy, carry all protocols and the console."""

import os
import ssl
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest

import pyesdb
from benchmarks.contestants.proxies import PROXIES, run_proxy
from tests.support.cluster.authority import Authority
from tests.support.kurrent.raw import GOSSIP, RawClient, framed, messages
from tests.support.kurrent.server import KurrentServer, event, official
from tests.support.programs import program
from tests.support.server.console import Browser
from tests.support.server.http import PATIENCE_S, http_server

pytestmark = pytest.mark.slow

kurrent = official()
LARGE = [os.urandom(700_000) for _ in range(3)]
"""Together they exceed nginx's default limit for a body."""


class Proxy(NamedTuple):
    address: str
    token: str
    ca: Path

    def open(self) -> pyesdb.Database:
        return pyesdb.open(f"pyesdb://{self.token}@{self.address}?tls=on&tls_ca={self.ca}")

    def http(self, path: str = "") -> httpx.Client:
        return httpx.Client(
            base_url=f"https://{self.address}{path}",
            verify=ssl.create_default_context(cafile=self.ca),
            timeout=PATIENCE_S,
            trust_env=False,
        )


@pytest.fixture(scope="module", params=list(PROXIES))
def proxy(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Proxy]:
    name = request.param
    program(name, f"/usr/sbin/{name}")  # skips the test without it
    folder = tmp_path_factory.mktemp("proxy") / "files"
    authority = Authority(folder)
    authority.sign("events", "DNS:localhost")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FORWARDED_ALLOW_IPS", "127.0.0.1")
        with (
            http_server(folder / "data", "--kurrent", "--name", "events.example.com") as server,
            run_proxy(name, folder, server.port) as port,
        ):
            yield Proxy(f"localhost:{port}", server.token, authority.ca)


def test_the_native_protocol_works_through_a_proxy(proxy: Proxy) -> None:
    with proxy.open() as db:
        store = db.create_store("native")
        store.append("large", [pyesdb.NewEvent("Large", data) for data in LARGE])
        assert [stored.data for stored in store.read("large")] == LARGE
    with pytest.raises(pyesdb.Unauthenticated):
        proxy._replace(token=proxy.token[:-6] + "a" * 6).open()


def test_event_streams_etags_and_backups_work_through_a_proxy(proxy: Proxy) -> None:
    path, body = "/web/stream/events?stream=s", {"events": [{"type": "Live", "data": "x" * 2000}]}
    with proxy.open() as db, proxy.http("/api/v1/stores") as client:
        db.create_store("web").append("large", [pyesdb.NewEvent("Large", data) for data in LARGE])
        client.headers["authorization"] = f"Bearer {proxy.token}"
        with client.stream("GET", "/web/follow?type=Live") as following:
            lines = following.iter_lines()
            assert "event: caught_up" in lines
            client.post(path, json=body).raise_for_status()
            assert any('"Live"' in line for line in lines)
        guard = {"if-match": client.get(path).headers["etag"]}
        assert client.post(path, json=body, headers=guard).status_code == 200
        assert client.post(path, json=body, headers=guard).status_code == 412

        binary = {"content-type": "application/octet-stream"}
        backup = client.get("/web/backup").content
        client.put("/restored/backup", content=backup, headers=binary).raise_for_status()
        assert [stored.data for stored in db.store("restored").read("large")] == LARGE


def test_the_console_works_through_a_proxy(proxy: Proxy) -> None:
    with proxy.open() as db, proxy.http() as client:
        store, browser = db.create_store("console"), Browser(client)
        assert browser.act("/login", token=proxy.token).all(".app")
        assert {cookie.secure for cookie in client.cookies.jar} == {True}
        assert browser.act("/stores/console/freeze").status == 200
        with pytest.raises(pyesdb.StoreFrozen):
            store.append("s", pyesdb.NewEvent("Late"))


def test_the_protocol_of_kurrentdb_works_through_a_proxy(proxy: Proxy) -> None:
    address = f"kurrentdb+discover://grpc:{proxy.token}@{proxy.address}"
    new = kurrent.StreamState.NO_STREAM
    with proxy.open() as db:
        store = db.create_store("grpc")
        with kurrent.KurrentDBClient(address, root_certificates=proxy.ca.read_text()) as client:
            [member] = client.read_gossip()
            assert f"{member.address}:{member.port}" == proxy.address
            large = [event(data=data, content_type="application/octet-stream") for data in LARGE]
            client.append_to_stream("large", events=large, current_version=new)
            assert [stored.data for stored in store.read("large")] == LARGE
            with pytest.raises(kurrent.exceptions.WrongCurrentVersionError):
                client.append_to_stream("large", events=event(), current_version=new)

            client.create_subscription_to_stream("group", "live")
            with (
                client.subscribe_to_stream("live") as live,
                client.read_subscription_to_stream("group", "live") as group,
            ):
                client.multi_append_to_stream(kurrent.NewEvents("live", [event("Live")], new))
                assert next(live).type == next(group).type == "Live"


@pytest.mark.parametrize(
    ("headers", "host", "port"),
    [
        ({":authority": "localhost"}, "localhost", 80),
        ({":authority": "localhost", "x-forwarded-proto": "https"}, "localhost", 443),
        ({":authority": "[::1]:8443", "host": "localhost"}, "[::1]", 8443),
    ],
)
def test_gossip_names_the_address_of_the_proxy(
    open_server: KurrentServer, headers: dict[str, str], host: str, port: int
) -> None:
    with RawClient(open_server) as raw:
        [answer] = raw.call(GOSSIP, framed(messages().Flag()), headers).messages()
    [member] = messages().Gossip.FromString(answer).members
    assert (member.endpoint.host, member.endpoint.port) == (host, port)
