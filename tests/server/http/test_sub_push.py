"""`pyesdb sub push`, against a receiver of the test's own on loopback."""

import hmac
import json
import os
import signal
import socket
import ssl
import subprocess
import sys
import threading
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, contextmanager, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.api.handler_outage import is_outage
from pyesdb.operations.webhook_consumer import Pusher
from pyesdb.operations.webhooks import Endpoint, EndpointBusy, EndpointDown, EventRefused
from tests.support.cli.fixtures import Shell
from tests.support.server.serve_command import make_certificate
from tests.support.waiting import reaches, until

pytestmark = pytest.mark.slow

KEYS = b"a" * 32, b"b" * 24
SECRETS = " ".join(f"whsec_{b64encode(key).decode()}" for key in KEYS)


class Request(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    server: Any

    def do_POST(self) -> None:
        self.body = self.rfile.read(int(self.headers["content-length"]))
        self.server.received.append((self.path, self.headers, self.body, self.client_address))
        with suppress(OSError):  # the sender has given up
            self.server.answer(self)

    def reply(self, status: int, body: bytes = b"", headers: str = "") -> None:
        head = f"HTTP/1.1 {status} X\r\n{headers}content-length: {len(body)}\r\n\r\n"
        self.wfile.write(head.encode() + body)


class Receiver(ThreadingHTTPServer):
    def __init__(self) -> None:
        super().__init__(("127.0.0.1", 0), Request)
        self.received: list[Any] = []
        self.answer: Callable[[Request], None] = lambda request: request.reply(204)
        self.url = f"http://127.0.0.1:{self.server_port}/hook?key=PRIVATE"

    def handle_error(self, request: Any, client_address: Any) -> None:
        """The sender closes connections whose answers it does not read."""


@contextmanager
def running(receiver: Receiver) -> Iterator[Receiver]:
    thread = threading.Thread(target=receiver.serve_forever, args=(0.01,))
    thread.start()
    try:
        yield receiver
    finally:
        receiver.shutdown()
        thread.join()
        receiver.server_close()


@pytest.fixture
def receiver() -> Iterator[Receiver]:
    with running(Receiver()) as found:
        yield found


@pytest.fixture(scope="module")
def event() -> pyesdb.RecordedEvent:
    with pyesdb.open(":memory:") as db:
        db.store().append("s", NewEvent("E", {"n": 1}))
        return db.store().read("s").to_list()[0]


@pytest.fixture
def endpoint(receiver: Receiver) -> Iterator[Endpoint]:
    with closing(Endpoint(receiver.url, KEYS, 60)) as found:
        yield found


def test_the_command_posts_signed_events_and_parks_a_refused_one(
    receiver: Receiver, tmp_path: Path
) -> None:
    exact = b'{"price":1.10,"big":12345678901234567890123}'
    receiver.answer = lambda r: r.reply(*((422, b"no\x1b[2J") if b"Bad" in r.body else (200, b"")))
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        store = db.store()
        store.append("a", [NewEvent("Paid", exact, content_type="application/json")])
        store.append("a", NewEvent("Scanned", b"\xff"))
        store.append("b", NewEvent("Bad"))
        store.save_subscription("hook", pyesdb.select.everything, max_retries=1)
        words = "sub", "push", "hook", receiver.url, "--data", tmp_path / "data", "--json"
        with subprocess.Popen(
            [sys.executable, "-W", "error", "-m", "pyesdb.cli", *words, "--workers", "2"],
            env={**os.environ, "PYESDB_WEBHOOK_SECRET": SECRETS},
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
            text=True,
        ) as process:
            try:
                until(lambda: process.poll() is not None or store.subscription_info("hook").parked)
                until(lambda: process.poll() is not None or reaches(len(receiver.received), 4))
            finally:
                process.send_signal(signal.SIGTERM)
            out, err = process.communicate()
        assert process.returncode == 0, err
        info, (parked,) = store.subscription_info("hook"), store.parked("hook")
    assert (info.lag, info.in_flight, parked.event.type) == (0, 0, "Bad")
    assert "answered 422: no" in parked.reason
    assert json.loads(out)["subscription"] == "hook"
    assert ["answered 422" in json.loads(line)["message"] for line in err.splitlines()] == [
        True
    ] * 2
    assert "PRIVATE" not in out + err + parked.reason
    ids: dict[str, set[str]] = {}
    for path, headers, body, _ in receiver.received:
        content = f"{headers['webhook-id']}.{headers['webhook-timestamp']}.".encode() + body
        wanted = [f"v1,{b64encode(hmac.digest(key, content, 'sha256')).decode()}" for key in KEYS]
        assert headers["webhook-signature"].split() == wanted
        assert abs(int(headers["webhook-timestamp"]) - time.time()) < 300
        assert (path, headers["content-type"]) == (
            "/hook?key=PRIVATE",
            "application/cloudevents+json",
        )
        ids.setdefault(json.loads(body)["type"], set()).add(headers["webhook-id"])
    assert len({id_ for same in ids.values() for id_ in same}) == len(ids) == 3
    paid, scanned = (body for _, _, body, _ in receiver.received if b"Bad" not in body)
    assert exact in paid
    assert json.loads(scanned)["data_base64"] == "/w=="


@pytest.mark.parametrize(
    ("status", "down"), [(307, False), (400, False), (500, False), (429, True), (503, True)]
)
def test_an_http_status_counts_as_either_a_refused_event_or_an_outage(
    receiver: Receiver, endpoint: Endpoint, event: Any, status: int, down: bool
) -> None:
    receiver.answer = lambda request: request.reply(status, headers="location: /other\r\n")
    with pytest.raises((EndpointDown, EventRefused), match=f"answered {status}") as raised:
        endpoint.post(event, "id")
    assert (is_outage(raised.value), len(receiver.received)) == (down, 1)


@pytest.mark.parametrize("retries", [0, 3, 10])
def test_an_endpoint_that_is_down_parks_nothing(
    monkeypatch: pytest.MonkeyPatch, retries: int
) -> None:
    attempts: list[int] = []
    monkeypatch.setattr(
        "pyesdb.api.sync.consumer.compute_retry_delay_s",
        lambda attempt: attempts.append(attempt) or 0.001,
    )
    with socket.socket() as deaf, pyesdb.open(":memory:") as db:
        deaf.bind(("127.0.0.1", 0))
        endpoint = Endpoint(f"http://127.0.0.1:{deaf.getsockname()[1]}", KEYS, 60)
        store = db.store()
        store.append("s", NewEvent("E"))
        store.save_subscription("hook", pyesdb.select.everything, max_retries=retries)
        with closing(endpoint), store.consume("hook") as consumer:
            for _ in range(15):
                assert store.subscription_info("hook").parked == 0
                with consumer.handling(next(consumer)) as delivered:
                    endpoint.post(delivered, "id")
                consumer.flush()
    assert "did not answer (ConnectionRefusedError" in delivered.last_reason
    assert attempts == [*range(1, 16)], "the pause grows, although the attempts do not count"


def test_an_event_is_parked_if_the_endpoint_is_unavailable_only_for_that_event(
    receiver: Receiver, endpoint: Endpoint, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("pyesdb.api.sync.consumer.compute_retry_delay_s", lambda _: 0.0)
    monkeypatch.setattr("pyesdb.api.sync.consumer._NO_SUCCESS_S", 3600)
    receiver.answer = lambda request: request.reply(502 if b"Bad" in request.body else 200)
    with pyesdb.open(":memory:") as db:
        store = db.store()
        store.append("a", NewEvent("Good"))
        store.append("b", NewEvent("Bad"))
        store.save_subscription("hook", pyesdb.select.everything, max_retries=0)
        with store.consume("hook") as consumer:
            for _ in range(11):
                assert store.subscription_info("hook").parked == 0
                with consumer.handling(next(consumer)) as delivered:
                    endpoint.post(delivered, delivered.type)
                consumer.flush()
        assert [each.event.type for each in store.parked("hook")] == ["Bad"]


def test_an_answer_that_trickles_ends_at_the_timeout(receiver: Receiver, event: Any) -> None:
    def trickle(request: Request) -> None:
        for _ in range(1000):
            request.wfile.write(b"HTTP/1.1 100 Continue\r\n\r\n")
            time.sleep(0.01)
        request.reply(200)

    receiver.answer = trickle
    with (
        closing(Endpoint(receiver.url, KEYS, 0.2)) as endpoint,
        pytest.raises(EndpointDown, match=r"did not answer within 0\.2 s"),
    ):
        endpoint.post(event, "id")


def test_a_body_that_never_ends_does_not_hide_the_status(receiver: Receiver, event: Any) -> None:
    def trickle(request: Request) -> None:
        request.wfile.write(b"HTTP/1.1 500 X\r\n\r\n")
        while True:  # until the sender closes the connection
            request.wfile.write(b".")
            time.sleep(0.01)

    receiver.answer = trickle
    with (
        closing(Endpoint(receiver.url, KEYS, 2)) as endpoint,
        pytest.raises(EventRefused, match="answered 500"),
    ):
        endpoint.post(event, "id")


def test_a_long_answer_is_not_read(receiver: Receiver, endpoint: Endpoint, event: Any) -> None:
    ended: list[str] = []

    def flood(request: Request) -> None:
        try:
            request.reply(200, bytes(64 << 20))
            ended.append("sent")
        except OSError:
            ended.append("cut")

    receiver.answer = flood
    endpoint.post(event, "id")
    until(lambda: ended)
    assert ended == ["cut"]


def test_a_connection_is_reused_until_the_endpoint_closes_it(
    receiver: Receiver, endpoint: Endpoint, event: Any
) -> None:
    def answer(request: Request) -> None:
        request.reply(200, b"ok")
        request.close_connection = len(receiver.received) == 2

    receiver.answer = answer
    for _ in range(3):
        endpoint.post(event, "id")
    first, second, third = (address for *_, address in receiver.received)
    assert first == second != third


def test_a_request_is_repeated_if_the_endpoint_closes_a_reused_connection_instead_of_answering(
    receiver: Receiver, endpoint: Endpoint, event: Any
) -> None:
    def answer(request: Request) -> None:
        if len(receiver.received) == 2:
            request.close_connection = True
        else:
            request.reply(200)

    receiver.answer = answer
    for _ in range(2):
        endpoint.post(event, "id")
    assert len(receiver.received) == 3


def test_a_second_response_does_not_acknowledge_the_next_event(
    receiver: Receiver, endpoint: Endpoint, event: Any
) -> None:
    receiver.answer = lambda request: request.wfile.write(b"HTTP/1.1 204 No Content\r\n\r\n" * 2)
    endpoint.post(event, "first")
    receiver.answer = lambda request: request.reply(500)
    with pytest.raises(EventRefused, match="answered 500"):
        endpoint.post(event, "second")


def test_https_needs_a_trusted_certificate(
    event: Any, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    certificate, key = make_certificate(tmp_path, "receiver")
    context, receiver = ssl.SSLContext(ssl.PROTOCOL_TLS_SERVER), Receiver()
    context.load_cert_chain(certificate, key)
    receiver.socket = context.wrap_socket(receiver.socket, server_side=True)
    url = f"https://127.0.0.1:{receiver.server_port}"
    with running(receiver):
        with (
            closing(Endpoint(url, KEYS, 60)) as endpoint,
            pytest.raises(EndpointDown, match="CERTIFICATE_VERIFY_FAILED"),
        ):
            endpoint.post(event, "id")
        monkeypatch.setenv("SSL_CERT_FILE", str(certificate))
        with closing(Endpoint(url, KEYS, 60)) as endpoint:
            endpoint.post(event, "id")
    assert len(receiver.received) == 1


@pytest.mark.parametrize(
    ("url", "secret", "said"),
    [
        ("http://127.0.0.1", None, "Set PYESDB_WEBHOOK_SECRET"),
        ("http://127.0.0.1", "", "must be whsec_"),
        ("http://127.0.0.1", "whsec_PRIVATE=", "must be whsec_"),
        ("http://127.0.0.1", "PRIVATE!é" * 9, "must be whsec_"),
        ("http://me:PRIVATE@127.0.0.1", SECRETS, "contains credentials"),
        ("127.0.0.1/PRIVATE", SECRETS, "must look like"),
        ("ftp://127.0.0.1", SECRETS, "must look like"),
        ("http://127.0.0.1:99999", SECRETS, "must look like"),
        ("http://127.0.0.1/a\r\nb: c", SECRETS, "must look like"),
        ("http://[", SECRETS, "must look like"),
    ],
)
def test_bad_input_is_refused_before_the_database_is_opened(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, url: str, secret: str | None, said: str
) -> None:
    monkeypatch.delenv("PYESDB_WEBHOOK_SECRET", raising=False)
    file = () if secret is None else ("--secret-file", "-")
    answer = Shell(tmp_path / "none")("sub", "push", "a", url, *file, stdin=secret or "", code=2)
    assert said in answer.err
    assert "PRIVATE" not in answer.err


DATE = "\r\ndate: Sun, 06 Nov 1994 08:49:00 GMT"


@pytest.mark.parametrize(
    ("status", "value", "pauses"),
    [
        (429, "20", [20, 20]),
        (403, "1.5", [1.5]),
        (503, f"Sun, 06 Nov 1994 08:49:37 GMT{DATE}", [37]),
        (503, f"Sunday, 06-Nov-94 08:49:37 GMT{DATE}", [37]),
        (500, f"Sun Nov  6 08:49:37 1994{DATE}", [37]),
        (503, "Sun, 06 Nov 1994 08:49:37 GMT", [1, 2]),
        (429, "9" * 30, [86_400]),
        (429, "0", [1, 2]),
        (429, "soon", [1, 2, 4, 8, 16, 30, 30]),
    ],
)
def test_the_retry_after_header_sets_the_pause(
    receiver: Receiver, endpoint: Endpoint, event: Any, status: int, value: str, pauses: list[float]
) -> None:
    receiver.answer = lambda request: request.reply(status, headers=f"Retry-After: {value}\r\n")
    for pause_s in pauses:
        with pytest.raises(EndpointBusy) as raised:
            endpoint.post(event, "id")
        assert raised.value.pause_s == pause_s


def test_simultaneous_refusals_double_the_pause_once(
    receiver: Receiver, endpoint: Endpoint, event: Any
) -> None:
    arrived = threading.Barrier(3)
    receiver.answer = lambda request: (arrived.wait(60), request.reply(429))
    with ThreadPoolExecutor(3) as pool:
        for pause_s in 1, 2:
            posts: list[Any] = [pool.submit(endpoint.post, event, id_) for id_ in "abc"]
            assert [post.exception().pause_s for post in posts] == [pause_s] * 3


@pytest.fixture
def store(tmp_path: Path) -> Iterator[pyesdb.Store]:
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        for stream in "aabc":
            db.store().append(stream, NewEvent(stream))
        db.store().save_subscription("hook", pyesdb.select.everything, max_retries=0)
        yield db.store()


@contextmanager
def pushing(store: pyesdb.Store, endpoint: Endpoint, workers: int = 1) -> Iterator[None]:
    pusher = Pusher(store, "hook", endpoint)
    thread = threading.Thread(target=pusher.run, args=(workers,))
    thread.start()
    try:
        yield
    finally:
        pusher.stop()
        thread.join()


@pytest.mark.parametrize("workers", [1, 3])
def test_a_pause_delays_all_events_and_counts_no_attempt(
    receiver: Receiver, endpoint: Endpoint, store: pyesdb.Store, workers: int
) -> None:
    times: list[float] = []

    def answer(request: Request) -> None:
        times.append(time.monotonic())
        request.reply(429, headers=f"retry-after: {0.05 if len(times) < 8 else 3600}\r\n")

    store.update_subscription("hook", max_retries=20)
    receiver.answer = answer
    with pushing(store, endpoint, workers):
        until(lambda: len(times) >= 8 and not store.subscription_info("hook").in_flight)
    assert all(times[n + workers] - times[n] >= 0.05 for n in range(len(times) - workers))
    with store.consume("hook") as consumer:
        for _ in range(4):
            consumer.ack(delivered := next(consumer))
            assert delivered.attempt == 1


def test_delivery_resumes_after_a_pause_during_which_the_server_was_down(
    receiver: Receiver, endpoint: Endpoint, store: pyesdb.Store, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail_once(*_: Any, **__: Any) -> None:
        monkeypatch.setattr(pyesdb.Store, "consume", consume)
        raise pyesdb.Unavailable("The server is down.")

    def answer(request: Request) -> None:
        monkeypatch.setattr(pyesdb.Store, "consume", fail_once)
        receiver.answer = lambda request: request.reply(204)
        request.reply(429, headers="retry-after: 0.01\r\n")

    monkeypatch.setattr("pyesdb.operations.webhook_consumer._RECONNECT_S", 0)
    consume, receiver.answer = pyesdb.Store.consume, answer
    with pushing(store, endpoint):
        until(lambda: reaches(len(receiver.received), 5))
    info = store.subscription_info("hook")
    assert (info.lag, info.parked) == (0, 0)


def test_options_skip_hidden_events_and_stop_at_410(
    receiver: Receiver, endpoint: Endpoint, store: pyesdb.Store, tmp_path: Path
) -> None:
    store.tombstone_stream("a")
    receiver.answer = lambda request: request.reply(410)
    words = "sub", "push", "hook", receiver.url, "--secret-file", "-"
    answer = Shell(tmp_path / "data")(
        *words, "--no-hidden", "--stop-on-gone", stdin=SECRETS.encode("utf-16"), code=2
    )
    assert "answered 410" in answer.err
    assert [json.loads(body)["type"] for _, _, body, _ in receiver.received] == ["b"]
    with store.consume("hook", hidden=False) as consumer:
        delivered = next(consumer)
        assert (delivered.type, delivered.attempt) == ("b", 1)
    with pushing(store, endpoint):
        until(lambda: reaches(store.subscription_info("hook").parked, 2))


@pytest.mark.parametrize(("options", "first"), [([], "b"), (["--hidden"], "a")])
def test_a_new_webhook_gets_a_deleted_stream_only_on_request(
    receiver: Receiver, store: pyesdb.Store, tmp_path: Path, options: list[str], first: str
) -> None:
    store.delete_stream("a")
    shell = Shell(tmp_path / "data")
    shell("sub", "create", "partner")
    receiver.answer = lambda request: request.reply(410)
    words = "sub", "push", "partner", receiver.url, "--secret-file", "-", "--stop-on-gone"
    shell(*words, *options, stdin=SECRETS.encode(), code=2)
    assert [json.loads(body)["subject"] for _, _, body, _ in receiver.received] == [first]


@pytest.mark.parametrize("interim", [[103], [102, 102], [100, 103, 199]], ids=str)
def test_interim_responses_are_skipped(
    receiver: Receiver, endpoint: Endpoint, event: Any, interim: list[int]
) -> None:
    def answer(request: Request) -> None:
        for status in interim:
            request.wfile.write(b"HTTP/1.1 %d X\r\nlink: </a>\r\n\r\n" % status)
        request.reply(200 if len(receiver.received) == 1 else 422)

    receiver.answer = answer
    endpoint.post(event, "id")
    with pytest.raises(EventRefused, match="answered 422"):
        endpoint.post(event, "id")
    assert len({address for *_, address in receiver.received}) == 1


@pytest.mark.parametrize(
    "response",
    [
        b"HTTP/1.0 200 OK\r\n\r\nok",
        b"HTTP/1.1 204\n\n",
        b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n9\r\ncut",
        b"HTTP/1.1 204 X\r\ncontent-length: 2\r\n\r\nok",
    ],
)
def test_an_unusual_but_successful_response_counts_as_an_ack(
    receiver: Receiver, endpoint: Endpoint, event: Any, response: bytes
) -> None:
    def answer(request: Request) -> None:
        request.wfile.write(response)
        request.close_connection = True

    receiver.answer = answer
    for _ in range(2):
        endpoint.post(event, "id")
    assert len(receiver.received) == 2
