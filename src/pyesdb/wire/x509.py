"""Reads the few fields of X.509 certificates (RFC 5280) that the checks of a server need.

The `ssl` module exposes these fields only for a verified certificate, and never exposes the key
type. OpenSSL, not this module, decides whether a certificate is trusted.
"""

import re
from base64 import b64decode
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from typing import NamedTuple

_PEM = re.compile(rb"-----BEGIN (?:TRUSTED |X509 )?CERTIFICATE-----([^-]*)-----END")
_OID, _UTC_TIME, _VERSION, _EXTENSIONS = 0x06, 0x17, 0xA0, 0xA3
"""DER tags."""
_SUBJECT_KEY_ID, _ALT_NAMES, _AUTHORITY_KEY_ID = b"\x55\x1d\x0e", b"\x55\x1d\x11", b"\x55\x1d\x23"
_KEYS = {
    bytes.fromhex("2a864886f70d010101"): "RSA",
    bytes.fromhex("2b6570"): "Ed25519",
    bytes.fromhex("2a8648ce3d030107"): "P-256",
    bytes.fromhex("2b81040022"): "P-384",
    bytes.fromhex("2b81040023"): "P-521",
}
"""The key types that both OpenSSL and Go support in TLS, by the OID of the algorithm or curve."""
COMMON_KEYS = tuple(_KEYS.values())


class X509(NamedTuple):
    """The certificate fields that the server's checks need."""

    serial: int
    issuer: bytes
    subject: bytes
    not_before: datetime
    not_after: datetime
    key: str
    """One of COMMON_KEYS, or "" for any other kind."""
    has_alt_names: bool
    key_id: bytes
    authority_key_id: bytes
    """The whole extension, which contains the `key_id` of the issuer; empty if it is missing."""

    @property
    def is_self_issued(self) -> bool:
        """True if the certificate is its own issuer, and so ends its chain."""
        return self.issuer == self.subject

    def is_issued_by(self, other: "X509") -> bool:
        """True if this certificate names `other` as its issuer. The signature is not checked."""
        has_key = not self.authority_key_id or other.key_id in self.authority_key_id
        return self.issuer == other.subject and has_key


def parse(pem: bytes) -> list[X509]:
    """Parse the certificates in a PEM file, in order. Raises ValueError."""
    try:
        return [_parse_certificate(b64decode(body)) for body in _PEM.findall(pem)]
    except IndexError:
        raise ValueError("a certificate is incomplete") from None


def build_chain(leaf: X509, others: Sequence[X509]) -> list[X509]:
    """Build a certificate's chain from `others`. A renewed issuer replaces the old issuer."""
    chain = [leaf]
    while not chain[-1].is_self_issued:
        issuers = [cert for cert in others if cert not in chain and chain[-1].is_issued_by(cert)]
        if not issuers:
            break
        chain.append(max(issuers, key=lambda cert: cert.not_after))
    return chain


def _parse_certificate(der: bytes) -> X509:
    signed = _parse_values(_parse_values(der)[0])[0]
    fields = [(tag, value) for tag, value in _iter_der(signed) if tag != _VERSION]
    serial, _, issuer, validity, subject, public_key = [value for _, value in fields[:6]]
    not_before, not_after = [_parse_time(tag, value) for tag, value in _iter_der(validity)]
    oids = [value for tag, value in _iter_der(_parse_values(public_key)[0]) if tag == _OID]
    sequences = [_parse_values(value)[0] for tag, value in fields[6:] if tag == _EXTENSIONS]
    extensions = {
        parts[0]: parts[-1] for parts in map(_parse_values, _parse_values(b"".join(sequences)))
    }
    return X509(
        int.from_bytes(serial, signed=True),
        issuer,
        subject,
        not_before,
        not_after,
        _KEYS.get(oids[-1], ""),
        _ALT_NAMES in extensions,
        b"".join(_parse_values(extensions.get(_SUBJECT_KEY_ID, b""))),
        extensions.get(_AUTHORITY_KEY_ID, b""),
    )


def _parse_time(tag: int, value: bytes) -> datetime:
    text = value.decode("ascii")
    if tag == _UTC_TIME:  # a two-digit year is between 1950 and 2049
        text = ("19" if text >= "50" else "20") + text
    return datetime.strptime(text, "%Y%m%d%H%M%S%z").astimezone(UTC)


def _parse_values(der: bytes) -> list[bytes]:
    return [value for _, value in _iter_der(der)]


def _iter_der(der: bytes) -> Iterator[tuple[int, bytes]]:
    """Yield the tag and content of each DER element."""
    at = 0
    while at < len(der):
        tag, length = der[at], der[at + 1]
        at += 2
        if length & 0x80:  # the other bits are the size of the length field
            size = length & 0x7F
            length = int.from_bytes(der[at : at + size])
            at += size
        yield tag, der[at : at + length]
        at += length
