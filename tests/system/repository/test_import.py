"""What `import pyesdb` does to the process that imports it."""

import subprocess
import sys

import pytest

UNWANTED = (
    "click", "rich", "asyncio", "importlib.metadata", "http.server", "http.client", "socketserver",
    "sqlite3",
    "grpc", "nats", "pytest", "multiprocessing", "concurrent.futures.process", "tkinter",
    "pydantic", "attrs", "numpy", "xml", "unittest", "doctest", "ssl", "apsw",
)  # fmt: skip
"""Never loaded by the import alone. asyncio and apsw are loaded with what needs them."""


def run(code: str) -> str:
    """The output of a fresh interpreter."""
    return subprocess.run(
        [sys.executable, "-c", code], check=True, capture_output=True, text=True
    ).stdout


def test_import_pulls_in_no_server_or_command_line_library() -> None:
    loaded = set(run("import pyesdb, sys; print(*sys.modules, sep='\\n')").split())
    assert loaded & set(UNWANTED) == set()
    assert not any(name.startswith("pyesdb.cli") for name in loaded)


def test_import_loads_at_most_40_modules() -> None:
    code = "import sys; known = len(sys.modules); import pyesdb; print(len(sys.modules) - known)"
    assert int(run(code)) <= 40


def test_threads_can_use_the_names_for_the_first_time_at_once() -> None:
    code = (
        "import pyesdb\n"
        "from concurrent.futures import ThreadPoolExecutor\n"
        "values = ThreadPoolExecutor(32).map(lambda name: getattr(pyesdb, name), pyesdb.__all__)\n"
        "print(list(values) == [getattr(pyesdb, name) for name in pyesdb.__all__])"
    )
    assert run(code).strip() == "True"


def test_import_does_not_load_optional_parts() -> None:
    loaded = set(run("import pyesdb, sys; print(*sys.modules, sep='\\n')").split())
    later = {"types.registry", "deciders.decider", "api.consuming.consumer"}
    later |= {"engine.node.node", "engine.store"}
    assert loaded & {f"pyesdb.{name}" for name in later} == set()
    assert run("import pyesdb; print(pyesdb.Consumer.__name__)").strip() == "Consumer"


def test_import_starts_no_thread_and_touches_no_signal() -> None:
    code = (
        "import signal, threading\n"
        "before = [signal.getsignal(s) for s in signal.valid_signals()]\n"
        "import pyesdb\n"
        "assert [signal.getsignal(s) for s in signal.valid_signals()] == before\n"
        "print(threading.active_count())"
    )
    assert run(code).strip() == "1"


@pytest.mark.parametrize("module", ["api.sync.database", "deciders.state_changes"])
def test_logging_is_silent_until_asked_for(module: str) -> None:
    code = (
        "import logging\n"
        f"import pyesdb.{module}\n"
        "print([type(h).__name__ for h in logging.getLogger('pyesdb').handlers])\n"
        "print(logging.getLogger().handlers)"
    )
    assert run(code).split("\n")[:2] == ["['NullHandler']", "[]"]


def test_the_version_is_defined_in_one_place() -> None:
    code = (
        "import pyesdb as p, importlib.metadata as m; print(p.__version__ == m.version('pyesdb'))"
    )
    assert run(code).strip() == "True"
