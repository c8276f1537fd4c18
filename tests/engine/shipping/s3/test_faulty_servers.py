"""Servers that lack a feature, refuse a request or are slow, and programs that fork or stop."""

import os
import re
import signal
import socket
import subprocess
import sys
import tempfile
import threading
import time
from base64 import b64encode
from collections.abc import Callable, Iterator
from contextlib import closing
from hashlib import sha256
from io import BytesIO
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.keyring import Keyring
from pyesdb.engine.shipping import bucket as bucket_module
from pyesdb.engine.shipping import bucket as buckets
from pyesdb.engine.shipping import cloud_errors, folding, probe, replay
from pyesdb.engine.shipping.bucket import open_bucket
from pyesdb.engine.shipping.parallel import call_interruptibly
from pyesdb.engine.shipping.shipper import Shipper
from pyesdb.model.continuous_backup import parse_bucket_url
from tests.support.cli.fixtures import run_here
from tests.support.clock import Clock
from tests.support.fake_s3 import Answer, FakeS3, Request, refusal
from tests.support.purging import begin_purge
from tests.support.shipping import texts_in
from tests.support.waiting import until

Fault = Callable[[FakeS3, Request], Answer | None]


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[pyesdb.Database]:
    with pyesdb.open(tmp_path / "shop", durability="os") as db:
        write(db, "acme", "a")
        yield db


def write(db: pyesdb.Database, store_id: str, text: str) -> None:
    db.create_store(store_id, exist_ok=True).append("s", NewEvent("E", text.encode()))


def restored(s3: FakeS3, store_id: str) -> list[str]:
    with pyesdb.open(":memory:") as target:
        operations.restore_store(target, store_id, url=s3.url)
        return texts_in(target.store(store_id))


def count(s3: FakeS3, kind: str, part_of_name: str = "") -> int:
    return sum(request.kind == kind and part_of_name in request.name for request in s3.requests)


# -- the wrong server


@pytest.mark.slow
@pytest.mark.parametrize("variable", ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"])
def test_the_url_wins_over_variables(
    fake_s3: FakeS3, monkeypatch: pytest.MonkeyPatch, variable: str
) -> None:
    with closing(FakeS3()) as other:
        monkeypatch.setenv(variable, other.endpoint)
        for name in "AWS_BUCKET", "AWS_BUCKET_NAME", "AWS_REGION", "AWS_DEFAULT_REGION":
            monkeypatch.setenv(name, "other")
        monkeypatch.setenv("AWS_CONDITIONAL_PUT", "disabled")
        assert open_bucket(fake_s3.url).create("object", b"content")
        assert (fake_s3.objects, other.requests) == ({"shop/object": b"content"}, [])
    assert "/us-east-1/" in fake_s3.requests[0].headers["authorization"]


def test_the_url_wins_over_the_emulator_of_azure(
    fake_s3: FakeS3, monkeypatch: pytest.MonkeyPatch
) -> None:
    with closing(FakeS3()) as other:
        monkeypatch.setenv("AZURE_STORAGE_ACCOUNT_KEY", "ZHVtbXk=")
        monkeypatch.setenv("AZURE_STORAGE_USE_EMULATOR", "true")
        monkeypatch.setenv("AZURITE_BLOB_STORAGE_URL", other.endpoint)
        open_bucket(f"az://bucket?endpoint={fake_s3.endpoint}&account_name=a").create("object", b"")
        assert (list(fake_s3.objects), other.requests) == (["object"], [])


# -- the probe


def ignore_conditions(_: FakeS3, request: Request) -> None:
    del request.headers["if-none-match"]


def refuse(kind: str, status: int, code: str) -> Fault:
    return lambda _, request: refusal(status, code) if request.kind == kind else None


LACKS: dict[str, tuple[Fault, str]] = {
    "ignored condition": (ignore_conditions, "ignores conditional writes"),
    "refused condition": (
        lambda _, request: refusal(501, "Unknown") if request.headers["if-none-match"] else None,
        "cannot write objects conditionally",
    ),
    "no right to write": (refuse("PUT", 403, "AccessDenied"), "right to write"),
    "no right to read": (refuse("GET", 403, "AccessDenied"), "right to read"),
    "no right to list": (refuse("LIST", 403, "AccessDenied"), "right to list"),
    "lost object": (refuse("GET", 404, "NoSuchKey"), "does not return"),
    "changed object": (
        lambda _, request: Answer(200, b"other") if request.kind == "GET" else None,
        "does not return",
    ),
    "stale list": (
        lambda _, request: Answer(200, b"<Result></Result>") if request.kind == "LIST" else None,
        "does not list",
    ),
}


@pytest.mark.parametrize("lack", LACKS)
def test_a_server_that_lacks_a_needed_feature_gets_no_backup(
    fake_s3: FakeS3, shop: pyesdb.Database, lack: str
) -> None:
    fault, reason = LACKS[lack]
    fake_s3.intercept = lambda request: fault(fake_s3, request)
    with pytest.raises(pyesdb.PyesdbError, match=reason):
        operations.ship(shop, fake_s3.url)
    assert reason in operations.backup_status(shop).error
    assert all("/probe." in name for name in fake_s3.objects)


def test_the_probe_of_a_compatible_server_leaves_no_objects(fake_s3: FakeS3) -> None:
    assert probe.probe(open_bucket(fake_s3.url), "single").warnings == ()
    kinds = [request.kind for request in fake_s3.requests]
    assert (kinds, fake_s3.objects) == (["PUT", "PUT", "GET", "LIST", "DELETE"], {})


def test_a_server_that_allows_one_change_of_a_name_a_second_works(
    fake_s3: FakeS3, shop: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    def limit(request: Request) -> Answer | None:
        names = {request.name} if request.kind == "PUT" else set[str]()
        if request.kind == "DELETE":
            names = set(re.findall("<Key>(.*?)</Key>", request.body.decode()))
        if not changed.isdisjoint(names):
            return refusal(429, "SlowDown")
        changed.update(names)
        return None

    changed, fake_s3.intercept = set[str](), limit
    monkeypatch.setattr(buckets, "sleep", lambda seconds: seconds > 1 and changed.clear())
    operations.ship(shop, fake_s3.url)
    assert not operations.backup_status(shop).notices
    begin_purge(shop, "acme")
    assert operations.finish_backup_erasure(shop, "acme")


def test_a_brief_outage_is_not_called_a_missing_right(
    fake_s3: FakeS3, shop: pyesdb.Database
) -> None:
    outage = refusal(500, "InternalError")
    fake_s3.intercept = lambda request: outage if request.kind == "DELETE" else None
    with closing(Shipper(node_of(shop), fake_s3.url)) as shipper:
        shipper.ship()
        (notice,) = operations.backup_status(shop).notices
        assert "overloaded or failing" in notice
        fake_s3.intercept = lambda _: None
        shipper.ship()
        assert not operations.backup_status(shop).notices


def test_the_probe_of_another_shipper_is_not_mistaken_for_a_missing_feature(
    fake_s3: FakeS3,
) -> None:
    fake_s3.intercept = lambda _: fake_s3.objects.clear() if len(fake_s3.requests) == 2 else None
    assert probe.probe(open_bucket(fake_s3.url), "single").warnings == ()


@pytest.mark.parametrize(("status", "is_kept"), [(200, True), (403, True), (501, False)])
def test_the_probe_detects_versioning(fake_s3: FakeS3, status: int, is_kept: bool) -> None:
    """With 501, the server numbers its objects, but has no way to read an earlier version."""
    fake_s3.versioned = True
    if status != 200:
        answer = refusal(status, "Refused")
        fake_s3.intercept = lambda request: answer if "versionId" in request.query else None
    findings = probe.probe(open_bucket(fake_s3.url), "single")
    assert findings == probe.Findings(can_delete=True, keeps_deleted=is_kept)


def test_every_upload_has_a_checksum(fake_s3: FakeS3, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(buckets, "_PART_BYTES", 4)
    bucket = open_bucket(fake_s3.url)
    bucket.create("created", b"a")
    for content in b"b", b"in parts":
        bucket.upload("uploaded", BytesIO(content))
    uploads = [request for request in fake_s3.requests if request.kind == "PUT"]
    assert len(uploads) == 4
    for request in uploads:
        digest = b64encode(sha256(request.body).digest()).decode()
        assert request.headers["x-amz-checksum-sha256"] == digest


def test_a_server_without_checksums_works(fake_s3: FakeS3, shop: pyesdb.Database) -> None:
    def intercept(request: Request) -> Answer | None:
        has_checksum = request.kind == "PUT" and request.headers["x-amz-checksum-sha256"]
        return refusal(501, "Unknown") if has_checksum else None

    fake_s3.intercept = intercept
    operations.ship(shop, fake_s3.url)
    assert restored(fake_s3, "acme") == ["a"]


RANGES: dict[str, Fault] = {
    "served": lambda *_: None,
    "served with 200": lambda s3, request: s3.answer(request)._replace(status=200),
    "ignored": lambda s3, request: Answer(200, s3.objects[request.name]),
    "refused": lambda *_: refusal(501, "Unknown"),
}


@pytest.mark.parametrize("ranges", RANGES)
def test_a_broken_download_continues_while_it_makes_progress(
    fake_s3: FakeS3, monkeypatch: pytest.MonkeyPatch, ranges: str
) -> None:
    """Each response breaks 20 kB after the previous one, more often than the library retries."""

    def intercept(request: Request) -> Answer:
        fault = RANGES[ranges] if request.headers["range"] else RANGES["served"]
        answer = fault(fake_s3, request) or fake_s3.answer(request)
        sent = 20_000 * (1 if answer.status == 206 else len(fake_s3.requests))
        return answer._replace(sent=sent if sent < len(answer.body) else None)

    monkeypatch.setattr(buckets, "CHUNK_BYTES", 1000)
    fake_s3.objects["shop/object"] = content = os.urandom(130_000)
    fake_s3.intercept, bucket = intercept, open_bucket(fake_s3.url)
    assert b"".join(bucket.read("object")) == content
    assert b"".join(bucket.read("object", 1500)) == content[:1500]


# -- refusals


@pytest.mark.parametrize(
    ("status", "code", "error", "remedy"),
    [
        (301, "PermanentRedirect", pyesdb.Unavailable, "region="),
        (400, "AuthorizationHeaderMalformed", pyesdb.Unavailable, "region="),
        (400, "ExpiredToken", pyesdb.Unavailable, "session token"),
        (400, "Unheard", pyesdb.Unavailable, r"read objects \(400 Unheard\)"),
        (403, "RequestTimeTooSkewed", pyesdb.AccessDenied, "clock"),
        (403, "InvalidObjectState", pyesdb.AccessDenied, "archive"),
        (403, "QuotaExceeded", pyesdb.AccessDenied, "quota"),
        (503, "SlowDown", pyesdb.Unavailable, "overloaded"),
    ],
)
def test_the_error_for_a_refused_request_names_its_cause_and_remedy(
    fake_s3: FakeS3, status: int, code: str, error: type[Exception], remedy: str
) -> None:
    fake_s3.intercept = lambda _: refusal(status, code)
    with pytest.raises(error, match=remedy) as raised:
        list(open_bucket(fake_s3.url).read("object"))
    assert "dummy" not in str(raised.value)


@pytest.mark.parametrize(
    "url",
    [
        "s3://b/x?region=r?endpoint=http://127.0.0.1:1",
        "s3://b/x?region=r;endpoint=http://127.0.0.1:1",
        "s3://b/x?endpoint=http://127.0.0.1:1,region=r",
        "az://b/x?account_name=a?endpoint=http://127.0.0.1:1",
    ],
)
def test_options_with_a_wrong_separator_are_refused(url: str) -> None:
    with pytest.raises(pyesdb.InvalidConfig, match="Separate the options with &"):
        parse_bucket_url(url)


@pytest.mark.parametrize("name", ["AZURE_STORAGE_ACCOUNT_KEY", "AZURE_STORAGE_SAS_KEY"])
def test_a_malformed_azure_key_is_named(
    fake_s3: FakeS3, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    monkeypatch.setenv(name, "not a key!")
    with pytest.raises(pyesdb.InvalidConfig, match="malformed account key"):
        open_bucket(f"az://b/x?account_name=a&endpoint={fake_s3.endpoint}")


def test_the_error_for_a_failed_connection_names_its_cause(fake_s3: FakeS3) -> None:
    with pytest.raises(pyesdb.Unavailable, match="TLS handshake"):
        open_bucket(fake_s3.url.replace("http:", "https:")).folders()
    with socket.socket() as closed:
        closed.bind(("127.0.0.1", 0))
        url = fake_s3.url.replace(str(fake_s3.server_port), str(closed.getsockname()[1]))
        with pytest.raises(pyesdb.Unavailable, match="refuses the connection"):
            open_bucket(url).folders()


@pytest.mark.parametrize(
    ("text", "remedy"),
    [
        ("error: InvalidCertificate(\n UnknownIssuer,", "SSL_CERT_FILE"),
        ("error: InvalidCertificate(\n NotValidForNameContext {", "another name"),
        ("Error performing PUT http://host/latest/api/token in 5s, kind: Timeout", "credentials"),
    ],
)
def test_errors_of_the_storage_library_get_a_remedy(text: str, remedy: str) -> None:
    assert remedy in str(cloud_errors.explain(OSError(text), "The bucket", "list objects"))


@pytest.mark.slow
def test_denied_deletions_stop_folding_but_not_the_backup(
    fake_s3: FakeS3, shop: pyesdb.Database, tmp_path: Path
) -> None:
    fake_s3.denies_deletes = True
    bucket, sizes = open_bucket(fake_s3.url, node_of(shop).database), list[int]()
    for text in "bcd":
        write(shop, "acme", text)
        operations.ship(shop, fake_s3.url)
        with pytest.raises(pyesdb.AccessDenied, match="right to delete"):
            folding.fold(bucket, tmp_path, 10**12, lambda: None)
        sizes.append(sum("/pack." not in name for name in fake_s3.objects))
    assert len(set(sizes)) == 1
    assert restored(fake_s3, "acme") == list("abcd")
    fake_s3.denies_deletes = False
    folding.fold(bucket, tmp_path, 10**12, lambda: None)
    assert not any("/pack." in name for name in fake_s3.objects)
    assert restored(fake_s3, "acme") == list("abcd")


@pytest.mark.slow
@pytest.mark.parametrize("denies_replacing", [False, True])
def test_denied_deletions_only_warn_until_an_erasure_needs_them(
    fake_s3: FakeS3, shop: pyesdb.Database, clock: Clock, denies_replacing: bool
) -> None:
    def intercept(request: Request) -> Answer | None:
        is_replacing = request.kind == "PUT" and request.name in fake_s3.objects
        return refusal(403, "AccessDenied") if is_replacing and denies_replacing else None

    fake_s3.intercept, fake_s3.denies_deletes = intercept, True
    for text in "bcd":
        clock.move(hours=2)
        write(shop, "acme", text)
        operations.ship(shop, fake_s3.url)
    status = operations.backup_status(shop)
    assert (status.error, status.notices) == ("", (probe.CANNOT_DELETE,))
    assert restored(fake_s3, "acme") == list("abcd")
    begin_purge(shop, "acme")
    with pytest.raises(pyesdb.AccessDenied, match="right to delete"):
        operations.ship(shop, fake_s3.url)
    assert not operations.finish_backup_erasure(shop, "acme")
    fake_s3.denies_deletes = denies_replacing = False
    operations.ship(shop, fake_s3.url)
    assert operations.finish_backup_erasure(shop, "acme")


def test_a_refused_fold_is_repeated_after_growing_pauses(
    fake_s3: FakeS3, shop: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    def intercept(request: Request) -> None:
        if request.kind == "DELETE" and b"/probe." not in request.body:
            times.append(time.monotonic())

    operations.ship(shop, fake_s3.url)
    begin_purge(shop, "acme")
    monkeypatch.setattr(Shipper, "_back_off_s", lambda *_: 0.05)
    fake_s3.intercept, fake_s3.denies_deletes, times = intercept, True, list[float]()
    with operations.shipping(shop, fake_s3.url, every=0.01):
        until(lambda: len(times) >= 6)
    assert times[5] - times[4] >= 16 * 0.05
    assert count(fake_s3, "PUT", "/index.") == 2  # one index, and its copy


# -- slow links and many objects


def test_only_the_failed_part_is_sent_again(
    fake_s3: FakeS3, monkeypatch: pytest.MonkeyPatch
) -> None:
    def numbers() -> list[str]:
        return [r.query["partNumber"] for r in fake_s3.requests if "partNumber" in r.query]

    def intercept(request: Request) -> Answer | None:
        is_first_attempt = request.query.get("partNumber") == "2" and numbers().count("2") == 1
        return refusal(500, "InternalError") if is_first_attempt else None

    monkeypatch.setattr(buckets, "_PART_BYTES", 3)
    fake_s3.intercept = intercept
    open_bucket(fake_s3.url).upload("object", BytesIO(b"abcdefghi"))
    assert (fake_s3.objects["shop/object"], sorted(numbers())) == (b"abcdefghi", list("1223"))


def test_the_timeout_of_an_upload_grows_with_its_size(
    fake_s3: FakeS3, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The large upload is answered only after a small one has timed out in all its attempts."""

    def intercept(request: Request) -> None:
        if request.name == "shop/small":
            released.wait()
        else:
            with pytest.raises(pyesdb.Unavailable, match="in time"):
                bucket.create("small", b"a")
            released.set()

    monkeypatch.setattr(buckets, "REQUEST_S", 0.05)
    monkeypatch.setattr(buckets, "SLOWEST_BYTES", 1)
    fake_s3.intercept, released, bucket = intercept, threading.Event(), open_bucket(fake_s3.url)
    assert bucket.create("large", bytes(2000))
    assert count(fake_s3, "PUT", "large") == 1


@pytest.fixture
def released() -> Iterator[threading.Event]:
    """Ends the requests that hang."""
    yield (event := threading.Event())
    event.set()


@pytest.mark.parametrize(
    "words",
    [
        "backup ship URL --once --data shop",
        "backup erase acme --yes --data shop",
        "store remove acme --purge --yes --data shop",
        "store restore --from URL --data new",
    ],
)
def test_a_command_sends_at_most_one_request_to_an_unresponsive_server(
    fake_s3: FakeS3,
    shop: pyesdb.Database,
    released: threading.Event,
    monkeypatch: pytest.MonkeyPatch,
    tmp_path: Path,
    words: str,
) -> None:
    def hang(_: Request) -> None:
        released.wait()

    operations.ship(shop, fake_s3.url)
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(buckets, "REQUEST_S", 0.2)
    monkeypatch.setattr(buckets._library, "breakers", {})
    monkeypatch.setattr(bucket_module, "monotonic", lambda: now)
    fake_s3.intercept, now = hang, time.monotonic()
    fake_s3.requests.clear()
    answer = run_here(*words.replace("URL", fake_s3.url).split())
    assert ("in time" in answer.err, bool(answer.code)) == (True, True), answer
    assert len(fake_s3.requests) <= 1
    released.set()
    now += bucket_module.SILENCE_S
    monkeypatch.setattr(buckets, "REQUEST_S", 30.0)
    operations.ship(shop, fake_s3.url)


def test_a_restore_from_an_unresponsive_server_does_not_time_out_once_per_store(
    fake_s3: FakeS3,
    shop: pyesdb.Database,
    released: threading.Event,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    def hang(request: Request) -> None:
        if ".base." in request.name:
            released.wait()

    for number in range(10):
        write(shop, f"tenant-{number}", "a")
    operations.ship(shop, fake_s3.url)
    monkeypatch.setattr(bucket_module, "SILENCE_S", 3600.0)
    monkeypatch.setattr(buckets._library, "breakers", {})
    with replay.open_source(fake_s3.url, node_of(shop).database, None, None) as source:
        monkeypatch.setattr(buckets, "REQUEST_S", 0.05)
        fake_s3.intercept, source.view.bucket = (
            hang,
            open_bucket(fake_s3.url, node_of(shop).database),
        )
        fake_s3.requests.clear()
        for key in source.preload_each(source.list_existing().values()):
            rebuilding = source.rebuild(key, Keyring(None).of, None)
            with pytest.raises(pyesdb.Unavailable, match="in time"), rebuilding:
                pass
    assert len({request.name for request in fake_s3.requests}) <= replay._STORES_AHEAD


@pytest.mark.parametrize(
    ("part_of_name", "is_small"),
    [("/pack.", True), (".base.", True), (".entries.", True), (".entries.", False)],
)
def test_a_restore_requests_objects_concurrently_and_each_only_once(
    fake_s3: FakeS3,
    shop: pyesdb.Database,
    monkeypatch: pytest.MonkeyPatch,
    part_of_name: str,
    is_small: bool,
) -> None:
    def intercept(request: Request) -> None:
        if part_of_name in request.name:
            together.wait(30)

    write(shop, "zeta", "a")
    with closing(Shipper(node_of(shop), fake_s3.url)) as shipper:
        shipper.ship()
        for text in "bcdefg":
            write(shop, "acme", text)
            shipper.ship()
            if text in "bcd":
                shipper.fold()
    monkeypatch.setattr(replay, "PRELOAD_BYTES", 10**9 if is_small else 0)
    fake_s3.intercept, together = intercept, threading.Barrier(3)
    fake_s3.requests.clear()
    with pyesdb.open(":memory:") as target:
        assert not operations.restore_database(target, fake_s3.url).errors
        assert texts_in(target.store("acme")) == list("abcdefg")
    assert (count(fake_s3, "GET", part_of_name), together.broken) == (3, False)


# -- processes

FORK = """
import contextlib, gc, os, sys, pyesdb
from pyesdb import operations
from pyesdb.engine.shipping.bucket import open_bucket

def is_refused(call):
    try:
        call()
    except pyesdb.InvalidConfig as error:
        return "fork" in str(error)
    return False

def in_child(check):
    if (pid := os.fork()) == 0:
        os._exit(0 if check() else 1)
    assert os.waitpid(pid, 0)[1] == 0

def use_bucket():
    global bucket
    is_right = is_refused(bucket.folders) and is_refused(lambda: operations.backup_windows(url))
    del bucket  # closing its connection would disturb the parent
    gc.collect()
    with pyesdb.open(data) as db:
        with contextlib.suppress(pyesdb.ErasureUnconfirmed):
            db.remove_store("acme", purge=True)
        return is_right and not operations.finish_backup_erasure(db, "acme")

url, data = sys.argv[1:]
bucket = open_bucket(url)
in_child(lambda: bucket.folders())  # the parent has sent no request yet
folders = bucket.folders()
in_child(use_bucket)
assert bucket.folders() == folders
"""


OWN_USE = """
import os, sys
from obstore.store import MemoryStore

MemoryStore().list_with_delimiter()
if (pid := os.fork()) == 0:
    import pyesdb
    from pyesdb.engine.shipping import bucket

    bucket.FORK_CHECK_S = 0.2
    try:
        bucket.open_bucket(sys.argv[1]).folders()
    except pyesdb.InvalidConfig as error:
        os._exit("fork" not in str(error))
    os._exit(1)
assert os.waitpid(pid, 0)[1] == 0
"""


@pytest.mark.slow
@pytest.mark.parametrize("program", [FORK, OWN_USE], ids=["pyesdb", "application"])
def test_a_forked_child_gets_an_error_and_its_parent_continues(
    fake_s3: FakeS3, shop: pyesdb.Database, tmp_path: Path, program: str
) -> None:
    operations.ship(shop, fake_s3.url)
    command = [sys.executable, "-c", program, fake_s3.url, tmp_path / "shop"]
    with subprocess.Popen(command, start_new_session=True) as parent:
        try:
            assert parent.wait(25) == 0  # a disturbed connection would stall for 30 s
        finally:
            if parent.poll() is None:
                os.killpg(parent.pid, signal.SIGKILL)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("words", "kind", "code"),
    [
        ("backup ship URL --once --data shop", "PUT", 130),
        ("backup ship URL --data shop", "PUT", 1),
        ("store restore --from URL --data new", "GET", 130),
        ("backup test --from URL", "GET", 130),
    ],
)
def test_ctrl_c_does_not_wait_for_a_request(
    fake_s3: FakeS3, shop: pyesdb.Database, tmp_path: Path, words: str, kind: str, code: int
) -> None:
    def intercept(request: Request) -> None:
        if request.kind == kind and ".base." in request.name:
            begun.set()
            released.wait()

    operations.ship(shop, fake_s3.url)
    write(shop, "new", "a")
    fake_s3.intercept, begun, released = intercept, threading.Event(), threading.Event()
    program = (  # the child of a background job ignores SIGINT
        "import signal, pyesdb.cli, pyesdb.engine.shipping.shipper as shipper\n"
        "shipper.INTERRUPTED_S = 0.1\n"
        "signal.signal(signal.SIGINT, signal.default_int_handler)\n"
        "pyesdb.cli.main()"
    )
    command = [sys.executable, "-c", program, *words.replace("URL", fake_s3.url).split()]
    with subprocess.Popen(command, cwd=tmp_path) as process:
        try:
            begun.wait()
            process.send_signal(signal.SIGINT)
            assert process.wait(25) == code
        finally:
            process.kill()
            released.set()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("ending", "next_run"),
    [(signal.SIGTERM, ""), (signal.SIGKILL, "test"), (signal.SIGKILL, "purge")],
)
def test_an_ended_backup_test_leaves_no_copy_of_a_store(
    fake_s3: FakeS3,
    shop: pyesdb.Database,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    ending: signal.Signals,
    next_run: str,
) -> None:
    program = (
        "import sys, time; from pyesdb.cli.app import main; "
        "from pyesdb.operations import bucket_restore; "
        "bucket_restore._verify_rebuilt = lambda _: (print(flush=True), time.sleep(99)); main()"
    )
    operations.ship(shop, fake_s3.url)
    (scratch := tmp_path / "tmp").mkdir()
    monkeypatch.setenv("TMPDIR", str(scratch))
    monkeypatch.setattr(tempfile, "tempdir", str(scratch))
    command = [sys.executable, "-c", program, "backup", "test", "--from", fake_s3.url]
    with subprocess.Popen(command, stdout=subprocess.PIPE) as test:
        try:
            assert test.stdout is not None
            assert test.stdout.readline()
            assert not operations.verify_restore(fake_s3.url).errors
            assert list(scratch.rglob("acme.backup"))  # a running test keeps its files
        finally:
            test.send_signal(ending)
    if next_run == "test":
        operations.verify_restore(fake_s3.url)
    elif next_run == "purge":
        begin_purge(shop, "acme")
        assert operations.finish_backup_erasure(shop, "acme")
    assert not list(scratch.iterdir())


def test_a_signal_that_reaches_another_thread_ends_the_wait() -> None:
    def request() -> None:
        time.sleep(0.05)  # the main thread most likely waits by then
        signal.pthread_kill(threading.get_ident(), signal.SIGUSR1)
        is_released.append(released.wait(25))

    released, is_released = threading.Event(), list[bool]()
    previous = signal.signal(signal.SIGUSR1, signal.default_int_handler)
    try:
        with pytest.raises(KeyboardInterrupt):
            call_interruptibly(request)
        assert not is_released
    finally:
        released.set()
        signal.signal(signal.SIGUSR1, previous)
