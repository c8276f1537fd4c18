"""Shows the progress of long calls as a bar on stderr, but only on a terminal."""

import sys
from collections.abc import Generator
from contextlib import contextmanager
from typing import TYPE_CHECKING

import click

from pyesdb.cli.options.settings import current

if TYPE_CHECKING:
    from rich.progress import Progress


_WIDTH = 32


class _PlainBar:
    """A bar without rich: one line that is overwritten, once per percent."""

    def __init__(self, label: str) -> None:
        self._label = label
        self._shown_percent = -1

    def at(self, done: int, total: int) -> None:
        percent = min(100, 100 * done // total) if total else 0
        if percent != self._shown_percent:
            self._shown_percent = percent
            full = "#" * (_WIDTH * percent // 100)
            click.echo(f"\r{self._label} [{full:<{_WIDTH}}] {percent:>3} %", err=True, nl=False)

    def end(self) -> None:
        if self._shown_percent >= 0:
            click.echo(f"\r{'':<{len(self._label) + _WIDTH + 9}}\r", err=True, nl=False)


class _RichBar:
    """A progress bar drawn by the `rich` package."""

    def __init__(self, label: str, bar: "Progress") -> None:
        self._bar = bar
        self._task = bar.add_task(label, total=None)
        bar.start()

    def at(self, done: int, total: int) -> None:
        self._bar.update(self._task, completed=done, total=total or None)

    def end(self) -> None:
        self._bar.stop()


class _NoBar:
    def at(self, done: int, total: int) -> None:
        pass

    def end(self) -> None:
        pass


Bar = _PlainBar | _RichBar | _NoBar


def _create_bar(label: str) -> Bar:
    if current().json or not sys.stderr.isatty():
        return _NoBar()
    try:
        from rich.console import Console
        from rich.progress import Progress
    except ImportError:
        return _PlainBar(label)
    return _RichBar(label, Progress(console=Console(stderr=True), transient=True))


@contextmanager
def progress(label: str) -> Generator[Bar]:
    """Show a bar. Pass its `at(done, total)` as `on_progress=`. A total of 0 means unknown."""
    bar = _create_bar(label)
    try:
        yield bar
    finally:
        bar.end()
