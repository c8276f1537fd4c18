"""Formats text and results for people, in terminals and on web pages."""

from collections.abc import Iterable, Iterator

from pyesdb.model.patterns import compile_lazily
from pyesdb.model.results import RecoveryResult, RedactionResult

_HARMFUL = compile_lazily(
    "[\x00-\x1f\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069\ud800-\udfff]"
)
"""Control characters, line ends, surrogates, and characters that change the text direction."""
_PREVIEW_BYTES = 2000


def printable(words: str) -> str:
    """Escape every character that could control a terminal or reorder the text around it."""
    return _HARMFUL.sub(lambda match: f"\\u{ord(match[0]):04x}", words)


def plural(number: int, noun: str) -> str:
    """Format a number of things: "1 event", "2,000 events"."""
    return f"{number:,} {noun}{'' if number == 1 else 's'}"


def abridge(names: Iterable[str], most: int = 5) -> str:
    """Format the first few names for a message, followed by the number of the others."""
    ordered = sorted(names)
    more = f" and {len(ordered) - most:,} more" if len(ordered) > most else ""
    return ", ".join(ordered[:most]) + more


def describe_recovery(result: RecoveryResult) -> str:
    """Describe the events that a stream's recovery has made visible again."""
    return (
        f"Recovered {plural(result.events, 'event')}. The stream begins at version "
        f"{result.first_version:,}."
    )


def describe_losses(result: RecoveryResult) -> list[str]:
    """Describe what a stream's recovery could not restore, with one text for each kind."""
    texts: list[str] = []
    if result.reclaimed:
        texts.append(f"A scavenge has reclaimed {plural(result.reclaimed, 'older event')}.")
    if result.expired:
        texts.append(f"The stream's retention hides {plural(result.expired, 'older event')}.")
    if result.snapshots_dropped:
        texts.append(f"The stream has lost {plural(result.snapshots_dropped, 'snapshot')}.")
        if result.first_version:
            texts[-1] += f" A state may lack the events before version {result.first_version:,}."
    if result.deadlines_cancelled:
        texts.append("The deletion cancelled deadlines (deferred events). They stay cancelled.")
    return texts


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


def format_preview(result: RedactionResult) -> Iterator[str]:
    """Yield the lines that show the first events after the redaction."""
    for event in result.preview:
        yield f"Position {event.position:,}"
        for name, content in ("data", event.data), ("metadata", event.metadata):
            rest = "…" if len(content) > _PREVIEW_BYTES else ""
            yield printable(f"  {name}: {content[:_PREVIEW_BYTES].decode(errors='replace')}{rest}")
