"""What a checkpoint records about its store's rows, for the time after the tenant has left.

An application often deletes a tenant's own row together with its store. A `value=` function then
fails, and a path leads nowhere. An older release may drop these records, so their absence proves
nothing.
"""

from contextlib import suppress

from msgspec.structs import replace

import pyesdb
from pyesdb.projections.checkpoints.checkpoint import Checkpoint, CheckpointRow
from pyesdb.projections.checkpoints.losses import Losses, Traces
from pyesdb.projections.owned.resolving import resolve_rows
from pyesdb.projections.owned.rows import OwnedRows
from pyesdb.projections.ownership import Ownership

_DECODERS = {"b": bytes.fromhex, "i": int, "f": float, "s": str}


def _encode(value: object) -> str:
    """Keep the type, because SQLite does not always convert between types."""
    if isinstance(value, bytes):
        return f"b{value.hex()}"
    if isinstance(value, int):
        return f"i{int(value)}"
    return f"f{value}" if isinstance(value, float) else f"s{value}"


def add_traces(losses: Losses, rows: OwnedRows, *, has_rows: bool) -> Losses:
    """Return the checkpoint's record with the store's current values."""
    tables = [table for table in rows.tables if table.declaration.value]
    values = tuple((table.declaration.key, _encode(table.value)) for table in tables)
    return replace(losses, traces=Traces(values, losses.traces.has_had_rows or has_rows))


def lacks_traces(ownership: Ownership, losses: Losses) -> bool:
    """Whether a removal may need a record that is missing. A plain column needs none."""
    for owned in ownership.owned:
        if owned.value and owned.key not in dict(losses.traces.values):
            return True
        if len(owned.path) > 1 and not losses.traces.has_had_rows:
            return True
    return False


async def resolve_recorded_rows(
    ownership: Ownership, checkpoint: Checkpoint, row: CheckpointRow | None
) -> OwnedRows:
    """Like `resolve_rows`, by the values with which the rows were built."""
    if row is None or not row.losses.traces.values:
        return await resolve_rows(ownership, checkpoint)
    # A new tenant may have got a freed number. It has started only if no row had that number.
    others = await checkpoint.read_handled(checkpoint.name)
    taken = {
        pair
        for other in others
        if other.history.began > row.history.began
        for pair in other.losses.traces.values
    }
    values = {
        key: None if (key, text) in taken else _DECODERS[text[0]](text[1:])
        for key, text in row.losses.traces.values
    }
    rows = await resolve_rows(ownership, checkpoint, values)
    if None not in values.values() and not await rows.exist():
        with suppress(pyesdb.RequestError):  # a migration may have renumbered the tenants
            return await resolve_rows(ownership, checkpoint)
    return rows
