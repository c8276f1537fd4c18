"""The one-time link that logs a terminal's user in to the console."""

import hmac
import secrets
import time
from collections.abc import Callable

from pyesdb.model.access import digest_of

VALID_S = 300.0


class LoginLink:
    """Issues one-time codes that substitute for the local token. Only the newest code is valid."""

    def __init__(self, show: Callable[[str], None] | None = None) -> None:
        """`show` prints a later link where the first one was printed."""
        self._show, self._console = show, ""
        self._digest, self._expires = b"", 0.0

    def issue(self, console: str) -> str:
        """Return a new login link. `console` is the console's URL, which ends with a slash."""
        self._console = console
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

    def renew(self) -> bool:
        """Print a new link, unless the last one is still valid. False if none can be printed.

        So a request with a wrong code can neither invalidate a link nor flood the terminal.
        """
        if self._show is None or not self._console:
            return False
        if not self._digest or time.monotonic() > self._expires:
            try:
                self._show(f"console (one login, within 5 minutes): {self.issue(self._console)}")
            except OSError:  # the terminal is closed
                self._show = None
        return self._show is not None
