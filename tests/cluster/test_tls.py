"""TLS between the nodes of a cluster."""

from __future__ import annotations

import socket
import ssl
from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.certificates import Tls, check_tls
from pyesdb.cluster.checks import _is_reached
from pyesdb.cluster.members import Member
from pyesdb.model.errors import RequestError
from tests.cli.conftest import run_here
from tests.cluster.authority import Authority
from tests.cluster.conftest import SECRET, Make, three
from tests.cluster.serving import Cluster
from tests.cluster.test_copies import wait_until


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "authority")


def test_a_certificate_that_other_nodes_would_refuse_is_refused(authority: Authority) -> None:
    good = authority.sign("good")
    check_tls(Tls(*good, authority.ca), "127.0.0.1")
    for refused, why in (
        (Tls(*good, None), "unable to get local issuer.*--tls-ca names another"),
        (Tls(*authority.sign("elsewhere", "DNS:b"), authority.ca), "not valid for '127.0.0.1'"),
        (Tls(*authority.sign("server", uses="serverAuth"), authority.ca), "purpose.*for servers"),
        (Tls(good[0], good[0], authority.ca), "as PEM files"),
        (Tls(*good, Path("none")), "none: .*No such file"),
    ):
        with pytest.raises(RequestError, match=why):
            check_tls(refused, "127.0.0.1")


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--tls-ca ca.pem", "needs --cluster NAME"),
        ("--cluster shop --node a --nodes a=127.0.0.1 --tls-ca ca.pem", "give --tls-cert, too"),
        ("--host 127.0.0.1 --cluster shop --node a --nodes a=192.0.2.1", "192.0.2.1 can be"),
        ("--cluster shop --node a --nodes a=127.0.0.1 --tls-cert none.pem", "none.pem: "),
    ],
)
def test_options_that_leave_nodes_without_tls_are_refused(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: str, said: str
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("secret").write_text(SECRET)
    monkeypatch.setenv("PYESDB_CLUSTER_SECRET_FILE", "secret")
    answer = run_here("serve", "--data", "data", *options.split())
    assert answer.code == 2
    assert said in answer.err
    assert not Path("data").exists()


def certificate_of_log_port(member: Member, tls: Tls) -> bytes:
    """What a nats-server shows to others."""
    context = ssl.create_default_context(cafile=tls.ca)
    context.load_cert_chain(tls.cert, tls.key)
    with (
        socket.create_connection((member.host, member.log_port), 60) as plain,
        context.wrap_socket(plain, server_hostname=member.host) as secure,
    ):
        found = secure.getpeercert(binary_form=True)
        assert found is not None
        return found


def test_logs_use_a_renewed_certificate(make: Make, authority: Authority) -> None:
    members = three()
    tls = Tls(*authority.sign("a"), authority.ca)
    server = make(members, tls=tls)
    server.start()
    wait_until(lambda: _is_reached(members[0]))  # `start` waits for the monitoring port only
    first = certificate_of_log_port(members[0], tls)
    assert first == ssl.PEM_cert_to_DER_cert(tls.cert.read_text())
    authority.sign("a")
    second = ssl.PEM_cert_to_DER_cert(tls.cert.read_text())
    assert second != first
    wait_until(lambda: certificate_of_log_port(members[0], tls) == second)


@pytest.mark.slow
@pytest.mark.usefixtures("program")
@pytest.mark.timeout(240)
def test_a_cluster_whose_nodes_use_tls(tmp_path: Path, authority: Authority) -> None:
    cert, key = authority.sign("nodes")
    files = ("--tls-cert", str(cert), "--tls-key", str(key), "--tls-ca", str(authority.ca))
    cluster = Cluster(tmp_path, *files)
    try:
        cluster.start()
        with pyesdb.open(f"{cluster.url('a')}?tls=on&tls_ca={authority.ca}", timeout=60) as db:
            db.create_store("shop").append("s", NewEvent("First"), timeout=60)  # needs other nodes
        with pyesdb.open(f"{cluster.url('b')}?tls=on&tls_ca={authority.ca}") as db:
            found = db.store("shop").read("s", consistency="linearizable", timeout=60)
            assert found.first().type == "First"
    finally:
        cluster.stop()
