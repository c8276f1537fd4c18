"""Real S3 servers on loopback. Endpoint, region and keys are explicit, so no client searches."""

import json
import os
import shutil
import socket
import subprocess
import sys
from collections.abc import Callable, Generator, Iterator, Sequence
from contextlib import ExitStack, closing, contextmanager, suppress
from dataclasses import dataclass
from http.client import HTTPConnection
from pathlib import Path
from uuid import uuid4

import pytest

from pyesdb.engine.shipping import objects
from pyesdb.engine.shipping.bucket import open_bucket
from tests.support.options import absent, chosen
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


def use_dummy_keys(monkeypatch: pytest.MonkeyPatch) -> None:
    for name in list(os.environ):
        if name.startswith("AWS_"):
            monkeypatch.delenv(name)
    monkeypatch.setenv("NO_PROXY", "127.0.0.1")
    monkeypatch.setenv("AWS_ACCESS_KEY_ID", KEY_ID)
    monkeypatch.setenv("AWS_SECRET_ACCESS_KEY", SECRET)


def _find_program(name: str, target: str) -> str:
    """A program that the Makefile's target has installed, or that the machine has."""
    program = shutil.which(Path(sys.prefix, target, "bin", name)) or shutil.which(name)
    if program is None:
        absent("s3", f"{name} is not installed; `make {target}` installs it")
    return program


def _free_ports(count: int) -> list[int]:
    with ExitStack() as stack:
        sockets = [
            stack.enter_context(socket.create_server(("127.0.0.1", 0))) for _ in range(count)
        ]
        return [free.getsockname()[1] for free in sockets]


def _status(port: int, path: str, upload: bytes | None = None) -> int:
    with suppress(OSError), closing(HTTPConnection("127.0.0.1", port)) as connection:
        connection.request("GET" if upload is None else "PUT", path, upload)
        return connection.getresponse().status
    return 0


@contextmanager
def _running(
    command: Sequence[str | Path], home: Path, is_ready: Callable[[], bool], **variables: str
) -> Generator[None]:
    """Run a server with no variables but these. Its output is in `home`."""
    environment, log = {"HOME": str(home), "TMPDIR": str(home), **variables}, home / "server.log"
    with (
        log.open("wb") as output,
        subprocess.Popen(
            command, env=environment, cwd=home, stdout=output, stderr=output
        ) as server,
    ):
        try:
            until(lambda: server.poll() is not None or is_ready())
            assert server.poll() is None, log.read_text()
            yield
        finally:
            server.kill()


@contextmanager
def minio(home: Path) -> Generator[int]:
    """Run MinIO with an empty bucket, and yield its port."""
    program, (port,) = _find_program("minio", "minio"), _free_ports(1)
    (home / "data" / BUCKET).mkdir(parents=True)
    command = program, "server", "--quiet", "--address", f"127.0.0.1:{port}", home / "data"
    variables = dict.fromkeys(("MINIO_UPDATE", "MINIO_CALLHOME_ENABLE", "MINIO_BROWSER"), "off")
    variables |= {"MINIO_ROOT_USER": KEY_ID, "MINIO_ROOT_PASSWORD": SECRET}
    with _running(
        command, home, lambda: _status(port, "/minio/health/cluster") == 200, **variables
    ):
        yield port


@contextmanager
def seaweedfs(home: Path) -> Generator[int]:
    """Like `minio`. SeaweedFS is four servers in one process, each with two ports."""
    program, ports = _find_program("weed", "s3-servers"), iter(_free_ports(8))
    parts = "master", "volume", "filer", "s3"
    options = {f"{part}.{port}": next(ports) for part in parts for port in ("port", "port.grpc")}
    key = {"accessKey": KEY_ID, "secretKey": SECRET}
    identity = {"name": "test", "credentials": [key], "actions": ["Admin", "Read", "List", "Write"]}
    (home / "s3.json").write_text(json.dumps({"identities": [identity]}))
    command = [
        *(program, "server", f"-dir={home}", "-ip=127.0.0.1", "-ip.bind=127.0.0.1", "-s3"),
        *("-s3.config=s3.json", "-s3.port.iceberg=0", "-master.telemetry=false"),
        *("-s3.ip.bind=127.0.0.1", "-s3.localSocket=s3.sock", "-filer.localSocket=filer.sock"),
        *("-master.volumeSizeLimitMB=100", "-volume.max=20", "-volume.minFreeSpace=0"),
        *(f"-{name}={port}" for name, port in options.items()),
    ]

    def is_ready() -> bool:
        """An upload to the filer creates the bucket. It succeeds once a volume accepts data."""
        path = f"/buckets/{BUCKET}/ready"
        is_listening = bool(_status(options["s3.port"], "/"))
        return is_listening and _status(options["filer.port"], path, bytes(1000)) == 201

    try:
        with _running(command, home, is_ready):
            yield options["s3.port"]
    finally:
        for part in parts:  # no option moves these sockets
            port = options[f"{part}.port.grpc"]
            Path(f"/tmp/seaweedfs-{part}-grpc-{port}.sock").unlink(missing_ok=True)


@contextmanager
def rclone(home: Path) -> Generator[int]:
    """Like `minio`, with `rclone serve s3`."""
    program, (port,) = _find_program("rclone", "s3-servers"), _free_ports(1)
    (home / "data" / BUCKET).mkdir(parents=True, exist_ok=True)
    options = "--addr", f"127.0.0.1:{port}", "--auth-key", f"{KEY_ID},{SECRET}"
    command = program, "serve", "s3", *options, home / "data"
    with _running(command, home, lambda: bool(_status(port, "/"))):
        yield port


@pytest.fixture(scope="package")
def s3_port(tmp_path_factory: pytest.TempPathFactory) -> Iterator[int]:
    server = seaweedfs if chosen.seaweedfs else minio
    with server(tmp_path_factory.mktemp("s3")) as port:
        yield port


@pytest.fixture
def s3(s3_port: int, monkeypatch: pytest.MonkeyPatch) -> S3:
    use_dummy_keys(monkeypatch)
    return S3(s3_port, f"shop/{uuid4().hex}")
