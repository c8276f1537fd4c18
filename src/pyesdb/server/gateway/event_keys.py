"""Appends with per-event deduplication, for CloudEvents and the KurrentDB protocol."""

# pyright: reportPrivateUsage=false

from __future__ import annotations

from typing import TYPE_CHECKING

from pyesdb.api import appending
from pyesdb.model.commands import with_keys

if TYPE_CHECKING:
    from uuid import UUID

    from pyesdb.api.aio.store import AsyncStore
    from pyesdb.model.appends import Append
    from pyesdb.model.commands import EventKeys
    from pyesdb.model.results import AppendManyResult


async def append_with_keys(
    store: AsyncStore,
    parts: list[Append],
    keys: EventKeys,
    command_id: UUID | None = None,
    timeout_s: float | None = None,
) -> AppendManyResult:
    """Like `append_many`, but skip events already stored. Needs `Handle.has_event_keys`."""
    command = with_keys(appending.append_many(store._place, parts, None, command_id, None), keys)
    outcome = await store._submit(command, timeout_s)
    return appending.to_result(command, outcome, store._binding.last.token())
