"""Pages with shell blocks for their reader to copy: each runs, and prints what the page says."""

import os
import re
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

HOWTO = Path(__file__).parents[2] / "docs" / "howto"
SESSION = Path(__file__).parent / "session.md"
PAGES = {
    "session": "",
    "command-line": "",
    "many-stores": "pyesdb store create tenant-acme --tags gold --data saas > /dev/null\n",
}
"""Each page, and what its blocks begin from."""
FORKED = Path(__file__).parents[1] / "support" / "cli" / "forked.py"
PAIR = re.compile(r"^```sh\n(.*?)^```\n\n```text\n(.*?)^```$", re.MULTILINE | re.DOTALL)
BLOCK = re.compile(r"^```(?:sh|text)\n", re.MULTILINE)


def pattern(expected: str) -> str:
    return ".*".join(re.escape(part) for part in expected.split("..."))


@pytest.fixture
def short() -> Iterator[str]:
    """A directory whose name is short enough for a socket."""
    with tempfile.TemporaryDirectory() as folder:
        yield folder


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("page", PAGES)
def test_the_blocks_of_a_page_print_the_documented_output(
    tmp_path: Path, short: str, page: str
) -> None:
    text = (SESSION if page == "session" else HOWTO / f"{page}.md").read_text("utf-8")
    pairs = PAIR.findall(text)
    assert len(BLOCK.findall(text)) == 2 * len(pairs), "a block without its output"
    commands = tmp_path / "bin"
    commands.mkdir()
    script = commands / "pyesdb"
    door = Path(short, "door")
    script.write_text(f'#!/bin/sh\nexec "{sys.executable}" -IS {FORKED} {door} --call "$@"\n')
    script.chmod(0o755)
    ours = {"PATH": f"{commands}{os.pathsep}{os.environ['PATH']}", "PYTHONUTF8": "1"}
    program = f"set -eu\n{PAGES[page]}" + "\necho '<<end>>'\n".join(block for block, _ in pairs)
    environ = {**os.environ, **ours}
    server = subprocess.Popen(
        [sys.executable, "-W", "error", str(FORKED), str(door)], env=environ, stdout=subprocess.PIPE
    )
    with server:
        try:
            assert server.stdout is not None
            assert server.stdout.readline() == b"ready\n"
            done = subprocess.run(
                ["sh", "-c", program], cwd=tmp_path, capture_output=True, text=True,
                check=False, env=environ,
            )  # fmt: skip
        finally:
            server.kill()
    assert (done.returncode, done.stderr) == (0, ""), done
    for (block, expected), printed in zip(pairs, done.stdout.split("<<end>>\n"), strict=True):
        assert re.fullmatch(pattern(expected), printed, re.DOTALL), f"{block}\nprinted:\n{printed}"


def test_every_command_appears_in_a_documented_example(tmp_path: Path) -> None:
    """A command that no executed block runs is one that nobody has seen work here."""
    from pyesdb.cli import main
    from tests.support.cli.command_tree import commands
    from tests.support.operation_examples import EXAMPLES

    shown = "\n".join(block for block, _ in PAIR.findall(SESSION.read_text("utf-8")))
    shown += "".join(f"\npyesdb {example.command}" for example in EXAMPLES)  # test_url runs them
    names = [name for name, _ in commands(main)]
    missing = [name for name in names if not re.search(rf"pyesdb {name}\b", shown)]
    # each has a page of its own; one takes a minute, some have no end, the others need a cluster
    of_clusters = [
        "cluster add",
        "cluster drain",
        "cluster remove",
        "cluster recover",
        "cluster status",
        "cluster upgrade",
        "cluster verify",
        "cluster dev",
    ]
    others = {"demo", "serve", "console", "sub push", "mcp", "work", "kurrent-position"}
    others.add("check-types")  # it needs an application; see unit/cli/test_check_types.py
    assert set(missing) == {*others, *of_clusters}
