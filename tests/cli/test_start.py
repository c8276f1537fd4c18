"""What a program imports at its start, and that importing the rest later is safe."""

import ast
import signal
import subprocess
import sys
from collections.abc import Generator
from contextlib import contextmanager
from http.client import HTTPConnection
from importlib.util import find_spec
from pathlib import Path
from textwrap import dedent

import click
import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.cli import command_table, main
from tests.support.cli.fixtures import run_here
from tests.support.server.tools import serving
from tests.support.waiting import until

pytestmark = pytest.mark.slow

RECORD_IMPORTS = """
import sys

class Recorder:
    def find_spec(self, name, *_):
        with open("imports", "a") as file:
            print(name, file=file)

sys.meta_path.insert(0, Recorder())
"""
COMMAND = "from pyesdb.cli import run_process; run_process('pyesdb')"
SCRIPT = """
import pyesdb
with pyesdb.open("data") as db:
    db.store().append("s", pyesdb.NewEvent("E"))
"""
UNWANTED = (
    "asyncio", "importlib.metadata", "rich", "socket", "ssl", "statistics", "subprocess", "tomllib",
    "cryptography", "httpcore2", "prometheus_client", "psutil",
    "pyesdb.client", "pyesdb.cluster", "pyesdb.engine.node.backups", "pyesdb.engine.shipping",
    "pyesdb.engine.node.cluster.periods", "pyesdb.operations", "pyesdb.server", "pyesdb.transfer",
    "difflib", "pyesdb.config.keys", "pyesdb.engine.node.watching.feeds",
    "pyesdb.engine.store.checking", "pyesdb.engine.store.reading.browsing",
    "pyesdb.model.calls.browsing", "pyesdb.model.formats.cloudevents",
)  # fmt: skip
"""None of the three quick programs imports these modules."""


def run(folder: Path, program: str, *words: str) -> str:
    command = [sys.executable, "-c", dedent(program), *words]
    done = subprocess.run(command, cwd=folder, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return done.stdout


def imported(folder: Path, package: str = "") -> set[str]:
    return {name for name in (folder / "imports").read_text().split() if name.startswith(package)}


@pytest.mark.parametrize(
    ("program", "words", "modules_max", "unwanted"),
    [
        (COMMAND, ["--help"], 20, ("apsw", "msgspec", "pyesdb.engine", "pyesdb.cli.commands")),
        (COMMAND, ["append", "--data", "data", "s", "E"], 255, ("pyesdb.cli.commands.read",)),
        (SCRIPT, [], 235, ("click", "pyesdb.cli")),
    ],
    ids=["help", "append", "script"],
)
def test_a_short_program_imports_few_modules(
    program: str, words: list[str], modules_max: int, unwanted: tuple[str, ...], tmp_path: Path
) -> None:
    """Each module of the package costs a start about half a millisecond."""
    run(tmp_path, RECORD_IMPORTS + program, *words)
    assert imported(tmp_path) & {*UNWANTED, *unwanted} == set()
    assert 10 < len(imported(tmp_path, "pyesdb")) <= modules_max


@pytest.mark.parametrize(
    ("program", "words", "is_frozen"),
    [
        (COMMAND, ["--help"], True),
        ("import runpy; runpy.run_module('pyesdb.cli', run_name='__main__')", ["--help"], True),
        (COMMAND, ["work", "shop:worker", "--status"], False),
        ("from pyesdb.cli import main; main()", ["--help"], False),
    ],
    ids=["own process", "module", "application", "embedded"],
)
def test_garbage_collection_is_frozen_only_in_a_process_without_an_application(
    program: str, words: list[str], is_frozen: bool, tmp_path: Path
) -> None:
    (tmp_path / "shop.py").write_text(
        dedent("""
        from pyesdb import select
        from pyesdb.worker import Worker

        worker = Worker("data")
        worker.consumer("check", select.everything)(lambda store, event: None)
        """)
    )
    pyesdb.open(tmp_path / "data").close()
    report = """
        import atexit, gc
        at_start = gc.get_freeze_count()
        atexit.register(lambda: print(gc.isenabled(), gc.get_freeze_count() > at_start))
    """
    assert run(tmp_path, dedent(report) + program, *words).endswith(f"True {is_frozen}\n")


def test_the_command_table_matches_the_help_of_each_command() -> None:
    assert [command.name for command in main.commands.values()] == list(command_table.TABLE)
    context, lists = click.Context(main), list[list[str]]()
    for group in main, click.Group(commands=dict(main.commands)):
        group.format_commands(context, formatter := click.HelpFormatter(width=200))
        lists.append(sorted(line for line in formatter.getvalue().splitlines() if line[:1] == " "))
    assert lists[0] == lists[1]


def test_the_help_lists_the_commands_by_subject() -> None:
    sections = [section.splitlines() for section in run_here("--help").out.split("\n\n")]
    names = {title: [row.split()[0] for row in rows] for title, *rows in sections}
    assert names["Workers and subscriptions:"] == ["work", "sub", "check-types"]
    assert names["Other commands:"] == ["completion", "config", "demo", "schema", "version"]


@pytest.mark.skipif(not hasattr(click, "NoSuchCommand"), reason="older click suggests nothing")
def test_a_mistyped_command_gets_a_suggestion() -> None:
    assert "'append'" in run_here("apend").err


def import_statements(module: str) -> set[str]:
    """The package's modules that a module's source imports anywhere, also lazily."""
    source = source_of(module)
    assert source is not None, module
    names: set[str] = set()
    for node in ast.walk(ast.parse(source.read_text("utf-8"))):
        if isinstance(node, ast.ImportFrom) and node.module and node.module.startswith("pyesdb"):
            names |= {node.module, *(f"{node.module}.{each.name}" for each in node.names)}
    return set(filter(source_of, names))


def source_of(module: str) -> Path | None:
    path = Path(pyesdb.__file__).parent.joinpath(*module.split(".")[1:])
    files = path / "__init__.py", path.with_suffix(".py")
    return next((file for file in files if file.exists() and module.islower()), None)


def test_a_bundler_finds_every_command_by_its_import_statement() -> None:
    places = [entry.place.partition(":")[0] for entry in command_table.TABLE.values()]
    found = import_statements(command_table.__name__)
    assert {f"pyesdb.cli.{place}" for place in places} <= found


@contextmanager
def running(folder: Path, *words: str) -> Generator[subprocess.Popen[str]]:
    command = [sys.executable, "-c", RECORD_IMPORTS + COMMAND, *words]
    with subprocess.Popen(command, cwd=folder, stdout=subprocess.PIPE, text=True) as process:
        try:
            yield process
        finally:
            process.send_signal(signal.SIGTERM)


def could_import_later(modules: set[str]) -> set[str]:
    """The modules that are missing, although a loaded one outside `cli` imports them somewhere."""
    library = [name for name in modules if source_of(name) and not name.startswith("pyesdb.cli")]
    named = {each for name in library for each in import_statements(name)}
    return named - modules - {"pyesdb.platform.win32"}


def test_a_server_imports_no_module_of_the_package_after_its_start(tmp_path: Path) -> None:
    with running(tmp_path, "serve", "--port", "0", "--data", "data", "--insecure") as server:
        assert server.stdout is not None
        url = server.stdout.readline().split()[-1]
        at_start = imported(tmp_path, "pyesdb")
        with pyesdb.open(url) as db:
            store = db.create_store("shop", allow_redaction=True)
            store.append("s", NewEvent("E", {"name": "Ada"}))
            assert store.redact(select.stream("s"), data={"name": ""}, reason="asked").events == 1
            assert store.sql("SELECT count(*) FROM events").rows
            store.scavenge()
            assert db.copy_store("shop", "copy").verify().ok
        for path in "/", "/api/v1/stores", "/metrics":
            connection = HTTPConnection(url.removeprefix("pyesdb://"))
            connection.request("GET", path)
            assert connection.getresponse().status < 400
            connection.close()
    assert imported(tmp_path, "pyesdb") == at_start
    chosen_at_start = "pyesdb.cluster", "pyesdb.server.kurrent"
    assert [n for n in could_import_later(at_start) if not n.startswith(chosen_at_start)] == []


def test_a_worker_imports_no_module_of_the_package_after_its_start(tmp_path: Path) -> None:
    (tmp_path / "shop.py").write_text(
        dedent("""
        import shutil
        from pyesdb import select
        from pyesdb.worker import Worker

        worker = Worker("data")

        @worker.consumer("check", select.everything)
        def check(store, event):
            shutil.copy("imports", "first")
            store.scavenge()
            store.sql("SELECT 1")
            open("done", "w").close()
        """)
    )
    run(tmp_path, SCRIPT)
    with running(tmp_path, "work", "shop:worker"):
        until((tmp_path / "done").exists)
    modules = imported(tmp_path, "pyesdb")
    assert modules <= set((tmp_path / "first").read_text().split())
    assert could_import_later(modules) == set()


@pytest.mark.skipif(find_spec("resource") is None, reason="needs a limit of descriptors")
def test_a_lazy_import_without_free_descriptors_raises_unavailable_and_works_later(
    tmp_path: Path,
) -> None:
    program = """
        import resource, pyesdb
        with pyesdb.open("data") as db:
            store = db.store()
            store.append("s", pyesdb.NewEvent("E"))
            calls = store.scavenge, store.verify, lambda: db.copy_store("default", "copy")
            limits = resource.getrlimit(resource.RLIMIT_NOFILE)
            resource.setrlimit(resource.RLIMIT_NOFILE, (3, limits[1]))
            for call in calls:
                try:
                    call()
                except pyesdb.Unavailable as error:
                    print(error)
            resource.setrlimit(resource.RLIMIT_NOFILE, limits)
            for call in calls:
                call()
    """
    assert run(tmp_path, program).count("A module of PyESDB cannot be opened") == 3


@pytest.mark.skipif(sys.platform == "win32", reason="needs fork")
def test_a_fork_waits_for_a_lazy_import(tmp_path: Path) -> None:
    program = """
        import os, sys, threading, pyesdb
        is_importing, is_forking = threading.Event(), threading.Event()

        class Delay:
            def find_spec(self, name, *_):
                if name == "pyesdb.engine.node.backups":
                    is_importing.set()
                    is_forking.wait()

        with pyesdb.open("data") as db:
            os.register_at_fork(before=is_forking.set)
            sys.meta_path.insert(0, Delay())
            thread = threading.Thread(target=db.copy_store, args=("default", "copy"))
            thread.start()
            is_importing.wait()
            if not os.fork():
                os._exit(0 if hasattr(sys.modules["pyesdb.embedded.handlers"], "HANDLERS") else 1)
            print(os.wait()[1])
            thread.join()
    """
    assert run(tmp_path, program) == "0\n"


def test_a_lazy_import_works_at_exit(tmp_path: Path) -> None:
    program = """
        import atexit, pyesdb
        db = pyesdb.open("data")

        @atexit.register
        def finish():
            db.store().scavenge()
            print(db.copy_store("default", "copy").id)
            db.close()
    """
    assert run(tmp_path, program) == "copy\n"


def test_the_engine_is_never_imported_on_an_event_loop(tmp_path: Path) -> None:
    program = """
        import asyncio, sys, threading, pyesdb

        class Watch:
            def find_spec(self, name, *_):
                if name.startswith("pyesdb.engine") and threading.current_thread() is loop_thread:
                    print(name)

        async def main():
            async with pyesdb.open_async("data") as db:
                await db.store().append("s", pyesdb.NewEvent("E"))
                await db.store().scavenge()
                await db.store().sql("SELECT 1")
                await db.store().stream_info("s")
                await db.store().verify()
                await db.copy_store("default", "copy")

        loop_thread = threading.current_thread()
        sys.meta_path.insert(0, Watch())
        asyncio.run(main())
    """
    assert run(tmp_path, program) == ""


@pytest.mark.parametrize("is_remote", [False, True], ids=["directory", "server"])
def test_open_async_imports_no_module_of_the_package_on_the_loop(
    is_remote: bool, tmp_path: Path
) -> None:
    program = """
        import asyncio, sys, threading, pyesdb

        class Watch:
            def find_spec(self, name, *_):
                is_slow = name.startswith(("pyesdb", "apsw", "msgspec", "websockets"))
                if is_slow and threading.current_thread() is threading.main_thread():
                    print(name)

        async def append():
            async with pyesdb.open_async(sys.argv[1]) as db:
                await db.store().append("s", pyesdb.NewEvent("E"))

        async def main():
            await asyncio.gather(append(), append())

        sys.meta_path.insert(0, Watch())
        asyncio.run(main())
    """
    with pyesdb.open(tmp_path / "served") as db, serving(db, open_to_all=True) as server:
        target = f"pyesdb://127.0.0.1:{server.port}" if is_remote else "data"
        assert run(tmp_path, program, target) == ""


@pytest.mark.skipif(sys.platform == "win32", reason="needs fork")
def test_commits_refusals_and_forks_import_nothing(tmp_path: Path) -> None:
    """Descriptors may be short then. The names of errors and results need no import either."""
    program = """
        import os, sys, pyesdb
        from contextlib import suppress

        class Watch:
            def find_spec(self, name, *_):
                print(name, flush=True)

        with pyesdb.open("data") as db:
            store = db.store()
            sys.meta_path.insert(0, Watch())
            store.append("s", pyesdb.NewEvent("E"), command_id=pyesdb.to_command_id("first"))
            with suppress(pyesdb.WrongExpectedVersion):
                store.append("s", pyesdb.NewEvent("E"), expected=7)
            with suppress(pyesdb.InvalidEvent):
                store.append("s", pyesdb.NewEvent("E", metadata=b"{"))
            store.set_stream_metadata("s", max_count=1)
            if not os.fork():
                with suppress(pyesdb.Forked):
                    store.append("s", pyesdb.NewEvent("E"))
                os._exit(0)
            os.wait()
            optional = ("Async", "Consumer", "CurrentState", "Decider", "EventTypes", "Handled")
            for name in pyesdb.__all__:
                if not name.startswith((*optional, "__version__")):
                    getattr(pyesdb, name)
    """
    assert run(tmp_path, program) == ""
