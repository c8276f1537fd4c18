"""The programs of the latest release's manual and examples run with today's code.

A change that breaks one of them on purpose adds it to `BREAKS`. The program must then fail as
listed, and pass after its upgrade step. A release empties the list.
"""

import re
import shutil
import subprocess
import sys
from collections.abc import Callable, Sequence
from contextlib import ExitStack, chdir, suppress
from functools import partial
from os import pathsep
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import pyesdb
from tests.support.cluster.fixtures import program
from tests.support.cluster.ports import free_ports
from tests.support.docs import examples
from tests.support.docs.examples import NEEDS, run
from tests.support.programs import library
from tests.support.projections.fixtures import postgres
from tests.support.redis_server import started_redis
from tests.support.versions.fixtures import LATEST, ROOT, TODAY, Sources
from tests.system.docs.test_outbox import broker
from tests.system.docs.test_tutorial import Reader

__all__ = ["postgres", "program"]
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


class Break(NamedTuple):
    """A program that must fail with today's code."""

    program: str
    """Its key in `PROGRAMS`."""
    error: str
    """A regular expression that matches the output of the failure."""
    upgrade_step: str
    """What users must change, as CHANGELOG.md says it."""
    edits: Sequence[tuple[str, str, str]]
    """That step for this program: a file of the release, a text in it, and its replacement."""


FORGET_HALL = "        sales.forget(store_id, SALES_URL)\n"
ERASE_HALL = """\
    with suppress(pyesdb.StoreNotFound):
        request.app.state.db.erase_from_trash(store_id, keep_backups=True)
"""
BREAKS: list[Break] = [
    Break(
        "examples/booking",
        "test_a_hall_that_is_deleted_and_created_again",
        "call `erase_from_trash(ID, keep_backups=True)`",
        [("examples/booking/web.py", FORGET_HALL, FORGET_HALL + ERASE_HALL)],
    ),
]

Program = Callable[[Path, pytest.FixtureRequest], None]
"""Runs in an empty folder, with a copy of the release's files. It fails with an AssertionError."""

CHECKS = "tests/support/docs/programs"
COMMAND_OUTPUT = re.compile(r"(^```sh\npyesdb [^`]*```\n\n```text\n)[^`]*", re.MULTILINE)
"""Only the fields under `--json` are promised, and not the text that a command prints."""


def run_code(code: str, *arguments: str, **variables: str) -> str:
    script = Path("the-program.py").absolute()
    script.write_text(code, "utf-8")
    return run(script, *arguments, **variables)


def run_page(page: str, release: Path, _: pytest.FixtureRequest) -> None:
    """Run the Python blocks of a page, or the release's check that imports them as `shop`."""
    stem = Path(page).stem
    for name in NEEDS.get(stem, ()):
        library(name)
    shops = release / "examples" / "shops"
    example = shops / f"with_{stem}.py"
    code = example.read_text("utf-8") if example.exists() else examples.program(release / page)
    check = release / CHECKS / f"check_{stem}.py"
    if not check.exists():
        run_code(code)
        return
    Path("shop.py").write_text(code, "utf-8")
    shutil.copy(check.with_name("waiting.py"), ".")
    shutil.copy(check, ".")
    run(Path(check.name).absolute(), SHOPS=str(shops))


def follow_tutorial(page: str, release: Path, request: pytest.FixtureRequest) -> None:
    """Run the page's Python blocks, save its files, and type its commands."""
    run_page(page, release, request)
    text = (release / page).read_text("utf-8")
    (release / page).write_text(COMMAND_OUTPUT.sub(r"\1...\n", text), "utf-8")
    with ExitStack() as cleanup:
        reader = Reader(cleanup)
        reader.follow(release / page)
        reader.stop_all()


def run_caches(release: Path, _: pytest.FixtureRequest) -> None:
    with started_redis(Path.cwd()) as url:
        run_code(examples.program(release / "docs/howto/caches.md"), REDIS_URL=url)


def run_outbox(release: Path, request: pytest.FixtureRequest) -> None:
    code = examples.files(release / "docs/coming-from/postgresql-kafka.md")["outbox.py"]
    (port,) = free_ports(1)
    with pyesdb.open("data") as db:
        store = db.create_store("tenant-acme")
        store.append("order-1", pyesdb.NewEvent("OrderPlaced"))
        with broker(request.getfixturevalue("program"), port, Path("nats").absolute()):
            code = code.replace("worker.run()", "worker.run_until_idle()")
            run_code(code, NATS_URL=f"nats://127.0.0.1:{port}", PYESDB_DATA_DIR="data")
        info = store.subscription_info("outbox")
    assert (info.position, info.lag, info.parked) == (1, 0, 0)


def run_pytest(folder: Path, *arguments: str, **variables: str) -> None:
    code = "import pytest\nraise SystemExit(pytest.main())"
    with chdir(folder):  # other plugins take seconds to load
        output = run_code(code, *arguments, PYTEST_DISABLE_PLUGIN_AUTOLOAD="1", **variables)
    assert re.search(r" \d+ passed in ", output), output


def run_booking(release: Path, _: pytest.FixtureRequest) -> None:
    library("fastapi")
    run_pytest(release / "examples", "-ppyesdb_pytest", "booking")


def run_django_shop(release: Path, _: pytest.FixtureRequest) -> None:
    library("django")
    manage = release / "examples/django_shop/manage.py"
    assert "Ran 6 tests" in run(manage, "test")


def run_shops(release: Path, request: pytest.FixtureRequest) -> None:
    for name in NEEDS["fastapi"]:
        library(name)
    url = request.getfixturevalue("postgres").url("public").partition("&options=")[0]
    read_model = url.replace("postgresql:", "postgresql+psycopg:")
    run_pytest(release / "examples/shops", TEST_POSTGRES_URL=url, READ_MODEL_URL=read_model)


def list_pages() -> list[str]:
    """The release's pages with Python blocks. A copy without the history has none."""
    command = ["git", "grep", "-l", "^```python$", LATEST, "--", "README.md", "docs/*.md"]
    with suppress(FileNotFoundError, subprocess.CalledProcessError):
        names = subprocess.check_output(command, cwd=ROOT, text=True, stderr=subprocess.DEVNULL)
        return [name.partition(":")[2] for name in names.splitlines()]
    return []


FRAMEWORK_PAGES = [f"docs/howto/{name}.md" for name in ("celery", "django", "fastapi", "litestar")]
"""Their programs are the files `examples/shops/with_*.py`."""
PROGRAMS: dict[str, Program] = {
    **{page: partial(run_page, page) for page in list_pages() + FRAMEWORK_PAGES},
    **{page: partial(follow_tutorial, page) for page in ("docs/tutorial.md", "docs/tutorial-2.md")},
    "docs/howto/caches.md": run_caches,
    "outbox.py": run_outbox,
    "examples/booking": run_booking,
    "examples/django_shop": run_django_shop,
    "examples/shops": run_shops,
}


def to_parameter(name: str) -> Any:
    stem = Path(name).stem
    if stem == "encryption":
        return pytest.param(name, marks=pytest.mark.encryption)
    if stem in NEEDS or stem in ("tutorial", "caches", "outbox", "shops"):  # these start servers
        return name
    return pytest.param(name, marks=pytest.mark.smoke)


Check = Callable[[Program, Sequence[Break]], None]


@pytest.fixture
def check(
    sources: Sources,
    tmp_path_factory: pytest.TempPathFactory,
    monkeypatch: pytest.MonkeyPatch,
    request: pytest.FixtureRequest,
) -> Check:
    """Run a program. It must fail as each break says, and pass after all their upgrade steps."""
    monkeypatch.setenv("PATH", str(Path(sys.executable).parent), prepend=pathsep)
    monkeypatch.delenv("PYTEST_ADDOPTS", raising=False)

    def run_upgraded(run_program: Program, steps: Sequence[Break]) -> None:
        release = tmp_path_factory.mktemp("release")
        for name in "docs", "examples", CHECKS:
            shutil.copytree(sources(LATEST).parent / name, release / name)
        shutil.copy(sources(LATEST).parent / "README.md", release)
        for step in steps:
            for name, old, new in step.edits:
                text = (release / name).read_text("utf-8")
                if old not in text:
                    pytest.fail(f"{name} does not contain {old!r}.")
                (release / name).write_text(text.replace(old, new), "utf-8")
        folder = tmp_path_factory.mktemp("program")
        monkeypatch.setenv("XDG_STATE_HOME", str(folder / ".state"))
        with chdir(folder):
            run_program(release, request)

    def check_program(run_program: Program, breaks: Sequence[Break]) -> None:
        for missing in breaks:
            with pytest.raises(AssertionError, match=missing.error):
                run_upgraded(run_program, [step for step in breaks if step is not missing])
        run_upgraded(run_program, breaks)

    return check_program


@pytest.mark.parametrize("name", [to_parameter(name) for name in PROGRAMS])
def test_a_program_of_the_release_runs(check: Check, name: str) -> None:
    check(PROGRAMS[name], [entry for entry in BREAKS if entry.program == name])


@pytest.mark.smoke
def test_the_programs_cover_the_release(sources: Sources) -> None:
    release = sources(LATEST).parent
    assert len(list_pages()) > 20
    folders = {f"examples/{path.name}" for path in release.glob("examples/*") if path.is_dir()}
    assert folders <= set(PROGRAMS)
    shops = {path.stem.removeprefix("with_") for path in release.glob("examples/shops/with_*.py")}
    assert shops == {Path(page).stem for page in FRAMEWORK_PAGES}


@pytest.mark.smoke
def test_each_break_names_a_program_and_a_step_of_the_changelog() -> None:
    changelog = " ".join((ROOT / "CHANGELOG.md").read_text("utf-8").split())
    assert [entry for entry in BREAKS if entry.program not in PROGRAMS] == []
    assert [entry for entry in BREAKS if entry.upgrade_step not in changelog] == []


@pytest.mark.smoke
def test_a_program_imports_the_code_under_test(check: Check) -> None:
    def print_location(*_: object) -> None:
        assert Path(run_code("import pyesdb; print(pyesdb.__file__)").strip()).parents[1] == TODAY

    check(print_location, [])


@pytest.mark.smoke
def test_a_break_must_fail_as_listed_and_pass_after_its_step(check: Check) -> None:
    edit = "README.md", "import pyesdb", "import pyesdb  # upgraded"
    entry = Break("README.md", "has no attribute 'gone'", "", [edit])

    def broken(release: Path, _: pytest.FixtureRequest) -> None:
        if "# upgraded" not in (release / "README.md").read_text("utf-8"):
            run_code("import pyesdb; pyesdb.gone()")

    check(broken, [entry])
    with pytest.raises(pytest.fail.Exception, match="DID NOT RAISE"):
        check(PROGRAMS["README.md"], [entry])
    with pytest.raises(AssertionError, match="has no attribute 'gone'"):
        check(broken, [entry._replace(edits=[])])
