"""Checks the certificate and the certificate authority that a node uses for TLS between nodes."""

import time
from collections.abc import Callable, Iterator, Mapping
from math import inf
from pathlib import Path
from typing import NamedTuple

from pyesdb.cluster.private_files import write_private
from pyesdb.cluster.remedies import Remedy
from pyesdb.model.errors import PyesdbError, RequestError
from pyesdb.model.results import CertificateState
from pyesdb.platform.files import remove_file
from pyesdb.runtime.telemetry.log import cluster_logger as logger
from pyesdb.wire.certificates import ValidCertificate, check_for_nodes, describe_expiry, has_expired

RETRY_S = 10.0
"""How often to recheck rejected TLS files, because a certificate may not have been valid yet."""


class Tls(NamedTuple):
    """The TLS files with which the nodes of a cluster authenticate to each other."""

    cert: Path
    key: Path
    """The private key. It may be in the same file as the certificate."""
    ca: Path | None
    """The CA file; None means the system's trust store."""


def check_tls(tls: Tls, host: str, *, is_alone: bool = False) -> ValidCertificate:
    """Check that other nodes accept the certificate for a host; raises RequestError."""
    return check_for_nodes(tls.cert, tls.key, tls.ca, host, is_alone=is_alone)


def describe_if_expired(state: CertificateState | None) -> str:
    """Return the problem message if a node's certificate has expired, or else ""."""
    return describe_expiry(state.expires) if state and has_expired(state.expires) else ""


def list_certificate_warnings(states: Mapping[str, CertificateState]) -> Iterator[str]:
    """Yield the certificate warnings for `pyesdb cluster status`. `states` is keyed by node."""
    for node, state in states.items():
        if not has_expired(state.expires) and (warning := describe_expiry(state.expires)):
            yield f"node {node}: {warning}"
        if state.refused:
            yield (
                f"node {node} still uses its former certificate, and would not start with the new "
                f"files. {Remedy.CORRECT_CERTIFICATE}. The reason: {state.refused}"
            )


class CertificateCopy:
    """A validated copy of a node's certificate, key and CA file, for its nats-server to read.

    The server rereads these files at every restart and configuration reload. If the server read the
    operator's files directly, it could load a certificate that the node has refused.
    """

    def __init__(self, source: Tls, host: str, folder: Path) -> None:
        self._source, self._host = source, host
        pem = folder / "certificate.pem"  # one file, so certificate and key change atomically
        self.tls = Tls(pem, pem, None if source.ca is None else folder / "authority.pem")
        self._copied_texts: dict[Path, str] = {}
        self._refused: dict[Path, str] | None = None
        self._retry_at = -inf

    def make(self) -> None:
        """Check the files and copy them. Raises RequestError."""
        texts = self._read()
        check_tls(self._source, self._host)
        if texts != self._read():
            raise RequestError(f"{self._source.cert} changed while it was checked. Try again.")
        self._write_copy(texts)

    def renew(self, validate: Callable[[], object]) -> bool:
        """Copy the files if they have changed and pass the check. Return True if they were copied.

        `validate` raises an error if nats-server cannot read the new copy.
        """
        texts, previous = self._read(), self._copied_texts
        if texts == previous or (texts == self._refused and time.monotonic() < self._retry_at):
            return False
        try:
            self.make()
            validate()
        except PyesdbError as error:
            if self._copied_texts != previous:
                self._write_copy(previous)
            if texts != self._refused:
                logger.warning("nats-server keeps its previous certificate: %s", error)
            self._refused, self._retry_at = texts, time.monotonic() + RETRY_S
            return False
        return True

    def delete(self) -> None:
        """Delete the copy, so that no private key remains in the directory of a stopped node."""
        for file in self._copied_texts:
            remove_file(file, missing_ok=True)

    def _read(self) -> dict[Path, str]:
        """Read the operator's files, and return their texts by destination path."""
        cert, key, ca = self._source
        texts = {self.tls.cert: "\n".join([_read_pem(file) for file in dict.fromkeys((cert, key))])}
        if ca is not None and self.tls.ca is not None:
            texts[self.tls.ca] = _read_pem(ca)
        return texts

    def _write_copy(self, texts: dict[Path, str]) -> None:
        for file, text in texts.items():
            write_private(file, text)
        self._copied_texts = texts


def _read_pem(file: Path) -> str:
    try:
        return file.read_text("ascii", "ignore")
    except OSError:
        return ""  # `check_tls` reports the error
