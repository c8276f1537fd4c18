"""Logging in, the session cookie, the origin of forms, and rights."""

import base64
import re
from datetime import UTC, datetime

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.model.access import digest_of
from tests.support.server.console import Browser, browser, fields_of
from tests.support.server.http import HttpServer
from tests.support.waiting import until

pytestmark = pytest.mark.slow


def session_of(user: Browser) -> tuple[str, str]:
    return next((n, v) for n, v in user.client.cookies.items() if n.endswith("-session"))


def is_logged_in(user: Browser) -> bool:
    return user.get("/").response.url.path == "/"


def test_a_login_redirects_to_the_page_that_was_requested(server: HttpServer) -> None:
    with browser(server.port) as user:
        form = user.get("/stores/default/streams", q="a/b")
        assert form.response.url.path == "/login"
        refused = user.submit(form, token="pyesdb_wrong")
        assert refused.status == 403
        assert "is not known" in refused.errors[0]
        assert not user.client.cookies
        page = user.submit(refused, token=f" {server.token}\n")
        assert page.response.url.raw_path == b"/stores/default/streams?q=a%2Fb"
        user.submit(page.one("#logout"))
        assert not is_logged_in(user)


@pytest.mark.parametrize(
    "target", ["//other.example/", "/\\other.example", "/\t/other.example", "http://other.example"]
)
def test_a_login_never_leads_to_another_site(server: HttpServer, target: str) -> None:
    with browser(server.port) as user:
        answer = user.client.post(
            "/login",
            params={"next": target},
            data={"token": server.token},
            headers={"origin": user.origin},
        )
    assert answer.headers["location"] == "/"


@pytest.mark.parametrize(("sent", "root"), [("/a/b/", "/a/b"), ("//other.example", ""), ("a", "")])
def test_links_use_the_prefix_from_the_x_forwarded_prefix_header(
    admin: Browser, sent: str, root: str
) -> None:
    admin.client.headers["x-forwarded-prefix"] = sent
    page = admin.get("/stores/default/streams")
    assert page.link("Events") == f"{root}/stores/default"
    assert page.link("With deleted") == f"{root}/stores/default/streams?show=all"


@pytest.mark.parametrize("proxy", [{}, {"x-forwarded-proto": "https"}])
def test_the_cookie_is_strict_and_has_no_token(server: HttpServer, proxy: dict[str, str]) -> None:
    with browser(server.port) as user:
        headers = {"origin": user.origin.replace("http", "https" if proxy else "http"), **proxy}
        answer = user.client.post("/login", data={"token": server.token}, headers=headers)
    pair, *attributes = answer.headers["set-cookie"].split("; ")
    name, value = pair.split("=", 1)
    assert name == f"pyesdb-{server.port}-session"
    assert {"HttpOnly", "SameSite=strict", "Max-Age=43200"} <= set(attributes)
    assert ("Secure" in attributes) == bool(proxy)
    assert server.token not in base64.urlsafe_b64decode(value.split(".")[0] + "==").decode()


def test_a_changed_cookie_is_refused(server: HttpServer, db: pyesdb.Database) -> None:
    token = operations.add_token(db, "forger", stores=["none"], may=["read"])
    with browser(server.port, token) as user:
        name, value = session_of(user)
        payload, signature = value.split(".")
        text = base64.urlsafe_b64decode(payload + "==").decode()
        text = text.replace(digest_of(token).hex(), digest_of(server.token).hex())
        forged = base64.urlsafe_b64encode(text.encode()).decode().rstrip("=")
        user.client.cookies.clear()
        for cookie, status in ((value, 200), (f"{forged}.{signature}", 303), (f"{forged}.", 303)):
            answer = user.client.get("/", headers={"cookie": f"{name}={cookie}"})
            assert answer.status_code == status


def test_a_session_ends_with_its_token(server: HttpServer, db: pyesdb.Database) -> None:
    token = operations.add_token(db, "leaver", stores=["*"], may=["read"])
    with browser(server.port, token) as user:
        operations.remove_token(db, "leaver")
        until(lambda: not is_logged_in(user))
        assert not user.client.cookies


def test_a_logout_invalidates_copies_of_its_cookie_but_no_other_session(
    server: HttpServer, admin: Browser, store: pyesdb.Store
) -> None:
    with browser(server.port, server.token) as user, browser(server.port) as copy:
        copy.client.headers["cookie"] = "=".join(session_of(user))
        assert copy.client.get("/").status_code == 200
        user.post("/logout", {})
        assert copy.client.get("/").status_code == 303
        copy.post(f"/stores/{store.id}/freeze", {"idempotency_key": "k"})
        assert store.info().status == "running"
        assert copy.post("/logout", {}).errors == []
        assert is_logged_in(admin)
        assert user.act("/login", token=server.token).all(".app")


def test_the_session_cookie_does_not_authorize_the_api_or_the_metrics(admin: Browser) -> None:
    assert admin.client.get("/metrics").status_code == 401
    assert admin.client.get("/api/v1/").status_code == 401


@pytest.mark.parametrize("origin", [None, "null", "http://127.0.0.1:1", "https://other.example"])
def test_a_form_from_another_origin_changes_nothing(
    admin: Browser, store: pyesdb.Store, origin: str | None
) -> None:
    form = admin.get(f"/stores/{store.id}/append").one(".sheet")
    fields = fields_of(form) | {"stream": "s", "type": "T"}
    for address in (form["action"], "/logout", "/preferences"):
        assert admin.post(address, fields, origin).status == 403
    assert store.stats().events == 0
    assert admin.post(form["action"], fields).status == 200
    assert store.stats().events == 1


@pytest.mark.parametrize("site", ["same-site", "cross-site"])
def test_another_site_may_only_link_to_a_page(
    admin: Browser, store: pyesdb.Store, site: str
) -> None:
    def status(path: str, destination: str) -> int:
        headers = {"sec-fetch-site": site, "sec-fetch-dest": destination}
        return admin.client.get(f"/stores/{store.id}{path}", headers=headers).status_code

    assert (status("/sql", "document"), status("/sql", "image")) == (200, 403)
    assert (status("/backup", "document"), status("/verify", "document")) == (403, 403)


@pytest.mark.parametrize(
    "headers",
    [{"sec-fetch-site": "same-site"}, {"referer": "http://127.0.0.1:1/"}, {"referer": ""}],
    ids=["reported", "plain HTTP", "hidden referer"],
)
def test_a_link_from_another_site_starts_no_work_and_no_download(
    admin: Browser, store: pyesdb.Store, headers: dict[str, str]
) -> None:
    store.append("s", NewEvent("T"))
    store.record_snapshot("Order", "s", 0, {})
    base = f"/stores/{store.id}"
    admin.client.headers.update(headers | {"sec-fetch-dest": "document"})
    for path in (
        *("backup", "verify", "sql/download?sql=select 1", "event/data?position=1"),
        "snapshot/data?source=Order&stream=s",
    ):
        assert admin.client.get(f"{base}/{path}").status_code == 403, path
    page = admin.get(f"{base}/sql", sql="select 7")
    assert (page.one("textarea").text, page.all(".result")) == ("select 7", [])
    assert "nothing was done" in page.errors[0]


def test_a_path_never_becomes_a_link_to_another_host(admin: Browser) -> None:
    page = admin.get(f"{admin.origin}//127.0.0.1:1/")
    assert (page.status, page.response.url.path) == (404, "//127.0.0.1:1/")
    assert [link["href"] for link in page.all("a") if link["href"].startswith("//")] == []


def test_a_get_request_changes_nothing(admin: Browser, store: pyesdb.Store) -> None:
    admin.get(f"/stores/{store.id}/append", stream="s", type="T", idempotency_key="k")
    admin.get("/logout")
    assert store.stats().events == 0
    assert is_logged_in(admin)


@pytest.mark.parametrize("path", ["/", "/login", "/missing", "/stores/missing"])
def test_every_page_sends_the_content_security_policy_and_complies_with_it(
    admin: Browser, path: str
) -> None:
    page = admin.get(path)
    headers = page.response.headers
    assert headers["content-security-policy"].startswith("default-src 'none'; script-src 'self';")
    assert (headers["referrer-policy"], headers["cache-control"]) == ("same-origin", "no-store")
    assert not page.all("[style]")
    assert [script.text for script in page.all("script")] == [""]


def test_static_files_are_cached_only_under_their_digest(server: HttpServer) -> None:
    with browser(server.port) as user:
        script = user.get("/login").one("script")["src"]
        assert "immutable" in user.client.get(script).headers["cache-control"]
        older = re.sub(r"/[0-9a-f]{12}/", "/000000000000/", script)
        assert user.client.get(older).headers["cache-control"] == "no-store"
        for name in ("..%2Fapp.py", "app.py", "missing.js"):
            assert user.client.get(script.replace("main.js", name)).status_code == 404


def test_a_reader_gets_no_controls_and_its_forms_are_refused(
    server: HttpServer, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    store.append("s", NewEvent("T"))
    token = operations.add_token(db, "reader", stores=[store.id], may=["read"])
    base = f"/stores/{store.id}"
    changes = ["/new-store", f"{base}/append"]
    changes += [
        f"{base}/stream/{x}?name=s" for x in ("retention", "truncate", "delete", "tombstone")
    ]
    fields = {"id": "mine", "stream": "s", "type": "T", "version": "0", "typed_name": "s"}
    with browser(server.port, token) as user:
        for page in ("/", f"{base}?event=1", f"{base}/streams", f"{base}/stream?name=s"):
            links = {link["href"].partition("?")[0] for link in user.get(page).all("a")}
            assert links.isdisjoint(change.partition("?")[0] for change in changes)
        for change in changes:
            assert user.get(change).status == 403
            assert user.post(change, {**fields, "idempotency_key": "k"}).status == 403
    assert (store.stats().events, store.stream_info("s").count) == (1, 1)
    until(lambda: any(event.stream == "$refused-reader" for event in db.audit()))


def test_a_tenant_sees_no_data_of_another_tenant(
    server: HttpServer, db: pyesdb.Database, store: pyesdb.Store
) -> None:
    other = db.create_store("rival", durability="os", description="Hidden Ltd")
    other.append("hidden-1", [NewEvent("Hidden") for _ in range(777)])
    token = operations.add_token(db, "tenant", stores=[store.id], may=["manage"])
    with browser(server.port, token) as user:
        start = user.get("/")
        assert [row["id"] for row in start.all("[data-row]")] == [f"store-{store.id}"]
        assert not re.search("rival|777|Hidden", start.text)
        for text, inside in (("riv", ""), ("rival/", ""), ("hidden", "rival"), ("rival/1", "")):
            assert not user.get("/go", q=text, store=inside).one("#places").all("a")
        for path in ("", "/streams", "/stream?name=hidden-1", "/event/data?position=1"):
            pages = [user.get(f"/stores/{name}{path}") for name in ("rival", "never")]
            assert [page.status for page in pages] == [403, 403]
            assert pages[0].errors[0].replace("rival", "never") == pages[1].errors[0]


def test_the_theme_and_the_zone_are_remembered(admin: Browser, store: pyesdb.Store) -> None:
    store.append("s", NewEvent("T", time=datetime(2013, 1, 31, 23, 30, tzinfo=UTC)))
    page = admin.get(f"/stores/{store.id}/stream", name="s")
    assert page.one(".day").text.startswith("Thu 31 Jan 2013")
    page = admin.submit(page.one("#preferences"), theme="dark", zone="Asia/Tokyo")
    assert page.one("html")["data-theme"] == "dark"
    assert (page.one(".day").text[:14], page.one("time").text) == ("Fri 1 Feb 2013", "08:30")
    for zone in ("Mars/Base", "../x", "Asia", "a\0", "a/" * 1000 + "a"):
        assert admin.submit(page.one("#preferences"), zone=zone).status == 400
