"""The certificate authority of `pyesdb cluster init`, which signs the nodes' certificates.

The certificates have every extension that VERIFY_X509_STRICT requires, which is Python's
default. Only this module of the package imports `cryptography`.
"""

import re
from collections.abc import Iterable
from datetime import datetime, timedelta
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple, Self

from cryptography import x509
from cryptography.exceptions import InvalidSignature, UnsupportedAlgorithm
from cryptography.hazmat.primitives import hashes, serialization
from cryptography.hazmat.primitives.asymmetric import ec, rsa
from cryptography.x509.oid import ExtendedKeyUsageOID, NameOID

from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import RequestError
from pyesdb.runtime.telemetry.clock import now_us

Key = ec.EllipticCurvePrivateKey | rsa.RSAPrivateKey
Certificate = x509.Certificate

LIFETIME = timedelta(days=3650)
"""The lifetime of the authority's certificate. It is longer if a node's certificate needs that."""
_CLOCK_SKEW = timedelta(hours=1)
"""A certificate is backdated by this time, because the signing machine's clock may be ahead."""
_DNS_NAME = re.compile(r"(?=.{1,253}\Z)([a-z0-9_-]{1,63}\.)*(?![0-9]+\Z)[a-z0-9_-]{1,63}\Z")


class Authority(NamedTuple):
    """A private key and its self-signed certificate."""

    key: Key
    certificate: Certificate

    @classmethod
    def create(cls, key: Key, cluster: str, until: datetime) -> Self:
        """Create the authority of a cluster, valid at least until the given time."""
        key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
        return cls(key, _sign_authority(key, _build_subject(cluster), key_id, until))

    def renew(self, until: datetime) -> Authority:
        """Return an authority that passes strict checks until `until`; this one, if it suffices.

        The key, its id and the name stay the same, so the old and the new certificate verify the
        same signatures. The new one can therefore be distributed in any order.
        """
        certificate = self.certificate
        has_usage = any(each.oid == x509.KeyUsage.oid for each in certificate.extensions)
        if has_usage and certificate.not_valid_after_utc >= until:
            return self
        renewed = _sign_authority(self.key, certificate.subject, self._to_key_id(), until)
        return Authority(self.key, renewed)

    def sign(
        self, key: Key, cluster: str, node: str, hosts: Iterable[str], until: datetime
    ) -> Certificate:
        """Sign the certificate of a node, which is both a server and a client of other nodes."""
        purposes = [ExtendedKeyUsageOID.SERVER_AUTH, ExtendedKeyUsageOID.CLIENT_AUTH]
        key_id = x509.SubjectKeyIdentifier.from_public_key(key.public_key())
        issuer_id = x509.AuthorityKeyIdentifier.from_issuer_subject_key_identifier(
            self._to_key_id()
        )
        return (
            _begin_certificate(key, _build_subject(cluster, node), self.certificate.subject, until)
            .add_extension(x509.BasicConstraints(ca=False, path_length=None), critical=True)
            .add_extension(_build_key_usage(is_authority=False), critical=True)
            .add_extension(x509.ExtendedKeyUsage(purposes), critical=False)
            .add_extension(x509.SubjectAlternativeName(to_alt_names(hosts)), critical=False)
            .add_extension(key_id, critical=False)
            .add_extension(issuer_id, critical=False)
            .sign(self.key, hashes.SHA256())
        )

    def _to_key_id(self) -> x509.SubjectKeyIdentifier:
        for extension in self.certificate.extensions:
            if isinstance(extension.value, x509.SubjectKeyIdentifier):
                return extension.value
        return x509.SubjectKeyIdentifier.from_public_key(self.key.public_key())


def generate_key() -> Key:
    """Generate a key of the type that nats-server, OpenSSL and browsers all accept."""
    return ec.generate_private_key(ec.SECP256R1())


def read_key(path: Path) -> Key:
    """Read a private key. Raises RequestError, OSError."""
    try:
        key = serialization.load_pem_private_key(path.read_bytes(), None)
    except ValueError, TypeError, UnsupportedAlgorithm:
        key = None
    if not isinstance(key, Key):
        raise RequestError(
            f"{path} is not an EC or RSA key in PEM format without a password. Nothing was "
            "changed. Restore the file from your copy."
        )
    return key


def read_certificate(path: Path) -> Certificate | None:
    """Return a file's only certificate. None if it is missing or has other content."""
    try:
        (certificate,) = x509.load_pem_x509_certificates(path.read_bytes())
    except FileNotFoundError, ValueError:
        return None
    return certificate


def to_pem(value: Key | Certificate) -> str:
    """Encode a private key or a certificate."""
    pem = serialization.Encoding.PEM
    if isinstance(value, Certificate):
        return value.public_bytes(pem).decode()
    plain = serialization.NoEncryption()
    return value.private_bytes(pem, serialization.PrivateFormat.PKCS8, plain).decode()


def is_signed_by(certificate: Certificate, issuer: Certificate) -> bool:
    """True if the certificate has the issuer's name and signature."""
    try:
        certificate.verify_directly_issued_by(issuer)
    except ValueError, TypeError, InvalidSignature:
        return False
    return True


def has_key(certificate: Certificate, key: Key) -> bool:
    """True if the certificate belongs to this private key."""
    return certificate.public_key() == key.public_key()


def has_hosts(certificate: Certificate, hosts: Iterable[str]) -> bool:
    """True if the certificate names exactly these hosts."""
    wanted = set(to_alt_names(hosts))
    return any(
        isinstance(extension.value, x509.SubjectAlternativeName) and set(extension.value) == wanted
        for extension in certificate.extensions
    )


def to_alt_names(hosts: Iterable[str]) -> list[x509.GeneralName]:
    """Convert DNS names and IP addresses for a certificate. Raises RequestError."""
    return list(dict.fromkeys(map(_to_alt_name, hosts)))


def _to_alt_name(host: str) -> x509.GeneralName:
    if host.isascii() and _DNS_NAME.match(host.lower()):
        return x509.DNSName(host.lower())
    try:
        if "%" not in host:  # the scope of an IPv6 address is valid only on one machine
            return x509.IPAddress(ip_address(host))
    except ValueError:
        pass
    raise RequestError(
        f"A certificate cannot name {host!r:.80}. Use an IP address without a scope, or a DNS name "
        "in ASCII without a port or a final dot."
    )


def _sign_authority(
    key: Key, name: x509.Name, key_id: x509.SubjectKeyIdentifier, until: datetime
) -> Certificate:
    return (
        _begin_certificate(key, name, name, max(until, to_datetime(now_us()) + LIFETIME))
        .add_extension(x509.BasicConstraints(ca=True, path_length=None), critical=True)
        .add_extension(_build_key_usage(is_authority=True), critical=True)
        .add_extension(key_id, critical=False)
        .sign(key, hashes.SHA256())
    )


def _begin_certificate(
    key: Key, subject: x509.Name, issuer: x509.Name, until: datetime
) -> x509.CertificateBuilder:
    return (
        x509.CertificateBuilder()
        .subject_name(subject)
        .issuer_name(issuer)
        .public_key(key.public_key())
        .serial_number(x509.random_serial_number())
        .not_valid_before(to_datetime(now_us()) - _CLOCK_SKEW)
        .not_valid_after(until)
    )


def _build_subject(cluster: str, node: str | None = None) -> x509.Name:
    """Return the subject of a node or of the authority. No node name contains a space."""
    return x509.Name(
        [
            x509.NameAttribute(NameOID.ORGANIZATION_NAME, cluster),
            x509.NameAttribute(NameOID.COMMON_NAME, node or "PyESDB authority"),
        ]
    )


def _build_key_usage(*, is_authority: bool) -> x509.KeyUsage:
    return x509.KeyUsage(
        digital_signature=not is_authority,
        key_cert_sign=is_authority,
        crl_sign=is_authority,
        content_commitment=False,
        key_encipherment=False,
        data_encipherment=False,
        key_agreement=False,
        encipher_only=False,
        decipher_only=False,
    )
