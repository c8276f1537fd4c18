"""The certificate of a single server: what is refused, what is warned about, and reloads."""

import asyncio
import ssl
from datetime import UTC, datetime, timedelta
from functools import partial
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.model.errors import RequestError
from pyesdb.runtime.telemetry import clock
from pyesdb.server.access.rights import Identity
from pyesdb.server.app import app
from pyesdb.server.tls import Certificate
from pyesdb.wire.certificates import check_for_clients
from tests.support.cluster.authority import P256, Authority
from tests.support.server.monitoring import get, samples

pytestmark = pytest.mark.slow


@pytest.fixture
def authority(tmp_path: Path) -> Authority:
    return Authority(tmp_path / "authority")


def shown(certificate: Certificate) -> bytes:
    """The certificate that a new connection gets."""

    async def connect() -> bytes:
        client = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        client.check_hostname, client.verify_mode = False, ssl.CERT_NONE
        loop = asyncio.get_running_loop()
        server = await loop.create_server(asyncio.Protocol, "127.0.0.1", 0, ssl=certificate.context)
        async with server:
            address = server.sockets[0].getsockname()
            transport, _ = await loop.create_connection(asyncio.Protocol, *address, ssl=client)
            found = transport.get_extra_info("ssl_object").getpeercert(binary_form=True)
            transport.close()
        return found

    return asyncio.run(connect())


def der(cert: Path) -> bytes:
    return ssl.PEM_cert_to_DER_cert(cert.read_text())


def test_a_reload_replaces_the_certificate_with_any_kind_of_key(authority: Authority) -> None:
    cert, key = authority.sign("server")
    certificate = Certificate(partial(check_for_clients, cert, key))
    for kind in ("rsa:2048", "ed25519", P256):
        authority.sign("server", kind=kind)
        certificate.reload()
        assert shown(certificate) == der(cert)


def test_a_failed_reload_keeps_the_previous_certificate(authority: Authority) -> None:
    cert, key = authority.sign("server")
    certificate = Certificate(partial(check_for_clients, cert, key))
    former, expires = der(cert), certificate.state().expires
    for spoil, why in (
        (partial(authority.sign, "server", days=-1), "expired on"),
        (partial(authority.sign, "server", uses="clientAuth"), "allowed for servers"),
        (lambda: key.write_text(authority.sign("other")[1].read_text()), "KEY_VALUES_MISMATCH"),
        (partial(cert.write_text, ""), "as PEM files"),
        (cert.unlink, "No such file"),
    ):
        spoil()
        certificate.reload()
        assert why in certificate.state().refused
        assert (shown(certificate), certificate.state().expires) == (former, expires)
        with pytest.raises(RequestError, match=why):  # a start makes the same check
            check_for_clients(cert, key)
    authority.sign("server")
    certificate.reload()
    assert certificate.state().refused == ""


def test_a_certificate_that_is_not_valid_yet_is_refused(authority: Authority) -> None:
    files = authority.sign("server")
    clock.set_source(lambda: 10**18)
    try:
        with pytest.raises(RequestError, match=r"not valid before .* Check the clock"):
            check_for_clients(*files)
    finally:
        clock.set_source(None)


@pytest.mark.parametrize(
    ("options", "said"),
    [
        ({}, ""),
        ({"uses": "serverAuth", "days": 31}, ""),
        ({"days": 29}, "expires on"),
        ({"places": ""}, "no subjectAltName"),
        ({"more": "authorityKeyIdentifier=none"}, "Python clients will refuse"),
    ],
)
def test_a_defect_that_only_some_clients_refuse_is_a_warning(
    authority: Authority, caplog: pytest.LogCaptureFixture, options: dict[str, Any], said: str
) -> None:
    Certificate(partial(check_for_clients, *authority.sign("server", **options))).warn()
    assert said in caplog.text
    assert len(caplog.records) == bool(said)


def test_an_authority_in_the_file_is_checked_too(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "lax", has_key_usage=False)
    cert, key = authority.sign("server")
    cert.write_text(key.read_text() + cert.read_text() + authority.ca.read_text())
    (warning,) = check_for_clients(cert, cert).warnings
    assert "Python clients will refuse" in warning


def test_the_expiry_is_a_metric(authority: Authority, tmp_path: Path) -> None:
    certificate = Certificate(partial(check_for_clients, *authority.sign("server")))
    with pyesdb.open(tmp_path / "data") as db:
        application = app(db, lambda _: Identity("operator"))
        application.service.shared.meter.certificate = certificate.state
        for days in (5, 90):
            authority.sign("server", days=days)
            certificate.reload()
            _, answer = asyncio.run(get(application, "/metrics"))
            seconds = samples(answer)["pyesdb_certificate_expiry_timestamp_seconds",]
            left = datetime.fromtimestamp(seconds, UTC) - datetime.now(UTC)
            assert round(left / timedelta(days=1)) == days
        application.close()


@pytest.mark.parametrize(
    "extension",
    [
        "basicConstraints=CA:FALSE,pathlen:0",
        "basicConstraints=DER:30:03:01:01:00",  # it encodes the default, which DER forbids
        "keyUsage=digitalSignature,encipherOnly",
    ],
)
def test_an_irregular_extension_is_accepted_if_openssl_accepts_it(
    authority: Authority, extension: str
) -> None:
    cert, key = authority.sign("server", days=10, more=extension)
    certificate = Certificate(partial(check_for_clients, cert, key))
    assert shown(certificate) == der(cert)
    assert (certificate.state().expires - datetime.now(UTC)).days == 9


def test_a_certificate_may_have_the_label_of_a_trust_store(authority: Authority) -> None:
    cert, key = authority.sign("server")
    expires = check_for_clients(cert, key).expires
    cert.write_text(cert.read_text().replace(" CERTIFICATE-", " TRUSTED CERTIFICATE-"))
    assert check_for_clients(cert, key).expires == expires
