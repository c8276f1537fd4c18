"""`pyesdb top`; tests/operations/test_activity.py has its figures."""

import os
import pty
import signal
import subprocess
import sys

import pytest

from tests.support.cli.fixtures import Shell


def test_top_sorts_the_stores(shell: Shell) -> None:
    shell("store", "create", "b")
    shell("append", "s", "E", "--store", "b")
    shell("store", "create", "a")
    for order, first in (("store", "a"), ("events", "b")):
        answer = shell("top", "--once", "--every", "1ms", "--sort", order)
        table = [line.split()[0] for line in answer.lines if line]
        assert table[1:3] == ["STORE", first]


@pytest.mark.slow
def test_top_refreshes_on_a_terminal_until_ctrl_c(shell: Shell) -> None:
    shell("append", "s", "E")
    control, terminal = pty.openpty()
    command = [sys.executable, "-m", "pyesdb.cli", "top", "--every", "10ms"]
    with subprocess.Popen(
        [*command, "--data", str(shell.data)], stdin=terminal, stdout=terminal, stderr=terminal
    ) as process:
        try:
            shown = b""
            while shown.count(b"default") < 3:
                shown += os.read(control, 10_000)
            process.send_signal(signal.SIGINT)
            while not shown.endswith(b"\x1b[?1049l"):  # the screen from before is back
                shown += os.read(control, 10_000)
            assert process.wait(60) == 0
        finally:
            process.kill()
            os.close(control)
            os.close(terminal)
