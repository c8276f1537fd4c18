"""PgBouncer in transaction mode, in front of the tests' PostgreSQL."""

import os
import shutil
import socket
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import parse_qsl, urlsplit

from tests.support.options import absent
from tests.support.waiting import until

SESSIONS = 3
_SETTINGS = """
[databases]
postgres = host={host} port={port} user=postgres connect_query='SET search_path = {schema}'
[pgbouncer]
unix_socket_dir = {folder}
listen_port = {port}
auth_type = any
pool_mode = transaction
default_pool_size = {sessions}
server_round_robin = 1
ignore_startup_parameters = options,search_path
"""


def _is_listening(path: str) -> bool:
    with socket.socket(socket.AF_UNIX) as client:
        return client.connect_ex(path) == 0


@contextmanager
def pooled(url: str, schema: str) -> Iterator[str]:
    """Yield the address of a pooler that gives each transaction the next of a few sessions."""
    import psycopg

    program = shutil.which("pgbouncer") or shutil.which("pgbouncer", path="/usr/sbin")
    if program is None:
        absent("postgresql", "PgBouncer is not installed: apt-get install pgbouncer")
    server = dict(parse_qsl(urlsplit(url).query))
    account = "postgres" if os.geteuid() == 0 else None  # it refuses to run as root
    with tempfile.TemporaryDirectory(prefix="tests-pool-") as folder:
        if account:
            shutil.chown(folder, account)
        settings = Path(folder, "pgbouncer.ini")
        text = _SETTINGS.format(**server, schema=schema, folder=folder, sessions=SESSIONS)
        settings.write_text(text, "utf-8")
        with subprocess.Popen([program, settings], user=account, cwd="/") as process:
            try:
                path = f"{folder}/.s.PGSQL.{server['port']}"
                until(lambda: process.poll() is not None or _is_listening(path))
                pooled_url = url.replace(server["host"], folder)
                clients = [psycopg.connect(pooled_url) for _ in range(SESSIONS)]
                for client in clients:  # each open transaction starts a session
                    client.execute("SELECT 1")
                for client in clients:
                    client.commit()
                    client.close()
                yield pooled_url
            finally:
                process.kill()
