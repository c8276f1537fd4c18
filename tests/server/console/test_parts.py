"""The parts of the console that need no server."""

import asyncio
import html
import json
import re
import time
from collections.abc import AsyncIterator
from concurrent.futures import ThreadPoolExecutor
from unittest.mock import Mock

import pytest
from starlette.requests import Request
from starlette.responses import Response

from pyesdb import InvalidSelector, RequestError
from pyesdb.client.address import parse
from pyesdb.model import console_records
from pyesdb.runtime.telemetry import clock
from pyesdb.server.access import login_link
from pyesdb.server.console import charts, filter_line, forms, payloads, rendering, snippets
from pyesdb.server.console.cookies import Cookies, signing_key
from tests.support.own_thread import patch_own_thread

JSON = "application/json"


def cookies(key: bytes, sent: str = "") -> Cookies:
    headers = [(b"host", b"db:2115"), (b"cookie", sent.encode())]
    return Cookies(Request({"type": "http", "scheme": "http", "headers": headers}), key)


def signed(key: bytes, kind: str) -> str:
    jar, response = cookies(key), Response()
    jar.set(kind, ["value"], 60)
    jar.write(response)
    return response.headers["set-cookie"].partition(";")[0]


def test_a_cookie_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(clock, "source", lambda: 0)
    sent = signed(b"key", "session")
    assert cookies(b"key", sent).get("session") == ["value"]
    monkeypatch.setattr(clock, "source", lambda: 61 * 10**9)
    assert cookies(b"key", sent).get("session") == []


def test_a_cookie_is_valid_only_with_its_signing_key_and_its_name() -> None:
    sent = signed(signing_key("secret"), "recent")
    assert cookies(signing_key("secret"), sent).get("recent") == ["value"]
    assert cookies(signing_key("other"), sent).get("recent") == []
    assert cookies(signing_key("secret"), sent.replace("recent", "session")).get("session") == []
    assert signing_key(None) != signing_key(None)


def test_a_login_link_is_renewed_only_after_it_has_become_invalid() -> None:
    lines: list[str] = []
    link = login_link.LoginLink(lines.append)
    code = link.issue("/").partition("=")[2]
    assert (link.renew(), lines, link.redeem(code)) == (True, [], True)
    assert (link.renew(), link.renew(), len(lines)) == (True, True, 1)
    assert link.redeem(lines[0].partition("=")[2])
    assert not login_link.LoginLink().renew()


def test_a_login_link_works_once_and_expires(monkeypatch: pytest.MonkeyPatch) -> None:
    link = login_link.LoginLink()
    assert not link.redeem("")
    code = link.issue("/").partition("=")[2]
    assert [link.redeem(each) for each in ("guess", code, code)] == [False, True, False]
    code, later = link.issue("/").partition("=")[2], time.monotonic() + 301
    patch_own_thread(monkeypatch, time, "monotonic", lambda: later)
    assert not link.redeem(code)


@pytest.mark.parametrize("name", ["a", "a b", "a:b", "*", '"', "\\", 'x\\"y', "é\u00a0", "\u202e"])
@pytest.mark.parametrize("kind", ["type", "stream", "tag"])
def test_a_formatted_filter_term_is_parsed_back_unchanged(kind: str, name: str) -> None:
    assert filter_line.parse(filter_line.format_term(kind, name)) == [filter_line.Term(kind, name)]


@pytest.mark.parametrize(
    "line", ["type:", ":x", "data.:1", 'a"b', 'tag:"a"b', "tag:a*", "x " * 21, "x" * 2001, '""']
)
def test_a_bad_filter_line_is_refused(line: str) -> None:
    with pytest.raises(InvalidSelector):
        filter_line.selector(filter_line.parse(line))


def test_a_preview_never_shows_a_truncated_value() -> None:
    data = '{"a": -812, "b": "é,\\"}", "c": [1, {"d": 2}], "e": 1.10}'.encode()
    whole = [("a", "-812"), ("b", 'é,"}'), ("c", '[1,{"d":2}]'), ("e", "1.10")]
    assert payloads.fields(data, JSON, len(data)) == whole
    for end in range(len(data)):
        found = payloads.fields(data[:end], JSON, len(data))
        assert found == whole[: len(found)]


def test_formatted_json_has_the_same_indentation_as_json_dumps() -> None:
    value = {"a": [], "b": [1, {}, {"c": None}], "<é>": 'x: "y", {z}'}
    found = payloads.format_data(json.dumps(value).encode(), JSON).html
    text = html.unescape(re.sub("</?span[^>]*>", "", str(found)))
    assert text == json.dumps(value, indent=2, ensure_ascii=False)


@pytest.mark.parametrize(
    "data", [b"[" * 99_999, b'"' + b"\\" * 99_999, b"}]:,<b>", b"", b'{"\\ud800']
)
def test_the_formatted_output_of_unusual_data_is_limited_in_size(data: bytes) -> None:
    found = payloads.format_data(data, JSON).html
    assert len(found.encode()) < 40 * payloads.FORMATTED_BYTES_MAX
    assert "<b>" not in found
    assert len(payloads.fields(data[:512], JSON, len(data))) <= 1


def test_a_gap_in_a_curve_is_not_drawn_as_zero() -> None:
    lines = re.findall(r'class="line" points="([^"]+)"', charts.sparkline([0, 2, None, 1, 2]))
    assert lines == ["0.0,29.0 25.0,1.0", "75.0,15.0 100.0,1.0"]


def test_one_outlier_does_not_set_the_scale_of_a_chart() -> None:
    chart = charts.columns([charts.Column(value, "") for value in (9000, 10, 20, 15)], "")
    assert re.findall(r"<text[^>]*>([^<]+)", chart) == ["20", "10", "9,000"]


def test_the_list_of_logouts_is_limited_and_its_entries_expire(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(console_records, "LOGOUTS_MAX", 2)
    logouts = console_records.Logouts()
    logouts.add("ops", "a", until=10, now=0)
    assert (logouts.refuses("ops", "a", 0), logouts.refuses("ops", "c", 0)) == (True, False)
    logouts.add("ops", "b", until=20, now=0)
    assert (logouts.refuses("ops", "c", 0), logouts.refuses("other", "c", 0)) == (True, False)
    assert (logouts.refuses("ops", "b", 15), logouts.refuses("ops", "c", 15)) == (True, False)


CONTENT = b'\r\n\r\n--edg\x00"; filename="\r\n'
UPLOAD = (
    b'--edge\r\nContent-Disposition: form-data; name="id"\r\n\r\nshop\r\n'
    b'--edge\r\nContent-Disposition: form-data; name="file"; filename="a"\r\n'
    b"Content-Type: application/octet-stream\r\n\r\n" + CONTENT + b"\r\n--edge--\r\n"
)


async def upload(body: bytes, step: int) -> tuple[dict[str, str], bytes]:
    async def parts() -> AsyncIterator[bytes]:
        for start in range(0, len(body), step):
            yield body[start : start + step]

    fields, file = await forms.read_upload("multipart/form-data; boundary=edge", parts())
    return fields, b"".join([part async for part in file])


@pytest.mark.parametrize("step", [1, 7, 1000])
def test_an_upload_may_arrive_in_any_parts(step: int) -> None:
    assert asyncio.run(upload(UPLOAD, step)) == ({"id": "shop"}, CONTENT)


@pytest.mark.parametrize("body", [b"", UPLOAD[:70], UPLOAD[:-3], bytes(20_000) + UPLOAD], ids=len)
def test_a_broken_upload_is_refused(body: bytes) -> None:
    with pytest.raises(RequestError, match="incomplete"):
        asyncio.run(upload(body, 1000))


@pytest.mark.parametrize("scheme", ["http", "https"])
@pytest.mark.parametrize(
    "host", ["localhost.example.com", "127.0.0.10:80", "LOCALHOST:2115", "[::1]", "127.0.0.1", "db"]
)
def test_a_snippet_uses_tls_if_the_browser_does(scheme: str, host: str) -> None:
    request = Request({"type": "http", "scheme": scheme, "headers": [(b"host", host.encode())]})
    address, _ = snippets._build_urls(Mock(request=request, root=""))
    assert parse(address).tls == (scheme == "https")


def test_threads_that_render_their_first_pages_compile_a_template_once() -> None:
    environment = rendering.environment.__wrapped__()
    with ThreadPoolExecutor(4) as pool:
        assert len(set(pool.map(environment.get_template, ["parts.html"] * 4))) == 1


def test_names_in_advice_are_isolated_and_stay_text() -> None:
    template = rendering.environment().get_template("backup-parts.html")
    macros = template.make_module({"with_local_times": str})
    shown = macros.with_code("Store <i>\u05d0 has a copy. Run `pyesdb \u202e<b>`.")
    assert shown == (
        "<bdi>Store &lt;i&gt;\u05d0 has a copy. Run </bdi>"
        "<code><bdi>pyesdb \\u202e&lt;b&gt;</bdi></code><bdi>.</bdi>"
    )
