"""The latest release's contract and client, with today's server of three processes.

A change that breaks one of its tests on purpose adds it to `EXPECTED_FAILURES`. The test must then
fail as listed. A release empties the list.
"""

import io
import os
import re
import subprocess
import sys
import tarfile
from pathlib import Path
from typing import NamedTuple
from xml.etree import ElementTree as ET

import pytest

from tests.support.marks import long
from tests.support.programs import FEW_PLUGINS
from tests.support.versions.fixtures import LATEST, ROOT, TODAY, Sources

PARTS = "test_[a-c]*.py", "test_[d-o]*.py", "test_[p-z]*.py"

FILES = (
    "pyproject.toml",
    "tests/__init__.py",
    "tests/conftest.py",
    "tests/contract",
    "tests/support",
)

CONFTEST = """
import pyesdb

assert pyesdb.__file__.startswith({sources!r})


@pytest.fixture
def rival(face, db, data_dir, own_store):
    with pyesdb.open(face.serving[data_dir.resolve()].url) as database:
        yield database.store(own_store.id)
"""
"""The release's own `rival` opens the server's directory, whose format may be too new for it."""

PASSED_SHARE_MIN = 0.85
"""The contract skips up to a tenth of a part, such as the tests that patch the engine."""

NEWER_FILES = re.compile(
    r"pyesdb\.model\.errors\.NewerFormat: "
    r".*(store\.db has format \d+|has format \d+ \(pyesdb\.json\)), but this pyesdb supports"
)
"""The release's engine refuses the files of today's server. A client never opens them."""


class ExpectedFailure(NamedTuple):
    """A test of the release that must fail with today's server."""

    test: str
    """A regular expression that matches the start of its name, or of its variants' names."""
    error: str
    """A part of the failure's message."""
    change: str | None
    """The change, as CHANGELOG.md says it. None if the fault is the test's."""


EXPECTED_FAILURES: list[ExpectedFailure] = [
    ExpectedFailure(
        r"test_a_retention_limit_postpones_the_snapshot_of_a_long_load\[.*max_age",
        "(102, 2)",
        "a decider with `snapshot_every` stores a snapshot with each command",
    ),
    ExpectedFailure(
        "test_the_settings_and_the_class_can_refuse",
        "DID NOT RAISE",
        "A frozen store accepts `erase_person`",
    ),
    ExpectedFailure(
        "test_a_store_that_is_recovered_under_another_id_is_live",
        "StoreFrozen",
        "Like a copy, it now starts frozen",
    ),
    # These assume that the server's directory has the release's format.
    ExpectedFailure("test_a_killed_backup_leaves_no_valid_file", "assert '0' == '9'", None),
    ExpectedFailure("test_a_directory_of_a_newer_format_is_refused", "DID NOT RAISE", None),
    ExpectedFailure(
        "test_the_refusal_explains_that_retention_has_hidden_the_events",
        "DID NOT RAISE",
        "`recover_stream` also brings back the events that `max_age` or `max_count` has hidden",
    ),
]


@pytest.fixture(scope="module")
def released_contract(sources: Sources, tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A folder with the release's contract and fixtures, which can start today's server."""
    sources(LATEST)  # skips the test in a copy without history
    folder = tmp_path_factory.mktemp("contract")
    archive = subprocess.check_output(["git", "archive", LATEST, *FILES], cwd=ROOT)
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        tar.extractall(folder)
    with (folder / "tests" / "contract" / "conftest.py").open("a", encoding="utf-8") as file:
        file.write(CONFTEST.format(sources=str(sources(LATEST))))
    return folder


def judge(case: ET.Element) -> str:
    """Return "passed", "skipped" or "failed as listed" for a test of a JUnit report.

    For any other outcome, return what is wrong.
    """
    name = case.attrib["name"]
    problems = [*case.iter("failure"), *case.iter("error")]
    messages = [problem.attrib["message"] for problem in problems]
    tracebacks = "\n".join(problem.text or "" for problem in problems)
    for entry in EXPECTED_FAILURES:
        if re.match(entry.test, name):
            if messages and all(entry.error in message for message in messages):
                return "failed as listed"
            return f"{name} did not fail with {entry.error!r}.\n{tracebacks}"
    if not problems:
        return "passed" if case.find("skipped") is None else "skipped"
    # After a server has failed to start, the fixtures open its directory to find the reason.
    if all(map(NEWER_FILES.search, messages)) and "StartFailed" not in tracebacks:
        return "skipped"
    return f"{name} failed.\n{tracebacks}"


def test_each_expected_failure_quotes_the_changelog() -> None:
    changelog = " ".join((ROOT / "CHANGELOG.md").read_text("utf-8").split())
    changes = [entry.change for entry in EXPECTED_FAILURES if entry.change is not None]
    assert [change for change in changes if change not in changelog] == []


@pytest.mark.slow
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("modules", ["test_idempotence.py", *long(*PARTS)])
def test_the_contract_of_the_latest_release_passes_through_three_processes(
    sources: Sources, released_contract: Path, modules: str, tmp_path: Path
) -> None:
    files = sorted((released_contract / "tests" / "contract").glob(modules))
    assert files
    target = "--target=processes", "--kind=default", f"--server={TODAY}", "--replay=0"
    selection = "-m", "not stress", "-k", "processes"
    report = tmp_path / "report.xml"
    output = "-q", "--tb=short", f"--junitxml={report}"
    done = subprocess.run(
        [sys.executable, "-m", "pytest", *output, *target, *selection, *files],
        env={**os.environ, **FEW_PLUGINS, "PYTHONPATH": str(sources(LATEST))},
        cwd=released_contract, capture_output=True, text=True, check=False,
    )  # fmt: skip
    finished = pytest.ExitCode.OK, pytest.ExitCode.TESTS_FAILED
    assert done.returncode in finished, done.stdout[-20_000:] + done.stderr
    outcomes = [judge(case) for case in ET.parse(report).iter("testcase")]
    wrong = [text for text in outcomes if text not in {"passed", "skipped", "failed as listed"}]
    assert not wrong, "\n\n".join(wrong)
    assert outcomes.count("passed") > PASSED_SHARE_MIN * len(outcomes)
