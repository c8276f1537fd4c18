"""Compares a store's last erasures with those that its rows reflect. This performs no I/O."""

from collections.abc import Mapping

from msgspec.structs import replace

import pyesdb
from pyesdb.model.erasures import ErasureTimes, find_erasure_times
from pyesdb.projections.checkpoints.checkpoint import CheckpointRow
from pyesdb.projections.checkpoints.losses import NEVER_ERASED, WAS_ERASED, Losses
from pyesdb.projections.declaration import BaseProjection


def find_erasures(
    declared: BaseProjection, by_type: Mapping[bytes, ErasureTimes] | None
) -> ErasureTimes:
    """Return the last erasures of the types that are both selected and handled."""
    if not by_type:
        return NEVER_ERASED
    selected = find_erasure_times(by_type, declared.selector())
    types = declared.selection().types
    if types is None:
        return selected
    handled = find_erasure_times(by_type, pyesdb.select.event_type(*types))
    changed = min(selected.changed, handled.changed)
    return ErasureTimes(changed, min(selected.archived, handled.archived))


def has_new_erasure(row: CheckpointRow, times: ErasureTimes) -> bool:
    """Whether the rows may have erased data, and the checkpoint does not record that yet."""
    return times.is_after(row.losses.erasures) and row.handled.position > 0


def add_erasures(declared: BaseProjection, row: CheckpointRow, times: ErasureTimes) -> Losses:
    """Return a row's losses after the store's erasures. Neither kind stops the projection.

    A stream may have been erased only to archive it, so an operator decides about its rows.
    """
    losses = row.losses
    if not has_new_erasure(row, times):
        return losses
    known = losses.erasures
    is_changed = times.changed > known.changed
    is_automatic = declared.auto_rebuild and declared.can_rebuild
    if is_changed and is_automatic:
        losses = losses.with_outdated(WAS_ERASED)
    if times.archived > known.archived or (is_changed and not is_automatic):
        losses = replace(losses, has_erased_data=True)
    latest = ErasureTimes(max(times.changed, known.changed), max(times.archived, known.archived))
    return replace(losses, erasures=latest)
