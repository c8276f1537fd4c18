"""S3's own behaviour: large objects, conditional writes, deletions, outages and refusals."""

import os
import shutil
import socket
import subprocess
import sys
import traceback
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.engine.shipping import bucket as buckets
from pyesdb.engine.shipping.bucket import DamagedObjectError, open_bucket
from pyesdb.engine.store.writing import journal
from tests.support.s3 import BUCKET, S3
from tests.support.server.proxy import through_proxy
from tests.support.shipping import journal_content, texts_in
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


@pytest.fixture
def shop(tmp_path: Path) -> Iterator[pyesdb.Database]:
    with pyesdb.open(tmp_path / "shop", durability="os") as db:
        write(db, "acme", "a")
        yield db


def write(db: pyesdb.Database, store_id: str, text: str) -> None:
    db.create_store(store_id, exist_ok=True).append("s", NewEvent("E", text.encode()))


def restored(s3: S3, store_id: str) -> list[str]:
    with pyesdb.open(":memory:") as target:
        operations.restore_store(target, store_id, url=s3.url())
        return texts_in(target.store(store_id))


def test_a_bucket_handles_large_empty_and_missing_objects(s3: S3, tmp_path: Path) -> None:
    bucket, content = open_bucket(s3.url()), os.urandom(buckets._PART_BYTES + 7)
    with (tmp_path / "large").open("w+b") as file:
        file.write(content)
        bucket.upload("1/parts", file)
    assert bucket.create("1/whole", content)
    assert bucket.create("10/empty", b"")
    assert (bucket.folders(), bucket.names("1")) == (["1", "10"], ["1/parts", "1/whole"])
    for name, expected in ("1/parts", content), ("1/whole", content), ("10/empty", b""):
        for size in None, 9:
            assert b"".join(bucket.read(name, size)) == expected[:size]
    bucket.delete([])
    bucket.delete([*(f"1/missing-{number}" for number in range(1000)), "1/parts"])
    with pytest.raises(DamagedObjectError):
        list(bucket.read("1/parts"))


@pytest.mark.parametrize("prefix", ["Z%C3%BCrich%20shop", "a+b=c~d", "100%25"])
def test_a_prefix_may_have_any_characters(s3: S3, shop: pyesdb.Database, prefix: str) -> None:
    s3 = S3(s3.port, f"{s3.prefix}/{prefix}")
    operations.ship(shop, s3.url())
    assert restored(s3, "acme") == ["a"]


def test_a_writer_does_not_import_the_cloud_library(
    s3: S3, shop: pyesdb.Database, tmp_path: Path
) -> None:
    """The library hangs in a forked child, and writers may fork."""
    operations.ship(shop, s3.url())
    program = (
        "import sys, pyesdb\n"
        "with pyesdb.open(sys.argv[1]) as db:\n"
        "    db.store('acme').append('s', pyesdb.NewEvent('E', b'needle'))\n"
        "assert 'obstore' not in sys.modules"
    )
    subprocess.run([sys.executable, "-c", program, tmp_path / "shop"], check=True)
    assert b"needle" in journal_content(tmp_path / "shop")


def test_only_one_of_concurrent_writers_creates_an_object(s3: S3) -> None:
    bucket = open_bucket(s3.url())
    with ThreadPoolExecutor(4) as pool:
        results = list(pool.map(lambda number: bucket.create("pack", b"%d" % number), range(4)))
    assert results.count(True) == 1
    assert int(b"".join(bucket.read("pack"))) == results.index(True)


def test_a_failed_conditional_write_does_not_fail_the_next_write(s3: S3) -> None:
    bucket = open_bucket(s3.url())
    with ThreadPoolExecutor(4) as pool:
        assert sum(pool.map(lambda number: bucket.create(str(number // 4), b"a"), range(80))) == 20


def test_a_second_shipper_writes_nothing(s3: S3, shop: pyesdb.Database, tmp_path: Path) -> None:
    operations.ship(shop, s3.url())
    shop.close()
    shutil.copytree(tmp_path / "shop", tmp_path / "copy")
    with pyesdb.open(tmp_path / "shop") as original, pyesdb.open(tmp_path / "copy") as copy:
        write(original, "acme", "b")
        write(copy, "acme", "needle")
        operations.ship(original, s3.url())
        with pytest.raises(pyesdb.InvalidConfig):
            operations.ship(copy, s3.url())
    assert restored(s3, "acme") == ["a", "b"]
    assert b"needle" not in s3.content()


@pytest.mark.smoke
def test_after_a_purge_no_object_has_the_tenant(s3: S3, shop: pyesdb.Database) -> None:
    for text in "bcd":  # in a base, in a folded object, and in a pack
        write(shop, "needle", f"needle-{text}")
        write(shop, "acme", text)
        operations.ship(shop, s3.url())
        if text == "c":
            assert operations.erase_backups(shop, "default")  # it folds
    assert all(b"needle-%c" % letter in s3.content() for letter in b"bcd")
    shop.remove_store("needle", purge=True)
    assert operations.finish_backup_erasure(shop, "needle")
    assert b"needle" not in s3.content()
    assert restored(s3, "acme") == list("abcd")


@pytest.mark.parametrize("fault", ["unreachable", "slow"])
def test_appends_continue_during_an_outage(
    s3: S3, shop: pyesdb.Database, tmp_path: Path, monkeypatch: pytest.MonkeyPatch, fault: str
) -> None:
    monkeypatch.setattr(journal, "FILE_BYTES", 5000)
    monkeypatch.setattr(journal, "LIMIT_BYTES", 20_000)
    monkeypatch.setattr(buckets, "REQUEST_S", 3600.0)  # an append that waited would never return
    texts = [f"{number:1000}" for number in range(100)]
    with through_proxy(s3.port) as proxy, socket.socket() as refusing:
        refusing.bind(("127.0.0.1", 0))
        operations.ship(shop, url := s3.url(port=proxy.port))
        if fault == "slow":
            proxy.hold()
        else:
            proxy.target = refusing.getsockname()[1]
        with operations.shipping(shop, url, every=0.1):
            write(shop, "acme", "b")
            until(lambda: operations.backup_status(shop).lag > 1)
            until(lambda: fault == "slow" or operations.backup_status(shop).error)
            for text in texts:
                write(shop, "default", text)
            assert len(journal_content(tmp_path / "shop")) < 40_000
            proxy.target = s3.port
            proxy.release()
            until(lambda: operations.backup_windows(shop, "default")[0].gaps)
            until(
                lambda: equals(operations.backup_status(shop), operations.BackupStatus(url, True))
            )
    assert (restored(s3, "acme"), restored(s3, "default")) == (["a", "b"], texts)
    assert not operations.backup_windows(s3.url(), "acme")[0].gaps


def test_a_request_without_an_answer_times_out(
    s3: S3, shop: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(buckets, "REQUEST_S", 0.1)
    with through_proxy(s3.port) as proxy:
        proxy.hold()
        with pytest.raises(pyesdb.Unavailable):
            operations.ship(shop, s3.url(port=proxy.port))


def test_a_pack_whose_answer_is_lost_causes_no_gap(
    s3: S3, shop: pyesdb.Database, monkeypatch: pytest.MonkeyPatch
) -> None:
    operations.ship(shop, s3.url())
    create = buckets.CloudBucket.create  # the library sends such a request again
    monkeypatch.setattr(buckets.CloudBucket, "create", lambda *call: create(*call) & create(*call))
    write(shop, "acme", "b")
    write(shop, "new", "n")
    operations.ship(shop, s3.url())
    assert (restored(s3, "acme"), restored(s3, "new")) == (["a", "b"], ["n"])
    assert not operations.backup_windows(s3.url(), "acme")[0].gaps


@pytest.mark.parametrize(
    ("variables", "bucket", "error", "reason"),
    [
        ({"AWS_ACCESS_KEY_ID": "dummy-2"}, BUCKET, pyesdb.AccessDenied, "InvalidAccessKeyId"),
        ({"AWS_SECRET_ACCESS_KEY": "dummy-2"}, BUCKET, pyesdb.AccessDenied, "SignatureDoesNot"),
        ({"AWS_SESSION_TOKEN": "dummy-2"}, BUCKET, pyesdb.AccessDenied, "403 Invalid"),
        ({"AWS_ACCESS_KEY_ID": "dummy-2\n"}, BUCKET, pyesdb.InvalidConfig, "AWS_ACCESS_KEY_ID"),
        ({}, "missing", pyesdb.Unavailable, "NoSuchBucket"),
    ],
)
def test_a_refusal_names_its_reason_and_no_credential(
    s3: S3,
    shop: pyesdb.Database,
    variables: dict[str, str],
    bucket: str,
    error: type[Exception],
    reason: str,
) -> None:
    url = s3.url(bucket=bucket)
    with pytest.MonkeyPatch.context() as patch:
        for name, value in variables.items():
            patch.setenv(name, value)
        for call in (lambda: operations.ship(shop, url)), (lambda: operations.verify_restore(url)):
            with pytest.raises(error, match=reason) as raised:
                call()
            assert "dummy" not in "".join(traceback.format_exception(raised.value))


def test_a_region_with_a_line_break_is_refused(s3: S3, shop: pyesdb.Database) -> None:
    with pytest.raises(pyesdb.InvalidConfig):
        operations.ship(shop, s3.url() + "%0A")


def test_a_refusal_shows_in_the_status_and_the_log(
    s3: S3, shop: pyesdb.Database, caplog: pytest.LogCaptureFixture
) -> None:
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("AWS_SECRET_ACCESS_KEY", "dummy-2")
        with operations.shipping(shop, s3.url(), every=0.1):
            until(lambda: operations.backup_status(shop).error)
            write(shop, "acme", "b")
            status = operations.backup_status(shop)
    assert status.lag > 0
    assert [message for message in caplog.messages if status.error in message] == [
        f"Continuous backup fails: {status.error}",
        f"The bucket may lack the last changes. {status.error}",
    ]
    assert "dummy" not in caplog.text + repr(status)
    operations.ship(shop, s3.url())
    assert restored(s3, "acme") == ["a", "b"]
