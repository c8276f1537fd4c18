"""TLS between the nodes of a cluster."""

import os
import signal
import socket
import ssl
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.cluster.certificates import (
    CertificateCopy,
    Tls,
    check_tls,
    describe_if_expired,
    list_certificate_warnings,
)
from pyesdb.cluster.members import Member
from pyesdb.cluster.nats.process import find_server_pid
from pyesdb.cluster.upkeep.checks import is_log_port_open
from pyesdb.model.errors import InvalidConfig, RequestError
from pyesdb.model.results import CertificateState
from tests.support.cli.fixtures import run_here
from tests.support.cluster.authority import Authority
from tests.support.cluster.fixtures import SECRET, Make, three
from tests.support.cluster.serving import Cluster
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "authority")


def test_a_node_refuses_to_start_with_a_certificate_that_other_nodes_would_reject(
    authority: Authority,
) -> None:
    good = authority.sign("good")
    check_tls(Tls(*good, authority.ca), "127.0.0.1")
    for refused, why in (
        (Tls(*good, None), "unable to get local issuer.*the authorities of this system"),
        (Tls(*authority.sign("elsewhere", "DNS:b"), authority.ca), "not valid for '127.0.0.1'"),
        (Tls(*authority.sign("server", uses="serverAuth"), authority.ca), "purpose.*for servers"),
        (Tls(good[0], good[0], authority.ca), "as PEM files"),
        (Tls(*good, Path("none")), "none: .*No such file"),
    ):
        with pytest.raises(RequestError, match=why):
            check_tls(refused, "127.0.0.1")


@pytest.mark.parametrize(
    ("options", "why"),
    [
        ({"places": ""}, "it has no subjectAltName"),
        ({"places": "IP:127.0.0.1"}, "not valid for 'localhost'"),  # only its common name fits
        ({"kind": "ed448"}, "nats-server needs one of these keys"),
        ({"serial": "-5"}, "negative serial number"),
    ],
)
def test_a_node_rejects_the_same_certificates_as_nats_server(
    authority: Authority, options: dict[str, Any], why: str
) -> None:
    files = authority.sign("localhost", **({"places": "DNS:localhost"} | options))
    with pytest.raises(RequestError, match=why):
        check_tls(Tls(*files, authority.ca), "localhost")


@pytest.mark.parametrize(
    ("has_key_usage", "more", "why"),
    [
        (False, "", "key usage extension"),
        (True, "authorityKeyIdentifier=none", "Missing Authority Key Identifier"),
    ],
)
def test_certificates_are_checked_strictly(
    tmp_path: Path, has_key_usage: bool, more: str, why: str
) -> None:
    authority = Authority(tmp_path / "lax", has_key_usage=has_key_usage)
    tls = Tls(*authority.sign("a", more=more), authority.ca)
    with pytest.raises(RequestError, match=rf"{why}.*See docs/reference/errors\.md"):
        check_tls(tls, "127.0.0.1")
    (warning,) = check_tls(tls, "127.0.0.1", is_alone=True).warnings
    assert why in warning


def test_a_bundle_may_contain_an_authority_with_the_serial_number_zero(
    authority: Authority, tmp_path: Path
) -> None:
    """The bundles of operating systems do."""
    other, _ = authority.sign("other", serial="0")
    bundle = tmp_path / "bundle.pem"
    bundle.write_bytes(other.read_bytes() + authority.ca.read_bytes())
    assert check_tls(Tls(*authority.sign("good"), bundle), "127.0.0.1").warnings == ()


def test_a_single_node_needs_no_certificate_for_nats_server(authority: Authority) -> None:
    tls = Tls(*authority.sign("localhost", places=""), authority.ca)
    assert check_tls(tls, "localhost", is_alone=True).warnings == ()


def test_the_expiry_of_a_certificate_is_limited_by_the_authority_that_signed_it(
    tmp_path: Path,
) -> None:
    """While authorities are changed, the file has two of the same name."""
    short, long = Authority(tmp_path / "short", days=10), Authority(tmp_path / "long", days=20_000)
    both = tmp_path / "both.pem"
    both.write_text(short.ca.read_text() + long.ca.read_text())
    for authority, days in ((short, 10), (long, 15_000)):
        checked = check_tls(Tls(*authority.sign("a", days=15_000), both), "127.0.0.1")
        assert round((checked.expires - datetime.now(UTC)) / timedelta(days=1)) == days


@pytest.mark.parametrize(
    ("days", "warns", "fails"), [(31, 0, False), (29, 1, False), (-1, 0, True)]
)
def test_the_status_warns_30_days_before_the_expiry(days: int, warns: int, fails: bool) -> None:
    state = CertificateState(datetime.now(UTC) + timedelta(days=days))
    assert len(list(list_certificate_warnings({"a": state}))) == warns
    assert ("expired on" in describe_if_expired(state)) == fails


def test_only_checked_files_are_copied_for_nats_server(
    tmp_path: Path, authority: Authority, caplog: pytest.LogCaptureFixture
) -> None:
    def refuse() -> None:
        raise InvalidConfig("nats-server cannot read it")

    given = Tls(*authority.sign("a"), authority.ca)
    copy = CertificateCopy(given, "127.0.0.1", tmp_path)
    copy.make()
    first = copy.tls.cert.read_text()
    assert copy.tls.key.stat().st_mode & 0o777 == 0o600
    assert not copy.renew(lambda: None)
    for spoil in (lambda: authority.sign("a", uses="serverAuth"), given.key.unlink):
        spoil()
        caplog.clear()
        assert not copy.renew(lambda: None)
        assert not copy.renew(lambda: None)
        assert caplog.text.count("keeps its previous certificate") == 1
        assert copy.tls.cert.read_text() == first
    authority.sign("a")
    assert not copy.renew(refuse)
    assert copy.tls.cert.read_text() == first
    authority.sign("a")
    assert copy.renew(lambda: None)
    assert given.cert.read_text() in copy.tls.cert.read_text()
    copy.delete()
    assert not copy.tls.key.exists()


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ("--tls-ca ca.pem", "needs --cluster NAME"),
        ("--cluster shop --node a --nodes a=127.0.0.1 --tls-ca ca.pem", "add --tls-cert"),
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
    until(lambda: is_log_port_open(members[0]))  # `start` waits for the monitoring port only
    first = certificate_of_log_port(members[0], tls)
    assert first == ssl.PEM_cert_to_DER_cert(tls.cert.read_text())
    authority.sign("a")
    second = ssl.PEM_cert_to_DER_cert(tls.cert.read_text())
    assert second != first
    until(lambda: equals(certificate_of_log_port(members[0], tls), second))


def test_a_restarted_log_server_does_not_load_a_refused_certificate(
    make: Make, authority: Authority
) -> None:
    members = three()
    tls = Tls(*authority.sign("a"), authority.ca)
    first = ssl.PEM_cert_to_DER_cert(tls.cert.read_text())
    server = make(members, tls=tls)
    server.start()
    authority.sign("a", "DNS:elsewhere")
    pid = find_server_pid(server.folder)
    assert pid is not None
    os.kill(pid, signal.SIGKILL)
    until(
        lambda: find_server_pid(server.folder) not in (None, pid) and is_log_port_open(members[0])
    )
    assert certificate_of_log_port(members[0], Tls(*authority.sign("b"), authority.ca)) == first


@pytest.mark.long
@pytest.mark.usefixtures("program")
@pytest.mark.timeout(240)
def test_a_certificate_is_renewed_by_following_the_advice_in_the_status(
    tmp_path: Path, authority: Authority, monkeypatch: pytest.MonkeyPatch
) -> None:
    def reload_all() -> None:
        for node in nodes.values():
            node.process.send_signal(signal.SIGHUP)

    def status() -> str:
        return run_here("cluster", "status", "--url", url).out

    tls = Tls(*authority.sign("nodes", days=10), authority.ca)
    files = ("--tls-cert", str(tls.cert), "--tls-key", str(tls.key), "--tls-ca", str(tls.ca))
    cluster = Cluster(tmp_path, *files)
    url = f"{cluster.url('a')}?tls=on&tls_ca={authority.ca}"
    monkeypatch.setenv("PYESDB_TOKEN_FILE", str(cluster.secret))
    try:
        nodes = cluster.start(healthy=False)
        with pyesdb.open(url, timeout=60) as db:
            db.create_store("shop").append("s", NewEvent("Before"), timeout=60)
        assert all("in the chain expires on" in node.said for node in nodes.values())
        until(lambda: equals(status().count("renewed ones, then send SIGHUP"), 3))

        authority.sign("nodes", uses="serverAuth")
        reload_all()
        until(lambda: equals(status().count("still uses its former certificate"), 3))

        authority.sign("nodes", kind="rsa:2048")
        reload_all()
        until(lambda: "certificate" not in (said := status()) and "all is well" in said)
        renewed = ssl.PEM_cert_to_DER_cert(tls.cert.read_text())
        for member in cluster.members.values():
            until(lambda member=member: equals(certificate_of_log_port(member, tls), renewed))
        with pyesdb.open(url, timeout=60) as db:
            db.store("shop").append("s", NewEvent("After"), timeout=60)
            assert [event.type for event in db.store("shop").read("s")] == ["Before", "After"]
    finally:
        cluster.stop()


@pytest.mark.long
@pytest.mark.usefixtures("program")
@pytest.mark.timeout(240)
def test_a_cluster_replicates_over_tls(tmp_path: Path, authority: Authority) -> None:
    cert, key = authority.sign("nodes")
    files = ("--tls-cert", str(cert), "--tls-key", str(key), "--tls-ca", str(authority.ca))
    cluster = Cluster(tmp_path, *files)
    try:
        cluster.start(healthy=False)
        with pyesdb.open(f"{cluster.url('a')}?tls=on&tls_ca={authority.ca}", timeout=60) as db:
            db.create_store("shop").append("s", NewEvent("First"), timeout=60)  # needs other nodes
        with pyesdb.open(f"{cluster.url('b')}?tls=on&tls_ca={authority.ca}") as db:
            found = db.store("shop").read("s", consistency="linearizable", timeout=60)
            assert found.first().type == "First"
    finally:
        cluster.stop()
