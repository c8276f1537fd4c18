"""Makes PostgreSQL release the locks of a process that has frozen, or whose machine is gone.

By default, it keeps such a session until TCP's keepalive gives up, after more than two hours. All
settings end with the projection's transaction or lock, and none raises a lower limit.
"""

from functools import cache

IDLE_S = 30.0
"""PostgreSQL ends a worker's transaction that has sent no statement for this long."""
IDLE_MAX_S = 86_400.0
"""A slow handler doubles its limit, up to this."""

_KEEPALIVES = {"tcp_keepalives_idle": 30, "tcp_keepalives_interval": 10, "tcp_keepalives_count": 3}
"""A silent machine is noticed after a minute."""


def _lower(setting: str, current: str, limit: int, *, is_local: bool) -> str:
    lowest = f"least(nullif(CAST({current} AS bigint), 0), {limit})"
    return f"set_config('{setting}', CAST({lowest} AS text), {is_local})"


def _lower_keepalives(*, is_local: bool) -> list[str]:
    return [
        _lower(setting, f"current_setting('{setting}')", limit, is_local=is_local)
        for setting, limit in _KEEPALIVES.items()
    ]


READ_KEEPALIVES = "SELECT " + ", ".join(f"current_setting('{name}')" for name in _KEEPALIVES)
SET_KEEPALIVES = "SELECT " + ", ".join(_lower_keepalives(is_local=False))
"""For a session that holds a projector's lock."""
RESTORE_KEEPALIVES = "SELECT " + ", ".join(
    f"set_config('{name}', :value{index}, false)" for index, name in enumerate(_KEEPALIVES)
)


@cache
def guard(idle_s: float | None) -> str:
    """Return a condition that is always true, and limits the transaction as a side effect.

    None sets only keepalives: for a transaction that pauses while it reads the store, and for a
    connection that could not be replaced.
    """
    if idle_s is None:
        return f"(SELECT {' || '.join(_lower_keepalives(is_local=True))}) IS NOT NULL"
    setting = "idle_in_transaction_session_timeout"
    current_ms = f"1000 * extract(epoch FROM CAST(current_setting('{setting}') AS interval))"
    return (
        f"(SELECT {_lower(setting, current_ms, round(idle_s * 1000), is_local=True)}) IS NOT NULL"
    )
