"""A Redis server for one test. With `--require redis`, a machine that lacks it fails the test."""

import shutil
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from tests.support.cluster.ports import free_ports
from tests.support.options import absent
from tests.support.programs import library
from tests.support.waiting import until


@contextmanager
def started_redis(folder: Path) -> Iterator[str]:
    """Yield the URL of a new server on the loopback address. It writes only a log to `folder`."""
    program = shutil.which("redis-server") or shutil.which("valkey-server")
    if program is None:
        absent("redis", "Redis is not installed: apt-get install redis-server")
    library("redis")
    [port] = free_ports(1)
    command = [program, "--bind", "127.0.0.1", "--port", str(port)]
    command += ["--save", "", "--appendonly", "no"]
    log = folder / "redis.log"
    with log.open("wb") as output:
        process = subprocess.Popen(
            command, cwd=folder, stdin=subprocess.DEVNULL, stdout=output, stderr=output
        )

    def is_ready() -> bool:
        """Its own log decides, because another process may have taken the port."""
        text = log.read_text("utf-8")
        assert process.poll() is None, text
        return "Ready to accept connections" in text

    try:
        until(is_ready)
        yield f"redis://127.0.0.1:{port}"
    finally:
        process.kill()
        process.wait()
