"""Both parts of the tutorial work as a reader follows them. Only the server's port differs."""

import os
import pty
import re
import shlex
import signal
import subprocess
import sys
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path

import httpx
import pytest

from tests.support.docs.examples import ADDRESS, FILE, ROOT, program, run
from tests.support.server.console import browser
from tests.support.waiting import until

pytestmark = pytest.mark.slow

STEP = re.compile(
    r"^```(python|sh)\n(.*?)^```\n(?:\n```text\n(.*?)^```$)?", re.MULTILINE | re.DOTALL
)
"""A block, and what its commands print. There, three dots stand for any text."""
TERMINAL = re.compile(r"# in (?:a|the) (\w+) terminal\n(.*)\n")


class Reader:
    """Saves files and types commands. A command in another terminal runs until Ctrl-C."""

    def __init__(self, cleanup: ExitStack) -> None:
        self._cleanup = cleanup
        self._exports = ""
        self._terminals: dict[str, subprocess.Popen[bytes]] = {}
        self.login_link = httpx.URL()

    def follow(self, page: Path) -> None:
        text = page.read_text("utf-8")
        steps = STEP.findall(text)
        assert text.count("```") == sum(4 if output else 2 for _, _, output in steps)
        for language, written, output in steps:
            block = self._with_our_address(written)
            if language == "python":
                if named := FILE.match(block):
                    Path(named[1]).write_text(block, "utf-8")
            elif elsewhere := TERMINAL.fullmatch(block):
                self._start(elsewhere[1], shlex.split(elsewhere[2]))
            else:
                printed = "".join(map(self._type, block.splitlines()))
                expected = ".*".join(map(re.escape, output.split("...")))
                assert re.fullmatch(expected, printed, re.DOTALL), f"{block}\nprinted:\n{printed}"

    def stop_all(self) -> None:
        for terminal in self._terminals:
            self._press_ctrl_c(terminal)

    def _with_our_address(self, block: str) -> str:
        if ADDRESS in block:
            assert self.login_link.port, "the page has not started its server yet"
        return block.replace(ADDRESS, f"pyesdb://127.0.0.1:{self.login_link.port}")

    def _type(self, line: str) -> str:
        done = subprocess.run(
            ["sh", "-c", self._exports + line], stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
            text=True, timeout=100, check=False,
        )  # fmt: skip
        assert done.returncode == int(done.stdout.startswith("Refused")), f"{line}\n{done.stdout}"
        if line.startswith("export "):
            self._exports += f"{line}\n"
        return done.stdout

    def _start(self, terminal: str, command: list[str]) -> None:
        if terminal in self._terminals:
            self._press_ctrl_c(terminal)
        is_server = command[:2] == ["pyesdb", "serve"]
        screen, device = pty.openpty()  # a server prints its login link only on a terminal
        output = self._cleanup.enter_context(os.fdopen(screen))
        process = subprocess.Popen(command + ["--port", "0"] * is_server, stdout=device)
        os.close(device)
        self._cleanup.enter_context(process)
        self._cleanup.callback(process.kill)
        self._terminals[terminal] = process
        if is_server:
            line = next(line for line in output if "http://" in line)
            self.login_link = httpx.URL(line.split()[-1])

    def _press_ctrl_c(self, terminal: str) -> None:
        process = self._terminals[terminal]
        assert process.poll() is None, f"{process.args} has ended by itself"
        process.send_signal(signal.SIGINT)
        assert process.wait(60) == 0, process.args


@pytest.fixture
def reader(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Iterator[Reader]:
    """A reader in an empty folder, who has installed PyESDB."""
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path / ".state"))
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=os.pathsep)
    monkeypatch.setenv("PYTHONWARNINGS", "error")
    for name in [name for name in os.environ if name.startswith("PYTEST_")]:
        monkeypatch.delenv(name)
    with ExitStack() as cleanup:
        yield Reader(cleanup)


@pytest.mark.timeout(300)
def test_part_one_prints_the_documented_output_and_its_data_shows_in_the_console(
    reader: Reader,
) -> None:
    reader.follow(ROOT / "docs" / "tutorial.md")
    assert reader.login_link.port
    with browser(reader.login_link.port) as user:
        stores = user.get(str(reader.login_link))
        assert "branch-south" in stores.text
        assert "BookReturned" in user.get(stores.one("tbody").link("branch-north")).text
        assert "deadlines" in user.get(stores.link("Subscriptions")).text
        until(lambda: "loans" in user.get(stores.link("Workers")).text)
    reader.stop_all()


def test_part_two_prints_the_documented_output(reader: Reader, tmp_path: Path) -> None:
    page, script = ROOT / "docs" / "tutorial-2.md", tmp_path / "part_two.py"
    script.write_text(program(page), "utf-8")
    run(script)
    reader.follow(page)
