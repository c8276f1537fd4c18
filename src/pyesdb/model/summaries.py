"""Describes results in sentences, for the command line and the console."""

from collections.abc import Iterator

from pyesdb.model.erasures import RECORDABLE
from pyesdb.model.errors import NotFound
from pyesdb.model.results import PersonErased, RecoveryResult, RedactionResult
from pyesdb.model.wording import plural, printable

REWRITE_BYTES_PER_S = 50 << 20
"""A cautious speed for estimates. The benchmark `whole_store` has the measurement."""
_PREVIEW_BYTES = 2000
_PREVIEW_POSITIONS = 20


def describe_rewrite(file_bytes: int) -> str:
    """Estimate what the rewrite of a file costs. It writes a copy, and then the WAL."""
    pause_s, megabytes = 1 + file_bytes // REWRITE_BYTES_PER_S, 10 * (1 + 2 * file_bytes // 10**7)
    return (
        f"A rewrite stops the store's writes for about {plural(pause_s, 'second')}, and needs up "
        f"to {megabytes:,} MB of free disk space. On a busy machine, it takes longer."
    )


def describe_recovery(result: RecoveryResult) -> str:
    """Describe the events that a stream's recovery has made visible again."""
    return (
        f"Recovered {plural(result.events, 'event')}. The stream begins at version "
        f"{result.first_version:,}."
    )


def describe_redaction(result: RedactionResult, *, dry_run: bool) -> str:
    """Describe what a redaction has changed or would change, and the remaining step."""
    verb = "This would redact" if dry_run else "Redacted"
    text = f"{verb} {result.events:,} of {plural(result.selected, 'selected event')}"
    if result.snapshots_dropped:
        verb = "drop" if dry_run else "dropped"
        text += f", and {verb} {plural(result.snapshots_dropped, 'snapshot')}"
    text += "."
    if result.snapshots_kept:
        text += f" The store keeps {plural(result.snapshots_kept, 'snapshot')} of their streams."
    if result.selected and (unused := [path for path, count in result.paths.items() if not count]):
        text += f" No event has a value to replace at {', '.join(unused)}."
    if result.events and not dry_run:
        text += " A scavenge with a rewrite erases the old bytes."
    return text


def describe_erasure(result: PersonErased, *, dry_run: bool) -> list[str]:
    """Describe what a person's erasure has changed or would change. The first line is a summary."""
    removed = plural(result.removed, "event")
    redacted = plural(result.redacted, "event")
    lines = [f"The person is erased: removed {removed}, and redacted {redacted}."]
    if dry_run:
        lines = [f"This would remove {removed}, and redact {redacted}."]
    lines += [f"Stream {name}: {plural(count, 'event')}" for name, count in result.streams.items()]
    if result.held_by:
        lines.append(f"These subscriptions must first handle events: {', '.join(result.held_by)}")
    if result.erased_in:
        lines.append(f"Also in these copies: {', '.join(result.erased_in)}")
    if dry_run and result.positions:
        rest = " and more" if result.redacted > _PREVIEW_POSITIONS else ""
        shown = " ".join(map(str, result.positions[:_PREVIEW_POSITIONS]))
        lines.append(f"Positions to redact: {shown}{rest}")
    return lines


def describe_unknown_person(error: NotFound) -> list[str]:
    """Describe a dry run that has found nothing. Raises the error if no backup needs a record."""
    if not getattr(error, RECORDABLE, False):
        raise error
    return [str(error)]


def format_preview(result: RedactionResult) -> Iterator[str]:
    """Yield the lines that show the first events after the redaction."""
    for event in result.preview:
        yield f"Position {event.position:,}"
        for name, content in ("data", event.data), ("metadata", event.metadata):
            rest = "…" if len(content) > _PREVIEW_BYTES else ""
            yield printable(f"  {name}: {content[:_PREVIEW_BYTES].decode(errors='replace')}{rest}")
