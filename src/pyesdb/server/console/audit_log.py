"""The audit entries of actions inside a store, such as the deletion of a stream.

A scavenge or a purge must erase names, but leaves the audit intact. An entry therefore refers to a
stream by the position of its last event, and to a subscription by its number.
"""

from collections import Counter

from pyesdb.model.calls import browsing as b
from pyesdb.model.console_records import ACTION_PREFIX
from pyesdb.model.errors import PyesdbError, RateLimited
from pyesdb.model.events import RecordedEvent
from pyesdb.model.selectors import select
from pyesdb.runtime.telemetry import clock
from pyesdb.runtime.telemetry.log import server_logger as logger
from pyesdb.server.console.routes import ActionResult
from pyesdb.server.console.visit import Visit

FIELDS = ("events", "last_event", "before_version", "version", "position", "new_position")
"""The numeric fields of an entry that the audit page shows."""
ENTRIES_PER_DAY_MAX = 1000
_DAY_S = 86_400


class AuditQuota:
    """Limits the audit entries of each token, because no store's quota covers the catalog."""

    def __init__(self) -> None:
        self._day = 0
        self._entries = Counter[str]()

    def check(self, token: str) -> None:
        """Raise RateLimited if the token with this name has used up today's entries."""
        day, second = divmod(clock.now_us() // 1_000_000, _DAY_S)
        if day != self._day:
            self._day = day
            self._entries.clear()
        if self._entries[token] >= ENTRIES_PER_DAY_MAX:
            raise RateLimited(
                f"This token has run {ENTRIES_PER_DAY_MAX:,} audited actions today, so nothing was "
                "changed. Use the HTTP API, or a token with the right 'manage'.",
                retry_after=_DAY_S - second,
            )

    def count(self, token: str) -> None:
        """Count one audit entry against a token's daily limit."""
        self._entries[token] += 1


async def stream(visit: Visit, name: str, **details: object) -> dict[str, object]:
    """Return the data of an entry about a stream."""
    page = await visit.ask(b.Previews(select.stream(name), limit=1, data_bytes=0, system=True))
    return details | ({"last_event": page.events[0].position} if page.events else {})


def subscription(state: b.SubscriptionState, **details: object) -> dict[str, object]:
    """Return the data of an entry about a subscription."""
    return details | {"subscription": state.number, "position": state.info.position}


async def record_action(visit: Visit, result: ActionResult) -> ActionResult:
    """Write the entry of a finished action. On failure, add a warning to its message."""
    if result.audit is None:
        return result
    kind, data = result.audit
    try:
        data = data | {"incarnation": (await visit.handle.backend(visit.store_id)).incarnation}
        await visit.handle.record(ACTION_PREFIX + visit.store_id, kind, data)
    except PyesdbError as error:
        user = visit.handle.identity.name
        logger.warning("The audit may lack %s in %s by %s: %s", kind, visit.store_id, user, error)
        return result._replace(message=f"{result.message} The audit may lack this action.")
    return result


async def resolve_names(visit: Visit, entries: list[RecordedEvent]) -> dict[int, tuple[str, str]]:
    """Map each entry's position to the kind and name of its object, if that object exists."""
    actions = [entry for entry in entries if entry.stream == ACTION_PREFIX + visit.store_id]
    if not actions:
        return {}
    states = await visit.ask(b.SubscriptionStates(limit=b.ROWS_MAX))
    subscriptions = {state.number: state.info.name for state in states.subscriptions}
    incarnation = (await visit.handle.backend(visit.store_id)).incarnation
    objects: dict[int, tuple[str, str]] = {}
    for entry in actions:
        data = entry.json()
        if data["incarnation"] != incarnation:
            continue
        if name := subscriptions.get(data.get("subscription")):
            objects[entry.position] = "subscription", name
        elif position := data.get("last_event"):
            query = b.Previews(after=position - 1, before=position + 1, data_bytes=0, system=True)
            for event in (await visit.ask(query)).events:
                objects[entry.position] = "stream", event.stream
    return objects
