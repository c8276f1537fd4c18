"""Keeps what the last long runs of the crash laboratories found, for docs/reference/faults.md.

`make stress` leaves kills.json, power.json and tenants.json in build/crash; this adds them to
tests/support/crash/reports, in the form of the page: a title, and of each seed its figures and
rows. The run of a seed takes the place of an older one.
"""

import json
from pathlib import Path
from typing import Any

ROOT = Path(__file__).parents[1]
FROM, TO = ROOT / "build/crash", ROOT / "tests/support/crash/reports"
TITLES = {
    "kills": "Killed under load",
    "power": "Power cuts",
    "tenants": "Many stores in two processes",
}
PHASES = {
    "opening": "while a store opens",
    "promotion": "in the first commit with large caches",
    "shrinking": "while a store shrinks",
    "small checkpoint": "in a checkpoint of a quiet store's short log",
    "lent read": "in a read with the write connection",
    "eviction": "while a store is evicted",
    "recovery": "soon after the previous fault",
}
Run = dict[str, Any]


def to_manual_terms(name: str) -> str:
    """Reword the internal name of a step or a counter for the manual."""
    return name.replace("noted", "recorded").replace("made", "created").replace("there", "present")


def kills(found: Run) -> Run:
    """Processes killed under load: `tests/support/crash/lab`."""
    events = found["events"]
    figures = {
        "kills": found["kills"],
        "kills that missed their step": found["missed"],
        **{to_manual_terms(f"events {name}"): n for name, n in events.items()},
    }
    rows = [
        {**row, "fault": to_manual_terms(row["fault"]), "lost": row["lost"] or "nothing"}
        for row in found["rows"]
    ]
    return {"seed": found["seed"], "figures": figures, "rows": rows}


def power(found: Run) -> Run:
    """Simulated power cuts: `tests/support/crash/power`."""
    figures = {
        "power cuts": found["cuts"],
        "disk images checked": found["images"],
        "stores read before a recovery": found["looks"]["answered"],
        "events acknowledged": found["acknowledged"],
        "events lost": found["lost"],
    }
    return {"seed": found["seed"], "figures": figures, "rows": found["rows"]}


def tenants(run: Run) -> Run:
    """`tests/system/crash/test_tenants.py`, which leaves a report only if nothing was lost."""
    figures = {
        "kills": sum(run["kill"].values()),
        "power cuts": sum(run["cut"].values()),
        "disk images checked": run["images"],
        "events acknowledged": run["acknowledged"],
        "events lost": 0,
    }
    rows = [
        {"fault": f"{name} {when}", "times": run[fault][phase], "seen": seen, "lost": "nothing"}
        for fault, name, seen in (
            ("kill", "kill", "the other process continues; all stores verify"),
            ("cut", "power cut", "all stores verify"),
        )
        for phase, when in PHASES.items()
    ]
    return {"seed": run["seed"], "figures": figures, "rows": rows}


def added(runs: list[Run], one: Run) -> list[Run]:
    """The runs of all seeds, in their order."""
    others = [run for run in runs if run["seed"] != one["seed"]]
    return sorted([*others, one], key=lambda run: run["seed"])


def main() -> None:
    """Write all reports; a missing one says which run it needs."""
    for name, form in (("tenants", tenants), ("kills", kills), ("power", power)):
        source = FROM / f"{name}.json"
        if not source.exists():
            raise SystemExit(f"{source.relative_to(ROOT)} is missing: run `make stress` first")
        kept = TO / f"{name}.json"
        runs = json.loads(kept.read_text("utf-8"))["runs"] if kept.exists() else []
        runs = added(runs, form(json.loads(source.read_text("utf-8"))))
        text = json.dumps({"title": TITLES[name], "runs": runs}, indent=1) + "\n"
        kept.write_text(text, "utf-8")


if __name__ == "__main__":
    main()
