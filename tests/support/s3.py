"""A real S3 server on loopback. Endpoint, region and keys are explicit, so no client searches."""

from __future__ import annotations

import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Iterator
from contextlib import closing, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from uuid import uuid4

import pytest

from pyesdb.engine.shipping import objects
from pyesdb.engine.shipping.bucket import open_bucket
from tests.support.options import absent
from tests.support.waiting import until

KEY_ID, SECRET, BUCKET = "dummy-key-id", "dummy-secret", "backups"


@dataclass(frozen=True)
class S3:
    """The prefix of one test in the server's bucket."""

    port: int
    prefix: str

    def url(self, *, port: int | None = None, bucket: str = BUCKET) -> str:
        endpoint = f"http://127.0.0.1:{port or self.port}"
        return f"s3://{bucket}/{self.prefix}?endpoint={endpoint}&region=us-east-1"

    def content(self) -> bytes:
        """The names of all objects, and their decompressed content."""
        bucket = open_bucket(self.url())
        return b"".join(
            name.encode() + b"".join(objects.read_frames(name, bucket.read(name)))
            for folder in bucket.folders()
            for name in bucket.names(folder)
        )


def _is_ready(process: subprocess.Popen[bytes], port: int) -> bool:
    assert process.poll() is None, "minio has ended"
    with suppress(OSError), closing(HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET", "/minio/health/cluster")
        return connection.getresponse().status == 200
    return False


@pytest.fixture(scope="package")
def s3_port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    program = shutil.which(Path(sys.prefix, "minio/bin/minio")) or shutil.which("minio")
    if program is None:
        absent("s3", "minio is not installed; `make minio` installs it")
    home = tmp_path_factory.mktemp("minio")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    environment = {
        "HOME": str(home),
        "MINIO_ROOT_USER": KEY_ID,
        "MINIO_ROOT_PASSWORD": SECRET,
        **dict.fromkeys(("MINIO_UPDATE", "MINIO_CALLHOME_ENABLE", "MINIO_BROWSER"), "off"),
    }
    (home / "data" / BUCKET).mkdir(parents=True)
    command = [program, "server", "--quiet", "--address", f"127.0.0.1:{port}", home / "data"]
    with subprocess.Popen(command, env=environment) as process:
        try:
            until(lambda: _is_ready(process, port))
            yield port
        finally:
            process.kill()


@pytest.fixture
def s3(s3_port: int, monkeypatch: pytest.MonkeyPatch) -> S3:
    for name in list(os.environ):
        if name.startswith("AWS_"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)
    return S3(s3_port, f"shop/{uuid4().hex}")
