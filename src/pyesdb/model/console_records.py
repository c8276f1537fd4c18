"""The catalog's streams that the console writes.

`$action-<store>` audits the actions inside a store. `$session-<token>` records logouts in a
cluster, because all of its nodes accept the same cookies.
"""

ACTION_PREFIX, SESSION_PREFIX = "$action-", "$session-"
LOGGED_OUT = "LoggedOut"
LOGOUTS_MAX = 1000
"""Caps a token's unexpired logouts, so that a reader cannot fill the memory or the disk."""


class Logouts:
    """Sessions that logged out before their cookies expire. One thread writes; any may read."""

    def __init__(self) -> None:
        self._expiries: dict[str, dict[str, int]] = {}

    def add(self, token: str, session: str, until: int, now: int) -> None:
        """Record a logout until `until` (microseconds). `token` is the token's name."""
        self._expiries[token] = self._unexpired_logouts(token, now) | {session: until}

    def refuses(self, token: str, session: str, now: int) -> bool:
        """True if the session has logged out, or its token has reached `LOGOUTS_MAX`."""
        sessions = self._unexpired_logouts(token, now)
        return session in sessions or len(sessions) >= LOGOUTS_MAX

    def _unexpired_logouts(self, token: str, now: int) -> dict[str, int]:
        return {id_: until for id_, until in self._expiries.get(token, {}).items() if until > now}
