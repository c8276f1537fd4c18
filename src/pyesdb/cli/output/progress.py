"""Shows the progress of long calls as a bar on stderr, but only on a terminal."""

import sys
import threading
from collections.abc import Generator
from contextlib import contextmanager
from itertools import count
from typing import TYPE_CHECKING

import click

from pyesdb.cli.options.settings import current
from pyesdb.runtime.concurrency.threads import spawn_thread

if TYPE_CHECKING:
    from rich.progress import Progress


_WIDTH = 32


class _PlainBar:
    """A bar without rich: one line that is overwritten, once per percent."""

    def __init__(self, label: str) -> None:
        self._label = label
        self._line = ""
        self._ended = threading.Event()
        self._clock: threading.Thread | None = None

    def _show(self, line: str) -> None:
        if line != self._line:
            click.echo(f"\r{line:<{len(self._line)}}", err=True, nl=False)
            self._line = line

    def at(self, done: int, total: int) -> None:
        percent = min(100, 100 * done // total) if total else 0
        full = "#" * (_WIDTH * percent // 100)
        self._show(f"{self._label} [{full:<{_WIDTH}}] {percent:>3} %")

    def wait(self, label: str) -> None:
        def count_seconds() -> None:
            for seconds in count():
                self._show(f"{label}: {seconds} s")
                if self._ended.wait(1):
                    return

        self._clock = self._clock or spawn_thread("pyesdb-progress", count_seconds)

    def end(self) -> None:
        self._ended.set()
        if self._clock is not None:
            self._clock.join()
        if self._line:
            click.echo(f"\r{'':<{len(self._line)}}\r", err=True, nl=False)


class _RichBar:
    """A progress bar drawn by the `rich` package."""

    def __init__(self, label: str, bar: "Progress") -> None:
        self._bar = bar
        self._task = bar.add_task(label, total=None)
        bar.start()

    def at(self, done: int, total: int) -> None:
        self._bar.update(self._task, completed=done, total=total or None)

    def wait(self, label: str) -> None:
        self._bar.remove_task(self._task)
        self._task = self._bar.add_task(label, total=None)

    def end(self) -> None:
        self._bar.stop()


class _NoBar:
    def at(self, done: int, total: int) -> None:
        pass

    def wait(self, label: str) -> None:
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
    """Show a bar. Pass its `at(done, total)` as `on_progress=`. A total of 0 means unknown.

    `wait(label)` begins a last step that has no counts.
    """
    bar = _create_bar(label)
    try:
        yield bar
    finally:
        bar.end()
