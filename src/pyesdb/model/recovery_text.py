"""The result of a stream's recovery in words, for the command line and the console."""

from pyesdb.model.results import RecoveryResult
from pyesdb.model.wording import plural


def describe(result: RecoveryResult) -> str:
    """Say what is visible again."""
    return (
        f"Recovered {plural(result.events, 'event')}. The stream begins at version "
        f"{result.first_version:,}."
    )


def losses(result: RecoveryResult) -> list[str]:
    """Say what has not come back, one text for each kind."""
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
