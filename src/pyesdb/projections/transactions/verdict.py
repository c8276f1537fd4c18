"""`judge` decides what happens to a checkpoint. This module performs no I/O.

The worker, `run`, the rebuild, `status` and `wait_for` all ask it. What only a query can tell, the
caller finds out, and passes in `StoreFacts`.
"""

from collections.abc import Mapping
from typing import Literal

import msgspec
from msgspec.structs import replace

import pyesdb
from pyesdb.model.erasures import ErasureTimes, find_erasure_times
from pyesdb.model.losses import SEE_ERRORS, mark_remedy
from pyesdb.projections.checkpoints.checkpoint import CheckpointRow, History, Release
from pyesdb.projections.checkpoints.losses import NEVER_ERASED, WAS_ERASED, Losses
from pyesdb.projections.checkpoints.selections import Selection, Use
from pyesdb.projections.declaration import BaseProjection
from pyesdb.projections.errors import HandlersChanged, ProjectionGap, ProjectionSuperseded

_HAS_RETURNED = "A restore has brought back scavenged events that the rows lack."
_MAY_HAVE_EFFECTS = "The store was restored, and a failed batch may have left undone effects."
ErasuresByType = Mapping[bytes, ErasureTimes] | None


class Gap(msgspec.Struct, frozen=True):
    """A release in the checkpoint has skipped an event that this release handles."""

    release: Release
    error: ProjectionGap


class StoreFacts(msgspec.Struct, frozen=True):
    """What the caller knows besides the checkpoint. A default means that it has not checked."""

    history: History
    erasures: ErasuresByType = None
    removed: int | None = None
    """For a restored store: the number of its scavenged events."""
    replaced_history: History | None = None
    """A history that, by the audit, only restores with `replace` have ended."""
    lost_row: CheckpointRow | None = None
    """A checkpoint of lost events, which the caller has perhaps failed to mark."""
    gap: Gap | None = None
    has_checked_release: bool = False
    """Whether the release in the checkpoint is known to have skipped nothing."""
    has_earlier_build: bool = False
    """Whether the store may have rows although its checkpoint is new."""
    repeats_refused: bool = False
    """Whether a refused rebuild is tried again, as a worker does once after its start."""


class Continue(msgspec.Struct, frozen=True):
    """The next batch may run."""


class TakeOver(msgspec.Struct, frozen=True):
    """The checkpoint must be written first. Then it is judged again."""

    reason: Literal["new", "restored", "erasure", "release", "setup"]


type RebuildReason = Literal["returned", "version", "gap", "marked", "existing_rows", "set_back"]


class Rebuild(msgspec.Struct, frozen=True):
    """No batch may run before a rebuild. Without `auto_rebuild`, that rebuild is refused."""

    reason: RebuildReason


class TryCode(msgspec.Struct, frozen=True):
    """The checkpoint does not know these handlers, so `CodeTrial` must decide about them."""

    stop: HandlersChanged | None = None
    """Set if a check has stopped other unknown handlers; see `find_changed_code`."""


class Stopped(msgspec.Struct, frozen=True):
    """This release cannot continue until an operator acts."""

    reason: Literal["superseded", "history", "lost", "replaced", "gap", "code"]
    error: pyesdb.PyesdbError


type Verdict = Continue | TakeOver | Rebuild | TryCode | Stopped


def judge(declared: BaseProjection, row: CheckpointRow | None, facts: StoreFacts) -> Verdict:
    """Decide what happens to a checkpoint. The first rule that applies wins."""
    if row is None:
        return TakeOver("new")
    if row.release.version > declared.version:
        return Stopped("superseded", _to_superseded_error(declared, row.release.store, row.release))
    if reason := _find_rebuild_reason(declared, row, facts):
        return Rebuild(reason)
    current = carry_over(declared, row, facts)
    if isinstance(current, Stopped):
        return current
    if current is not row:
        return TakeOver("erasure" if current.history == row.history else "restored")
    if facts.gap and facts.gap.release == row.release:
        return Stopped("gap", facts.gap.error)
    if not (facts.has_checked_release or is_current(declared, row.release)):
        return TakeOver("release")
    if declared.trial.code not in row.losses.trial.codes:
        return _judge_unknown_code(declared, row)
    if row.failure is not None and row.failure.kind == "setup":
        return TakeOver("setup")
    return Continue()


def _find_rebuild_reason(
    declared: BaseProjection, row: CheckpointRow, facts: StoreFacts
) -> RebuildReason | None:
    if goes_back(declared, row):  # the rows are the successor's, whatever this row's history is
        return "returned"
    if row.is_lost:  # that needs an operator, because the rows may be all that is left of events
        return None
    if row.history != facts.history:
        return "set_back" if row.history == facts.replaced_history else None
    if row.awaits_rebuild:
        return "marked"
    built = row.release.version if row.built is None else row.built
    if built < declared.version:
        return "version"
    if facts.gap and facts.gap.release == row.release and declared.auto_rebuild:
        return "gap"
    # after a refusal, unchanged code continues on the marked rows
    if row.losses.outdated and (facts.repeats_refused or not declared.auto_rebuild):
        return "marked"
    if facts.has_earlier_build and row.is_new:
        return "existing_rows"
    return None


def _judge_unknown_code(declared: BaseProjection, row: CheckpointRow) -> TryCode | Stopped:
    stop = find_changed_code(declared, row)
    if stop and row.losses.trial.stopped_code == declared.trial.code:
        return Stopped("code", stop)
    return TryCode(stop)


def carry_over(
    declared: BaseProjection, row: CheckpointRow, facts: StoreFacts
) -> CheckpointRow | Stopped:
    """Return the checkpoint as a takeover would write it after restores and erasures.

    That is `row` itself if there were none. A stop that this returns applies to every release.
    """
    if row.history != facts.history:
        shared = dict(facts.history.continues).get(row.history)
        if shared is None or row.handled.position > shared:
            return Stopped("history", _to_history_error(declared, row, shared))
        if not row.is_lost:
            row = _move_to_restored_store(declared, row, facts, shared)
    if row.failure is not None and row.failure.successor:
        return Stopped("replaced", pyesdb.ConflictError(row.failure.error))
    if row.is_lost or row == facts.lost_row:
        error = pyesdb.HistoryChanged(
            f"{describe_checkpoint(declared, row.release.store)} is at {row.position}, but the "
            "store has lost events that were projected, so rebuild() this store."
        )
        return Stopped("lost", error)
    losses = add_erasures(declared, row, facts.erasures)
    return row if losses == row.losses else replace(row, losses=losses)


def _move_to_restored_store(
    declared: BaseProjection, row: CheckpointRow, facts: StoreFacts, shared: int
) -> CheckpointRow:
    """The store has every event that was handled, but only the positions up to `shared`."""
    position = min(row.position, shared)
    uses = tuple(
        Use(use.selection, use.until and min(use.until, position)) for use in row.release.uses
    )
    release = replace(row.release, uses=uses)
    losses = row.losses.with_build(
        start=min(row.losses.build.start, shared),
        repeated=min(row.losses.build.repeated, shared),
        lacked=0,  # that count says nothing about another branch of the history
    )
    losses = replace(losses, skipped=tuple(s for s in losses.skipped if s.position <= shared))
    if facts.removed is not None and facts.removed < row.losses.build.lacked:
        losses = losses.with_outdated(_HAS_RETURNED).with_build(lacked=facts.removed)
    elif declared.reset_hook and not row.is_new:
        losses = losses.with_outdated(_MAY_HAVE_EFFECTS)
    return replace(
        row, history=facts.history, position=position, release=release, losses=losses, failure=None
    )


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
    is_automatic = follows_lifecycle(declared)
    if is_changed and is_automatic:
        losses = losses.with_outdated(WAS_ERASED)
    if latest.archived > known.archived or (is_changed and not is_automatic):
        losses = replace(losses, has_erased_data=True)
    return losses.with_build(erasures=latest)


def follows_lifecycle(declared: BaseProjection) -> bool:
    """Whether a worker deletes the rows of a purged store, and rebuilds a replaced store's rows."""
    return declared.auto_rebuild and declared.can_rebuild


def is_set_back(declared: BaseProjection, row: CheckpointRow, history: History) -> bool:
    """Whether a row of another history is rebuilt, if a restore with `replace` has ended that."""
    facts = StoreFacts(history, replaced_history=row.history)
    return isinstance(judge(declared, row, facts), Rebuild)


def goes_back(declared: BaseProjection, row: CheckpointRow) -> bool:
    """Whether this release takes a stopped checkpoint's store back from the name's successor."""
    return row.successor in declared.replaces and row.release.version < declared.version


def is_current(declared: BaseProjection, release: Release) -> bool:
    """Whether the release that ran last has this projection's version and selection."""
    return (
        release.version == declared.version
        and bool(release.uses)
        and release.uses[-1].selection == declared.selection()
    )


def check_version(declared: BaseProjection, store_id: str, release: Release) -> None:
    """Raise ProjectionSuperseded if a release, which may be another store's, is a higher one."""
    if release.version > declared.version:
        raise _to_superseded_error(declared, store_id, release)


def find_changed_code(declared: BaseProjection, row: CheckpointRow) -> HandlersChanged | None:
    """Return an error if a check has stopped handlers that may be these.

    A digest includes the Python version and settings, which an operator's shell may not share.
    """
    trial = row.losses.trial
    name = declared.name
    if not declared.trial.has_stop(trial):
        return None
    return HandlersChanged(
        f"Projection {name!r} has stopped in store {row.release.store!r}. Its code has changed, "
        f"and a replay gives other rows in {trial.difference}. Unless the rows were edited or "
        "pruned, raise its `version`. To see all differences, use "
        + mark_remedy("check()", name, row.release.store)
        + f". {SEE_ERRORS}",
        projection=name,
        store=row.release.store,
    )


def describe_checkpoint(declared: BaseProjection, store_id: str) -> str:
    """Name a checkpoint at the start of a message."""
    return f"The checkpoint of projection {declared.name!r} of store {store_id!r}"


def _to_history_error(
    declared: BaseProjection, row: CheckpointRow, shared: int | None
) -> pyesdb.HistoryChanged:
    label = describe_checkpoint(declared, row.release.store)
    if shared is None:
        return pyesdb.HistoryChanged(
            f"{label} belongs to another history of the store (it was restored, copied or created "
            "again): rebuild() this store."
        )
    return pyesdb.HistoryChanged(
        f"{label} covers events up to position {row.handled.position}, but the store was restored "
        f"with the events up to {shared}: rebuild() this store."
    )


def _to_superseded_error(
    declared: BaseProjection, store_id: str, release: Release
) -> ProjectionSuperseded:
    return ProjectionSuperseded(
        f"Projection {declared.name!r} has version {declared.version}, but version "
        f"{release.version} has run for store {release.store!r}. The read model was not changed. "
        "To go back, deploy this code with a higher version.",
        projection=declared.name,
        store=store_id,
        version=release.version,
    )
