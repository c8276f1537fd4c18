"""Every ```python block of the README and of docs/ runs: page by page, in order, one namespace.

`programs/` has the checks that would make the pages too long. `check_PAGE.py` imports the blocks of
its page as the module `shop`. For a framework, that module is its file in examples/shops.
"""

import importlib.util
import re
import shutil
from pathlib import Path
from typing import Any

import pytest

from tests.support.docs.examples import (
    NEEDS,
    PROGRAMS,
    ROOT,
    WITHOUT_A_PAGE,
    files,
    program,
    run,
)
from tests.support.options import absent
from tests.support.redis_server import started_redis
from tools.excerpts import EXCERPT

PAGES = [ROOT / "README.md", ROOT / "CONTRIBUTING.md", *sorted((ROOT / "docs").rglob("*.md"))]


def case(page: Path) -> Any:
    """A page to run; what it shows may need ciphers."""
    marks = [pytest.mark.encryption] if page.stem == "encryption" else []
    return pytest.param(page, id=str(page.relative_to(ROOT)), marks=marks)


SHOPS = {path.stem.removeprefix("with_"): path for path in ROOT.glob("examples/shops/with_*.py")}
WITH_CODE = [page for page in PAGES if page.stem not in SHOPS and program(page).strip()]


def require_libraries(subject: str) -> None:
    for name in NEEDS.get(subject, ()):
        if not importlib.util.find_spec(name):
            absent("libraries", f"{name} is not installed; `make check` installs it")


def write_script(subject: str, code: str, folder: Path) -> Path:
    """Return the script that runs the code: the subject's check program, or the code itself."""
    if (check := PROGRAMS / f"check_{subject}.py").exists():
        (folder / "shop.py").write_text(code, "utf-8")
        shutil.copy(PROGRAMS / "waiting.py", folder)
        return Path(shutil.copy(check, folder))
    script = folder / f"page-{subject}.py"  # no name of a module that it imports
    script.write_text(code, "utf-8")
    return script


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("page", [case(page) for page in WITH_CODE])
def test_the_examples_of_a_page_run(page: Path, tmp_path: Path) -> None:
    """The README twice in one folder: the second time it meets what the first has left there."""
    require_libraries(page.stem)
    script = write_script(page.stem, program(page), tmp_path)
    if page.stem == "caches":
        with started_redis(tmp_path) as url:
            run(script, REDIS_URL=url)
        return
    for _ in range(2 if page.name == "README.md" else 1):
        run(script)


@pytest.mark.slow
@pytest.mark.timeout(600)
@pytest.mark.parametrize("framework", sorted(SHOPS))
def test_the_example_of_a_framework_runs(framework: str, tmp_path: Path) -> None:
    require_libraries(framework)
    assert (PROGRAMS / f"check_{framework}.py").exists()
    run(write_script(framework, SHOPS[framework].read_text("utf-8"), tmp_path))


def test_every_check_program_belongs_to_a_page() -> None:
    checked = {path.stem.removeprefix("check_") for path in PROGRAMS.glob("check_*.py")}
    assert set(NEEDS) - {"pandas-duckdb"} <= checked <= {*SHOPS, *(page.stem for page in WITH_CODE)}


def test_only_pages_with_their_own_test_contain_file_blocks() -> None:
    """Those tests are test_tutorial.py and test_outbox.py."""
    assert {page.stem for page in PAGES if files(page)} == {"tutorial", "postgresql-kafka"}


@pytest.mark.slow
@pytest.mark.parametrize("name", WITHOUT_A_PAGE)
def test_documented_claims_without_an_example_are_true(name: str, tmp_path: Path) -> None:
    run(Path(shutil.copy(PROGRAMS / name, tmp_path)))


FENCES = {
    "python", "sh", "sql", "text", "{include}", "{toctree}", "{eval-rst}",
    "docker", "ini", "js", "nginx", "toml", "ts", "yaml",
}  # fmt: skip


def test_pages_use_only_the_code_fences_that_are_tested() -> None:
    """Python is spelled `python`, so that no example escapes."""
    for page in PAGES:
        text = EXCERPT.sub("", page.read_text("utf-8"))  # the examples have their own tests
        fences = set(re.findall(r"^ *```(\S+)$", text, re.MULTILINE))
        assert fences <= FENCES, page
