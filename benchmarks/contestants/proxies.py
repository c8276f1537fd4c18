"""Runs nginx, HAProxy or Caddy in front of a server, with the recipe that the manual has."""

import re
import shutil
import socket
import subprocess
import time
from collections.abc import Generator
from contextlib import contextmanager
from pathlib import Path

from benchmarks.measuring.releases import ROOT
from benchmarks.measuring.sides import Missing

_MANUAL = ROOT / "docs" / "howto" / "deploy-server.md"
_START_S = 60
_CONNECTIONS = 9000
"""A proxy with a low limit would refuse an overload before it reaches the server."""


def _read_recipe(first_line: str, upstream: int, folder: Path) -> str:
    manual = _MANUAL.read_text("utf-8")
    [recipe] = re.findall(rf"\n({re.escape(first_line)}\n.*?)```", manual, re.DOTALL)
    return recipe.replace(":2115", f":{upstream}").replace("/etc/ssl", str(folder))


def _configure_nginx(folder: Path, port: int, upstream: int, *, tls: bool) -> list[str | Path]:
    recipe = _read_recipe("map $http_upgrade $pyesdb_connection {", upstream, folder)
    assert recipe.count("listen") == recipe.count("listen 443") == 1
    recipe = recipe.replace("listen 443", f"listen 127.0.0.1:{port}")
    if not tls:
        recipe = recipe.replace(" ssl http2;", ";")
    modules = "client_body", "proxy", "fastcgi", "uwsgi", "scgi"
    paths = "".join(f"{name}_temp_path {name};" for name in modules)
    (folder / "config").write_text(
        "daemon off; master_process off; pid pid; error_log stderr;"
        f"events {{ worker_connections {2 * _CONNECTIONS}; }}"  # it also counts the upstream's
        f"http {{ access_log off; {paths} {recipe} }}"
    )
    return ["-e", "stderr", "-p", folder, "-c", "config"]


def _configure_caddy(folder: Path, port: int, upstream: int, *, tls: bool) -> list[str | Path]:
    site = "events.example.com {"
    recipe = _read_recipe(site, upstream, folder)
    scheme = "https" if tls else "http"
    recipe = recipe.replace(site, f"{scheme}://localhost:{port} {{\nbind 127.0.0.1")
    if not tls:
        recipe = re.sub(r" +tls .*", "", recipe)
    (folder / "Caddyfile").write_text("{\nadmin off\nauto_https off\n}\n" + recipe)
    return ["run", "--config", folder / "Caddyfile"]


def _configure_haproxy(folder: Path, port: int, upstream: int, *, tls: bool) -> list[str | Path]:
    recipe = _read_recipe("defaults\n    mode http", upstream, folder)
    assert recipe.count("bind") == recipe.count("bind :443") == 1
    recipe = recipe.replace("bind :443", f"bind 127.0.0.1:{port}")
    if not tls:
        recipe = re.sub(r" ssl crt .*", "", recipe)
    parts = [(folder / name).read_bytes() for name in ("events.pem", "events.key")]
    (folder / "events-and-key.pem").write_bytes(b"".join(parts))
    (folder / "config").write_text(recipe)  # HAProxy derives its limit from the descriptors
    return ["-f", folder / "config"]


PROXIES = {"nginx": _configure_nginx, "haproxy": _configure_haproxy, "caddy": _configure_caddy}


@contextmanager
def run_proxy(name: str, folder: Path, upstream: int, *, tls: bool = True) -> Generator[int]:
    """Yield the port of a proxy for the server at the port `upstream`.

    `folder` must have a certificate for localhost in `events.pem`, and its key in `events.key`.
    Without `tls`, the proxy serves only HTTP/1.1. Its messages go to `proxy.log` in that folder.
    """
    program = shutil.which(name) or shutil.which(name, path="/usr/sbin")
    if program is None:
        raise Missing(f"{name} is not installed")
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    command = [program, *PROXIES[name](folder, port, upstream, tls=tls)]
    log_path = folder / "proxy.log"
    with (
        log_path.open("wb") as log,
        subprocess.Popen(command, env={"HOME": str(folder)}, stderr=log) as process,
    ):
        try:
            deadline = time.monotonic() + _START_S
            while not _is_listening(port):
                if process.poll() is not None or time.monotonic() > deadline:
                    raise RuntimeError(f"{name} has not started: {log_path.read_text('utf-8')}")
                time.sleep(0.02)
            yield port
        finally:
            process.kill()


def _is_listening(port: int) -> bool:
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0
