"""An erasure waits for as long as the upload of the new base advances."""

import threading
import time
from types import SimpleNamespace
from typing import IO

import pytest

from pyesdb import operations
from pyesdb.engine.shipping import erasure
from pyesdb.engine.shipping.bucket import DirectoryBucket
from pyesdb.engine.shipping.report import read_report
from tests.support.shipping import Site
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(
    ("step_bytes", "timeout", "is_erased"), [(1, None, True), (0, None, False), (1, 300, False)]
)
def test_an_erasure_waits_an_hour_only_for_an_upload_that_advances(
    site: Site,
    monkeypatch: pytest.MonkeyPatch,
    step_bytes: int,
    timeout: int | None,
    is_erased: bool,
) -> None:
    site.write("acme", "a")
    files: list[IO[bytes]] = []
    upload, released, minutes = DirectoryBucket.upload, threading.Event(), [0]

    def upload_slowly(bucket: DirectoryBucket, name: str, file: IO[bytes]) -> str:
        if threading.current_thread().name == "pyesdb-base":
            files.append(file)
            released.wait()
        return upload(bucket, name, file)

    def pass_a_minute(_: float) -> None:
        until(lambda: files)
        if minutes[0] == 60:
            released.set()
            site.shipper.flush(0, 60)
            time.sleep(0.01)
            return
        if not minutes[0]:  # other processes find the upload in the report
            site.shipper.flush(0, 60)
            assert (report := read_report(site.data))
            assert report.uploads
        files[0].read(step_bytes)
        minutes[0] += 1

    monkeypatch.setattr(DirectoryBucket, "upload", upload_slowly)
    clock = SimpleNamespace(monotonic=lambda: 60.0 * minutes[0], sleep=pass_a_minute)
    monkeypatch.setattr(erasure, "time", clock)
    with site.shipper.running():
        try:
            assert operations.erase_backups(site.db, "acme", timeout=timeout) is is_erased
        finally:
            released.set()
