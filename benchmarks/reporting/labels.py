"""Contestants and figures as text, and the lines that a run prints for a case."""

from benchmarks.measuring.rounds import Case
from benchmarks.reporting import results

LABELS = {
    "pyesdb": "PyESDB",
    "apsw": "bare apsw (limit)",
    "umadb": "UmaDB",
    "eventsourcing": "eventsourcing, SQLite",
    "eventsourcing pg": "eventsourcing, PostgreSQL",
    "message-db": "message-db",
    "fdatasync": "fdatasync of 4 KiB (limit)",
    "jetstream": "bare JetStream (limit), tasks",
    "pyesdb threads": "PyESDB, threads",
    "pyesdb tasks": "PyESDB, asyncio tasks",
    "umadb threads": "UmaDB, threads",
    "eventsourcing pg threads": "eventsourcing, PostgreSQL, threads",
    "message-db threads": "message-db, threads",
    "pyesdb one": "PyESDB, one store",
    "pyesdb 10k": "PyESDB, 10k events",
    "pyesdb tagged": "PyESDB, 3 tags",
    "pyesdb tasks tagged": "PyESDB, asyncio tasks, 3 tags",
    "pyesdb busy": "PyESDB, beside a busy thread",
    "apsw busy": "bare apsw (limit), beside a busy thread",
    "umadb busy": "UmaDB, beside a busy thread",
    "pyesdb threads busy": "PyESDB, threads, beside a busy one",
    "umadb threads busy": "UmaDB, threads, beside a busy one",
    "pyesdb tasks busy": "PyESDB, tasks of a saturated loop",
    "python": "Python alone",
    "sqlite3": "sqlite3 of Python",
    "umadb tagged": "UmaDB, 3 tags",
    "umadb threads tagged": "UmaDB, threads, 3 tags",
    "pyesdb 100k": "PyESDB, 100k events",
    "pyesdb 1M": "PyESDB, 1M events",
    "pyesdb 10M": "PyESDB, 10M events",
    "pyesdb append": "PyESDB, append only",
    "pyesdb 50 stores": "PyESDB, 50 stores",
    "pyesdb 300 stores": "PyESDB, 300 stores",
    "pyesdb 1k stores": "PyESDB, 1,000 stores",
    "pyesdb 2k stores": "PyESDB, 2,000 stores",
    "pyesdb 10k stores": "PyESDB, 10,000 stores by Zipf's law",
    "pyesdb 50 own": "PyESDB, 50 stores with own Raft groups",
    "pyesdb 50 shared": "PyESDB, 50 stores in a shared stream",
    "pyesdb postgres": "PyESDB, one read model in PostgreSQL",
    "pyesdb released": "PyESDB, the latest release",
    "pyesdb one process": "PyESDB, limited to one process",
    "pyesdb two workers": "PyESDB, two workers",
    "pyesdb alone": "PyESDB, no busy tenant",
    "pyesdb beside": "PyESDB, beside a busy HTTP tenant",
    "pyesdb backup": "PyESDB, continuous backup",
    "pyesdb small": "PyESDB, small store",
    "pyesdb large": "PyESDB, five times larger store",
    "pyesdb 512 MB": "PyESDB, 2,000 stores, budget of 512 MB",
    "pyesdb 1024 files": "PyESDB, 2,000 stores, 1,024 descriptors",
}


def number(value: float | None) -> str:
    """A whole number, or three significant digits of a small one. A dash for no figure."""
    if value is None:
        return "-"
    return f"{value:,.0f}" if abs(value) >= 100 or value == round(value) else f"{value:.3g}"


def case_lines(case: Case) -> list[str]:
    """One case as it was measured: medians, spread, and who did not take part."""
    lines = [f"{case.name} ({case.unit})"]
    for who, samples in sorted(case.samples.items(), key=lambda item: -max(item[1])):
        middle, low, high = results.figure(case, who), min(samples), max(samples)
        lines.append(f"  {LABELS[who]:36} {number(middle):>12}  ({number(low)} to {number(high)})")
    lines += [f"  {LABELS[who]:36} {why}" for who, why in sorted(case.absent.items())]
    return lines
