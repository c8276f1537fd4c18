"""The manual's recipes, in real nginx, HAProxy and Caddy, carry all protocols and the console."""

import os
import re
import socket
import ssl
import subprocess
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

import httpx
import pytest

import pyesdb
from tests.support.cluster.authority import Authority
from tests.support.docs.commands import HOWTO
from tests.support.kurrent.raw import GOSSIP, RawClient, framed, messages
from tests.support.kurrent.server import KurrentServer, event, official
from tests.support.programs import program
from tests.support.server.console import Browser
from tests.support.server.http import PATIENCE_S, http_server
from tests.support.waiting import until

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


def read_recipe(first_line: str, upstream: int, folder: Path) -> str:
    manual = (HOWTO / "deploy-server.md").read_text("utf-8")
    [recipe] = re.findall(rf"\n({re.escape(first_line)}\n.*?)```", manual, re.DOTALL)
    return recipe.replace(":2115", f":{upstream}").replace("/etc/ssl", str(folder))


def configure_nginx(folder: Path, port: int, upstream: int) -> list[str | Path]:
    recipe = read_recipe("map $http_upgrade $pyesdb_connection {", upstream, folder)
    assert recipe.count("listen") == recipe.count("listen 443") == 1
    recipe = recipe.replace("listen 443", f"listen 127.0.0.1:{port}")
    modules = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
    paths = "".join(f"{name}_temp_path {name};" for name in modules)
    (folder / "config").write_text(
        "daemon off; master_process off; pid pid; error_log stderr; events {}"
        f"http {{ access_log off; {paths} {recipe} }}"
    )
    return [program("nginx", "/usr/sbin/nginx"), "-e", "stderr", "-p", folder, "-c", "config"]


def configure_caddy(folder: Path, port: int, upstream: int) -> list[str | Path]:
    site = "events.example.com {"
    recipe = read_recipe(site, upstream, folder)
    recipe = recipe.replace(site, f"localhost:{port} {{\nbind 127.0.0.1")
    (folder / "Caddyfile").write_text("{\nadmin off\nauto_https off\n}\n" + recipe)
    return [program("caddy"), "run", "--config", folder / "Caddyfile"]


def configure_haproxy(folder: Path, port: int, upstream: int) -> list[str | Path]:
    recipe = read_recipe("defaults", upstream, folder)
    assert recipe.count("bind") == recipe.count("bind :443") == 1
    recipe = recipe.replace("bind :443", f"bind 127.0.0.1:{port}")
    parts = [(folder / name).read_bytes() for name in ("events.pem", "events.key")]
    (folder / "events-and-key.pem").write_bytes(b"".join(parts))
    (folder / "config").write_text(f"global\n maxconn 200\n{recipe}")
    return [program("haproxy", "/usr/sbin/haproxy"), "-f", folder / "config"]


PROXIES = {"nginx": configure_nginx, "haproxy": configure_haproxy, "caddy": configure_caddy}


@pytest.fixture(scope="module", params=PROXIES.values(), ids=list(PROXIES))
def proxy(
    request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory
) -> Iterator[Proxy]:
    folder = tmp_path_factory.mktemp("proxy") / "files"
    authority = Authority(folder)
    authority.sign("events", "DNS:localhost")

    def is_listening() -> bool:
        assert process.poll() is None
        with socket.socket() as probe:
            return probe.connect_ex(("127.0.0.1", port)) == 0

    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("FORWARDED_ALLOW_IPS", "127.0.0.1")
        with http_server(folder / "data", "--kurrent", "--name", "events.example.com") as server:
            with socket.create_server(("127.0.0.1", 0)) as unused:
                port = unused.getsockname()[1]
            command = request.param(folder, port, server.port)
            with subprocess.Popen(command, env={"HOME": str(folder)}) as process:
                try:
                    until(is_listening)
                    yield Proxy(f"localhost:{port}", server.token, authority.ca)
                finally:
                    process.kill()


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
