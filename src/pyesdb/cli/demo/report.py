"""Output of the demo: each step with its result and its call, or as a line of JSON."""

from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Self

import click

from pyesdb.cli.output import show

if TYPE_CHECKING:
    from rich.console import Console


@dataclass
class Step:
    """The outcome of one step. `wrong` describes any mismatch, and is otherwise empty."""

    title: str
    figure: str
    call: str
    lines: list[str] = field(default_factory=list[str])
    data: dict[str, object] = field(default_factory=dict[str, object])
    wrong: str = ""


class Reporter:
    """Prints with colours on a terminal (rich), without them elsewhere, or as JSON Lines."""

    def __init__(self, *, as_json: bool) -> None:
        self._json = as_json
        self._console = None if as_json else show.rich_console()

    def say(self, text: str, style: str = "dim") -> None:
        """Print a line of text; nothing under --json."""
        if self._json:
            return
        if self._console is None:
            click.echo(text)
        else:
            self._console.print(text, style=style, markup=False, soft_wrap=True)

    def steps(self, outcomes: Iterable[Step]) -> int:
        """Print each step when it is done. Return how many found a mismatch."""
        mismatches = 0
        for number, outcome in enumerate(outcomes, start=1):
            self.step(number, outcome)
            mismatches += bool(outcome.wrong)
        return mismatches

    def step(self, number: int, step: Step) -> None:
        """Print a finished step."""
        if self._json:
            verdict = {"ok": not step.wrong, "wrong": step.wrong}
            show.line({"step": number, "title": step.title, **verdict, **step.data})
            return
        self.say(f"\n{number:>2}  {step.title}", "bold cyan")
        self.say(f"    {step.figure}", "bold")
        for text in step.lines:
            self.say(f"    {text}", "none")
        self.say(f"    {step.call}", "green")
        if step.wrong:
            self.say(f"    MISMATCH: {step.wrong}", "bold red")

    def progress(self, total: int) -> "Progress":
        """A progress bar for the load; it prints nothing if this is not a terminal."""
        return Progress(self._console, total)


class Progress:
    """A progress bar on a rich terminal, else no output; a context manager."""

    def __init__(self, console: "Console | None", total: int) -> None:
        self._bar = None
        if console is not None:
            from rich.progress import Progress as Bar

            self._bar = Bar(console=console, transient=True)
            self._task = self._bar.add_task("loading", total=total)

    def at(self, done: int) -> None:
        """Show how many events are stored."""
        if self._bar is not None:
            self._bar.update(self._task, completed=done)

    def __enter__(self) -> Self:
        if self._bar is not None:
            self._bar.start()
        return self

    def __exit__(self, *_: object) -> None:
        if self._bar is not None:
            self._bar.stop()
