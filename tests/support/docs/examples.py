"""Runs the Python blocks of a page as one program."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

ROOT = Path(__file__).parents[3]


PROGRAMS = Path(__file__).parent / "programs"


BLOCK = re.compile(r"^```python\n(.*?)^```$", re.MULTILINE | re.DOTALL)


ADDRESS = "pyesdb://127.0.0.1:2115"
"""Where a server listens by default. Tests replace it with the address of their own server."""


FILE = re.compile(r"# (\w+\.py)\n")
"""The first line of a block that is a file of its own. Its page has its own test."""


def files(page: Path) -> dict[str, str]:
    """The blocks of a page that are files, by name."""
    blocks = BLOCK.findall(page.read_text("utf-8"))
    return {named[1]: block for block in blocks if (named := FILE.match(block))}


def program(page: Path) -> str:
    """The page's blocks as one program whose line numbers are those of the page."""
    text = page.read_text("utf-8")
    lines = [""] * (text.count("\n") + 1)
    for block in BLOCK.finditer(text):
        if FILE.match(block[1]):
            continue
        first = text.count("\n", 0, block.start(1))
        for offset, line in enumerate(block[1].splitlines()):
            lines[first + offset] = line
    return "\n".join(lines)


NEEDS = {
    "pandas-duckdb": ("pandas", "duckdb"),
    "fastapi": ("fastapi", "httpx2", "uvicorn", "alembic"),
    "litestar": ("litestar", "httpx", "uvicorn"),
    "django": ("django", "gunicorn", "httpx"),
    "celery": ("celery",),
    "kurrentdb": ("kurrentdbclient", "h2", "re2"),
}
"""Packages that requirements/check.txt installs and requirements/test.txt does not, by page."""


_FORKS = "default:This process:DeprecationWarning:__main__"
"""Python warns if a page forks beside the database's threads. It can raise this."""


def run(script: Path, *arguments: str, allowed: str = _FORKS, **variables: str) -> str:
    """Run a page, in a session of its own: what it started ends with it, also when it hangs."""
    process = subprocess.Popen(
        [sys.executable, "-W", "error", "-W", _FORKS, "-W", allowed, str(script), *arguments],
        cwd=script.parent, text=True,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT, start_new_session=True,
        env={k: v for k, v in os.environ.items() if not k.startswith("PYESDB_")}
        | {"SHOPS": str(ROOT / "examples/shops")} | variables,
    )  # fmt: skip
    try:
        output, _ = process.communicate()
    except BaseException:
        os.killpg(process.pid, signal.SIGKILL)
        process.communicate()
        raise
    assert process.returncode == 0, output
    return output


WITHOUT_A_PAGE = "statements.py", "other_stores.py"
