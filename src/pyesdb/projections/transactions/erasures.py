"""Compares a store's last erasures with those that its rows reflect. This performs no I/O."""

from collections.abc import Mapping

from msgspec.structs import replace

import pyesdb
from pyesdb.model.erasures import ErasureTimes, find_erasure_times
from pyesdb.projections.checkpoints.checkpoint import CheckpointRow
from pyesdb.projections.checkpoints.losses import NEVER_ERASED, WAS_ERASED, Losses
from pyesdb.projections.checkpoints.selections import Selection
from pyesdb.projections.declaration import BaseProjection

ErasuresByType = Mapping[bytes, ErasureTimes] | None


def find_erasures(selection: Selection, by_type: ErasuresByType) -> ErasureTimes:
    """Return the last erasures of the types that are both selected and handled."""
    if not by_type:
        return NEVER_ERASED
    selected = find_erasure_times(by_type, selection.select)
    if selection.types is None:
        return selected
    handled = find_erasure_times(by_type, pyesdb.select.event_type(*selection.types))
    changed = min(selected.changed, handled.changed)
    return ErasureTimes(changed, min(selected.archived, handled.archived))


def has_new_erasure(declared: BaseProjection, row: CheckpointRow, by_type: ErasuresByType) -> bool:
    """Whether the rows may have erased data, and the checkpoint does not record that yet."""
    return add_erasures(declared, row, by_type) != row.losses


def add_erasures(declared: BaseProjection, row: CheckpointRow, by_type: ErasuresByType) -> Losses:
    """Return a row's losses after the store's erasures. Neither kind stops the projection.

    A stream may have been erased only to archive it, so an operator decides about its rows.
    """
    losses = row.losses
    if not (by_type and row.handled.position):
        return losses
    known = losses.build.erasures
    # a removed handler has still built rows
    selections = {declared.selection(), *row.builders}
    times = [known, *(find_erasures(selection, by_type) for selection in selections)]
    latest = ErasureTimes(max(one.changed for one in times), max(one.archived for one in times))
    is_changed = latest.changed > known.changed
    is_automatic = declared.auto_rebuild and declared.can_rebuild
    if is_changed and is_automatic:
        losses = losses.with_outdated(WAS_ERASED)
    if latest.archived > known.archived or (is_changed and not is_automatic):
        losses = replace(losses, has_erased_data=True)
    return losses.with_build(erasures=latest)
