"""`pyesdb serve`: safe as it starts, and clear about what is missing."""

import os
import shutil
import signal
import socket
import ssl
import subprocess
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from tests.support.server.serve_command import COMMAND, make_certificate, served

pytestmark = pytest.mark.slow


def test_programs_of_the_same_user_need_no_token(tmp_path: Path) -> None:
    with served(tmp_path / "data") as (url, _):
        with pyesdb.open(url) as db:
            db.store().append("s", NewEvent("E"))
        with pytest.MonkeyPatch.context() as patch:
            patch.setenv("XDG_STATE_HOME", str(tmp_path / "other-user"))
            with pytest.raises(pyesdb.Unauthenticated, match="PYESDB_TOKEN"):
                pyesdb.open(url)
    assert not list((tmp_path / "state").rglob("*.token"))


def test_a_client_finds_the_token_of_a_restarted_server(tmp_path: Path) -> None:
    with served(tmp_path / "data") as (url, process):
        db = pyesdb.open(url)
        process.kill()  # it leaves its token
        process.wait()
    with served(tmp_path / "data", "--port", url.rpartition(":")[2]), db:
        db.store().append("s", NewEvent("E"))


def test_settings_limit_the_backups_of_clients(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("PYESDB_MAX_TRANSFER_BYTES", "10kB")
    with served(tmp_path / "data") as (url, _), pyesdb.open(url) as db:
        token = operations.add_token(db, "seven", stores=["*"], may=["manage"])
        with (
            pyesdb.open(url.replace("://", f"://{token}@")) as tenant,
            pytest.raises(pyesdb.LimitExceeded),
        ):
            tenant.backup_store("default", tmp_path / "backup")
        db.backup_store("default", tmp_path / "backup")
    monkeypatch.setenv("PYESDB_KEEP_FREE_BYTES", "9000TB")
    with (
        served(tmp_path / "data") as (url, _),
        pyesdb.open(url) as db,
        pytest.raises(pyesdb.DiskFull),
    ):
        db.restore_backup(tmp_path / "backup", as_="again")


def refused(*options: str) -> str:
    done = subprocess.run(
        [*COMMAND, "serve", *options], capture_output=True, text=True, check=False
    )
    assert done.returncode == 2
    assert not done.stdout
    return done.stderr


def test_other_addresses_need_tls_and_a_token(
    tmp_path: Path, certificate: tuple[Path, Path]
) -> None:
    """Both are refused before the port is opened."""
    data = ["--data", str(tmp_path / "data"), "--host", "192.0.2.1"]
    assert "--tls-cert" in refused(*data)
    assert not (tmp_path / "data").exists()
    cert, key = certificate
    assert "pyesdb access add" in refused(*data, "--tls-cert", str(cert), "--tls-key", str(key))


def test_the_error_names_an_unusable_certificate(
    tmp_path: Path, certificate: tuple[Path, Path]
) -> None:
    cert, key = certificate
    assert "--tls-cert" in refused("--tls-key", str(key))
    assert str(tmp_path / "none") in refused("--tls-cert", str(tmp_path / "none"))
    assert str(cert) in refused("--tls-cert", str(cert))


@pytest.fixture
def certificate(tmp_path: Path) -> tuple[Path, Path]:
    if shutil.which("openssl") is None:
        pytest.skip("openssl makes the certificates")
    return make_certificate(tmp_path, "first")


def test_a_certificate_is_reloaded_on_sighup(
    tmp_path: Path, certificate: tuple[Path, Path]
) -> None:
    cert, key = tmp_path / "cert.pem", tmp_path / "key.pem"
    for source, target in zip(certificate, (cert, key), strict=True):
        shutil.copy(source, target)
    with pyesdb.open(tmp_path / "data") as database:
        token = operations.add_token(database, "billing", stores=["*"], may=["write", "read"])
    options = ["--tls-cert", str(cert), "--tls-key", str(key)]
    with served(tmp_path / "data", *options) as (url, process):
        port = int(url.rpartition(":")[2])
        address = url.replace("//", f"//{token}@")
        with pyesdb.open(f"{address}?tls=on&tls_ca={certificate[0]}") as db:
            db.store().append("s", NewEvent("E"))
            with pytest.raises(pyesdb.ConnectionLost, match="certificate"):
                pyesdb.open(f"{address}?tls=on")
            key.write_text("no key")
            process.send_signal(signal.SIGHUP)
            assert b"first" in shown(port)
            second = make_certificate(tmp_path, "second")
            for source, target in zip(second, (cert, key), strict=True):
                shutil.copy(source, target)
            process.send_signal(signal.SIGHUP)
            while b"second" not in shown(port):
                pass
            assert db.store().stats().events == 1


def shown(port: int) -> bytes:
    """The certificate that a server shows."""
    return ssl.PEM_cert_to_DER_cert(ssl.get_server_certificate(("127.0.0.1", port)))


def test_the_token_commands_add_list_rotate_and_remove(tmp_path: Path) -> None:
    def run(*words: str) -> str:
        environment = {**os.environ, "PYESDB_DATA_DIR": str(tmp_path / "data")}
        command = [*COMMAND, "access", *words]
        return subprocess.run(
            command, check=True, capture_output=True, text=True, env=environment
        ).stdout.strip()

    pyesdb.open(tmp_path / "data").close()
    token = run("add", "billing", "--store", "tenant-*", "--store", "shop", "--may", "read,write")
    assert len(token) > 43
    assert "tenant-* shop" in run("list")
    assert token not in run("list", "--json")
    assert run("rotate", "billing") != token
    assert run("remove", "billing") == "billing was removed"
    assert run("list", "--json") == ""


def test_the_error_names_a_port_that_is_in_use(tmp_path: Path) -> None:
    with socket.create_server(("127.0.0.1", 0)) as other:
        port = str(other.getsockname()[1])
        assert f"port {port}: " in refused("--data", str(tmp_path / "data"), "--port", port)


def test_a_server_with_a_certificate_prints_its_address_with_the_tls_option(
    tmp_path: Path, certificate: tuple[Path, Path]
) -> None:
    options = "--tls-cert", str(certificate[0]), "--tls-key", str(certificate[1])
    command = [*COMMAND, "serve", "--port", "0", "--data", str(tmp_path / "data"), *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        line = process.stdout.readline()
        process.send_signal(signal.SIGTERM)
    assert "(add ?tls=on to the address) at pyesdb://127.0.0.1:" in line


def test_a_local_client_finds_its_token_with_a_certificate_for_localhost(
    tmp_path: Path, certificate: tuple[Path, Path]
) -> None:
    """The client connects to the address for which the server has left a token."""
    cert, key = make_certificate(tmp_path, "named", "DNS:localhost")
    options = "--tls-cert", str(cert), "--tls-key", str(key)
    with served(tmp_path / "data", *options) as (url, _):
        port = url.rpartition(":")[2]
        with pyesdb.open(f"pyesdb://localhost:{port}?tls=on&tls_ca={cert}") as db:
            assert db.store().stats().events == 0
