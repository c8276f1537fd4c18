"""Holds the TLS certificate of a running server, and reloads it on SIGHUP."""

import ssl
from collections.abc import Callable, Sequence
from typing import Any

from pyesdb.model.errors import RequestError
from pyesdb.model.results import CertificateState
from pyesdb.runtime.telemetry.log import server_logger as logger
from pyesdb.wire.certificates import ValidCertificate, describe_expiry


class _SwitchingContext(ssl.SSLContext):
    """A TLS context that delegates each new connection to the most recently loaded context.

    A listening socket cannot change its context, and a context keeps one certificate per key type.
    After a change of key type, a reused context would therefore still offer the old certificate.
    """

    current: ssl.SSLContext
    protocols: Sequence[str] = ()
    """The protocols to offer in each handshake (ALPN), the preferred one first."""

    def wrap_bio(self, *args: Any, **kwargs: Any) -> ssl.SSLObject:
        """Wrap a new asyncio connection with the current context."""
        if self.protocols:
            self.current.set_alpn_protocols(self.protocols)
        return self.current.wrap_bio(*args, **kwargs)


class Certificate:
    """The certificate that the server presents to new connections.

    `load` reads and checks the files, at startup and at each reload. Raises RequestError.
    """

    def __init__(self, load: Callable[[], ValidCertificate]) -> None:
        self._load = load
        self._certificate = load()
        self._reload_error = ""
        self.context = _SwitchingContext(ssl.PROTOCOL_TLS_SERVER)
        self.context.current = self._certificate.context

    def state(self) -> CertificateState:
        """Return the certificate's expiry, and the error of the last reload."""
        return CertificateState(self._certificate.expires, self._reload_error)

    def reload(self) -> None:
        """Reread the files. If they fail the check, keep the current certificate."""
        try:
            self._certificate = self._load()
        except RequestError as error:
            self._reload_error = str(error)
            logger.error("The previous certificate stays in use: %s", error)
            return
        self._reload_error = ""
        self.context.current = self._certificate.context
        logger.info("The certificate was read again.")
        self.warn()

    def warn(self) -> None:
        """Log each reason why clients refuse the certificate now, or will refuse it soon."""
        for warning in self._certificate.warnings:
            logger.warning("%s", warning)
        if warning := describe_expiry(self._certificate.expires):
            logger.warning("This server: %s", warning)
