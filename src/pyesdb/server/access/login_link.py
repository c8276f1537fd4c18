"""The one-time link that logs a terminal's user in to the console."""

from __future__ import annotations

import hmac
import secrets
import time

from pyesdb.model.access import digest_of

VALID_S = 300.0


class LoginLink:
    """Issues one-time codes that substitute for the local token. Only the newest code is valid."""

    def __init__(self) -> None:
        self._digest, self._expires = b"", 0.0

    def issue(self, console: str) -> str:
        """Return a new login link. `console` is the console's URL, which ends with a slash."""
        code = secrets.token_urlsafe(18)
        self._digest, self._expires = digest_of(code), time.monotonic() + VALID_S
        return f"{console}login?code={code}"

    def redeem(self, code: str) -> bool:
        """Return True if the code is valid, and invalidate it."""
        is_expired = time.monotonic() > self._expires
        if is_expired or not hmac.compare_digest(digest_of(code), self._digest):
            return False
        self._digest = b""
        return True
