"""Creates the persistent subscriptions of the source whose state is completely known."""

from typing import Any

import pyesdb
from pyesdb.transfer.kurrent.positions import position_from_kurrentdb
from pyesdb.transfer.results import ImportedGroup

_GENERATION = "imported"
"""Marks a group that no client has updated."""


def import_group(store: pyesdb.Store, source: str, given: Any) -> ImportedGroup:
    """Create or update one group, or say why not. `given` is the client's `SubscriptionInfo`."""
    stream, checkpoint = given.event_source, given.last_checkpointed_event_position
    start = _number(given.start_from) if _number(checkpoint) is None else _number(checkpoint)
    if start is not None and _number(checkpoint) is not None and stream != "$all":
        start += 1
    if stream == "$all":
        reason = "KurrentDB does not report its filter. Create it again"
        if start is not None and start <= (store.tracked(source) or 0):
            after = position_from_kurrentdb(store, start, source_id=source)
            reason += f", at commit position {after}"
    elif stream.startswith("$"):
        reason = "The revisions of its system stream do not carry over. Create it again"
    elif given.parked_message_count:
        reason = "It has parked events. Replay them, and repeat the import"
    elif given.connections or given.total_in_flight_messages:
        reason = "It has consumers. Stop them, and repeat the import"
    elif start is None:
        reason = "It began at the end of its stream, and has no checkpoint. Create it again"
    else:
        reason = _create(store, given, start)
    return ImportedGroup(stream, given.group_name, checkpoint, not reason, reason and f"{reason}.")


def _number(text: str) -> int | None:
    """Parse a revision, or a position such as C:12/P:12. The end, -1, is None."""
    digits = text.removeprefix("C:").partition("/")[0]
    return int(digits) if digits.isascii() and digits.isdigit() and int(digits) < 2**62 else None


def _create(store: pyesdb.Store, given: Any, start: int) -> str:
    """Return why the group was not created, or nothing."""
    try:
        from pyesdb.server.kurrent.filters import Selection
        from pyesdb.server.kurrent.group import Group, Settings, group_of
    except ImportError:
        return 'Install "pyesdb[kurrent]", and repeat the import'
    settings = Settings(
        strategy=given.consumer_strategy,
        resolve_links=given.resolve_links,
        timeout_ms=round(given.message_timeout * 1000),
        max_retries=given.max_retry_count,
        max_subscribers=given.max_subscriber_count,
        extra_statistics=given.extra_statistics,
        checkpoint_after_ms=round(given.checkpoint_after * 1000),
        min_checkpoint_count=given.min_checkpoint_count,
        max_checkpoint_count=given.max_checkpoint_count,
        live_buffer_size=given.live_buffer_size,
        read_batch_size=given.read_batch_size,
        history_buffer_size=given.history_buffer_size,
    )
    if "::" in given.group_name:
        return "Its name has two adjacent colons. Create it under another name"
    try:
        events = store.read(given.event_source, from_version=start, limit=1, missing_ok=True)
        first = events.first()
        after = events.head if first is None else first.position - 1
        names = given.event_source, given.group_name
        group = Group(*names, start, settings, Selection(), _GENERATION, after, first_version=start)
        try:
            info = store.subscription_info(group.name)
        except pyesdb.SubscriptionNotFound:
            info = None
        if info is not None:
            old = group_of(info)
            if old is None or old.generation != _GENERATION or info.position > old.after:
                return "It is already in use in the target, and was not changed"
            if (old.start, old.settings) == (start, settings):
                return ""
            store.remove_subscription(group.name)
        options = group.subscription_settings()
        store.save_subscription(
            group.name, group.selector(), after=after, custom=group.custom(), **options
        )
    except (pyesdb.RequestError, pyesdb.StreamTombstoned) as error:
        return f"The store refused it: {str(error).rstrip('.')}"
    return ""
