"""Builds the wheel and tries it as a stranger would: in an empty environment, outside the tree.

The wheel and its locked dependencies alone (no extras), in a temporary folder: the demo, and every
README block twice in a row from the same folder; then the second tutorial, the page on asyncio and
`pyesdb bench`, and what needs an extra. At last it adds the extra `server`, and fetches the
console's pages and files. With a wheel as its argument, it tries that one instead of building one.
"""

import os
import re
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

ROOT = Path(__file__).parents[1]
sys.path.insert(0, str(ROOT))

LATE_IMPORTS = """
import os, pyesdb.operations.webhooks
from pyesdb.platform.processes import read_command_line
from pyesdb.worker import Worker

assert read_command_line(os.getpid())
assert "pyesdb_worker_ready" in Worker().metrics()
"""
"""Uses the dependencies that the demo does not import."""


def run(*command: str, cwd: Path, quiet: bool = False, fails: bool = False) -> str:
    """Runs a command without this environment's Python settings; exits unless it ends as told."""
    ours = ("PYTHON", "PYESDB", "VIRTUAL")
    clean = {key: value for key, value in os.environ.items() if not key.startswith(ours)}
    clean["PATH"] = f"{cwd / 'env' / 'bin'}{os.pathsep}{clean['PATH']}"
    print("$", " ".join(Path(part).name if "/" in part else part for part in command), flush=True)
    done = subprocess.run(
        command, cwd=cwd, env=clean, text=True, check=False,
        stdout=subprocess.PIPE, stderr=subprocess.STDOUT,
    )  # fmt: skip
    is_unexpected = bool(done.returncode) != fails
    if is_unexpected or not quiet:
        print(done.stdout.rstrip(), flush=True)
    if is_unexpected:
        raise SystemExit(f"exit code {done.returncode}")
    return done.stdout


def install(folder: Path, built: str | None = None) -> Path:
    """An environment with the wheel `built`, or with a new one; the path of its Python."""
    if built:
        shutil.copy(built, folder)
    else:
        hatch = (sys.executable, "-m", "hatchling", "build", "-t", "wheel", "-d", str(folder))
        subprocess.run(hatch, cwd=ROOT, check=True, capture_output=True)
    (wheel,) = folder.glob("*.whl")
    run(str(ROOT / "tools" / "make-venv.sh"), sys.executable, str(folder / "env"), cwd=folder)
    python = folder / "env" / "bin" / "python"
    pip = (str(python), "-m", "pip", "--disable-pip-version-check", "install", "--quiet")
    locked = str(ROOT / "requirements" / "package.txt")
    run(*pip, "--no-deps", "--require-hashes", "-r", locked, cwd=folder, quiet=True)
    run(*pip, "--no-deps", str(wheel), cwd=folder, quiet=True)
    run(str(python), "-m", "pip", "--disable-pip-version-check", "check", cwd=folder)
    return python


def try_without_extras(python: Path, folder: Path) -> None:
    """What needs a missing extra must name it. Nothing is started, and nothing connects."""
    address = "pyesdb://127.0.0.1:1"
    opening = f"import asyncio, pyesdb; asyncio.run(pyesdb.open_async('{address}').__aenter__())"
    for extra, *arguments in (
        ("client", "-c", opening),
        ("client", "-m", "pyesdb", "store", "list", "--url", address),
        ("server", "-c", "import pyesdb.server.app"),
        ("server", "-m", "pyesdb", "serve", "--data", "unused", "--port", "0"),
        ("cluster", "-m", "pyesdb", "cluster", "dev", "--data", "unused"),
        ("mcp", "-m", "pyesdb", "mcp", "--data", "unused"),
        ("eventsourcing", "-c", "import pyesdb.eventsourcing"),
    ):
        output = run(str(python), *arguments, cwd=folder, quiet=True, fails=True)
        assert f"pyesdb[{extra}]" in output.splitlines()[-1], output


def add_server(python: Path, folder: Path) -> None:
    """Install only what the extra `server` asks for, from the locked files."""
    (wheel,) = folder.glob("*.whl")
    pip = (str(python), "-m", "pip", "--disable-pip-version-check", "--quiet")
    locked = str(ROOT / "requirements" / "kurrent.txt")  # run.txt omits the libraries for TLS
    files = str(folder / "locked")
    run(*pip, "download", "--no-deps", "--require-hashes", "-r", locked, "-d", files, cwd=folder)
    run(*pip, "install", "--no-index", "--find-links", files, f"{wheel}[server]", cwd=folder)


def readme(folder: Path) -> tuple[Path, Path]:
    """The README's Python blocks and its shell blocks, each as one script."""
    from tests.support.docs.examples import program

    python = folder / "readme_blocks.py"
    python.write_text(program(ROOT / "README.md"), "utf-8")
    text = (ROOT / "README.md").read_text("utf-8")
    blocks = re.findall(r"^```sh\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
    shell = folder / "readme_blocks.sh"
    shell.write_text("set -eu\n" + "\n".join(blocks), "utf-8")
    return python, shell


def page(name: str, folder: Path) -> Path:
    """The Python blocks of a page under docs/, as one script."""
    from tests.support.docs.examples import program

    script = folder / f"page-{Path(name).stem}.py"
    script.write_text(program(ROOT / "docs" / name), "utf-8")
    return script


def main(wheel: str | None = None) -> int:
    """0 when all of it works."""
    with tempfile.TemporaryDirectory(prefix="pyesdb-wheel-") as name:
        folder = Path(name)
        python = install(folder, wheel)
        blocks, shell = readme(folder)
        where = "import pyesdb; print(pyesdb.__version__, pyesdb.__file__)"
        assert str(folder.resolve()) in run(str(python), "-c", where, cwd=folder)
        run(str(python.parent / "pyesdb"), "demo", cwd=folder)
        for _ in range(2):
            run(str(python), "-W", "error", str(blocks), cwd=folder)
            run("sh", str(shell), cwd=folder)
        for each in ("tutorial-2.md", "howto/async.md"):
            run(str(python), "-W", "error", str(page(each, folder)), cwd=folder)
        run(str(python), "-W", "error", "-c", LATE_IMPORTS, cwd=folder)
        run(str(python.parent / "pyesdb"), "bench", "--seconds", "0.05", cwd=folder)
        try_without_extras(python, folder)
        add_server(python, folder)
        run(str(python), str(ROOT / "tools" / "crawl_console.py"), cwd=folder)
    print("wheel: the demo and the README ran in an empty environment")
    return 0


if __name__ == "__main__":
    sys.exit(main(*sys.argv[1:]))
