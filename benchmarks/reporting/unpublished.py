"""Prints and stores a table of figures that no page of the manual shows."""

from collections.abc import Iterable, Sequence

from benchmarks.measuring.releases import ROOT

FOLDER = ROOT / "build" / "bench"


def write_table(name: str, titles: Sequence[str], rows: Iterable[Sequence[str]]) -> None:
    """Print each row when it arrives, and write the whole table to build/bench/NAME.md."""
    lines: list[str] = []

    def add(cells: Sequence[str]) -> None:
        lines.append(f"| {' | '.join(cells)} |\n")
        print(lines[-1], end="", flush=True)

    add(titles)
    add(["---"] * len(titles))
    for row in rows:
        add(row)
    FOLDER.mkdir(parents=True, exist_ok=True)
    (FOLDER / f"{name}.md").write_text("".join(lines), "utf-8")
