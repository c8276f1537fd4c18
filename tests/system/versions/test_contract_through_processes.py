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


FROZEN_COPIES = "A copy, and a store restored under another id, start frozen"
REPEATED_ERASURES = "Restores and recoveries repeat later redactions"
MISSING_PATHS = "Correct the path, or pass `missing_ok=True`"

EXPECTED_FAILURES: list[ExpectedFailure] = [
    # Its child process opens the server's directory, and does not report the refusal.
    ExpectedFailure(
        "test_a_killed_backup_leaves_no_valid_file",
        "assert '0' == '9'",
        None,
    ),
    # It replaces the release's format in `pyesdb.json`, which has another one.
    ExpectedFailure(
        "test_a_directory_of_a_newer_format_is_refused_and_left_alone",
        "DID NOT RAISE NewerFormat",
        None,
    ),
    ExpectedFailure(
        "test_a_copy_and_a_backup_keep_deferred_events",
        "assert [] == [(1, 1), (2, 1)]",
        FROZEN_COPIES,
    ),
    ExpectedFailure(
        "test_a_deferred_event_is_delivered_in_a_copy_that_lacks_the_parked_event",
        "StoreFrozen",
        FROZEN_COPIES,
    ),
    ExpectedFailure(
        "test_replacing_keeps_the_position_and_all_unacknowledged_events",
        "StoreFrozen",
        FROZEN_COPIES,
    ),
    ExpectedFailure(
        "test_a_copy_and_a_backup_have_the_subscriptions",
        "StoreFrozen",
        FROZEN_COPIES,
    ),
    ExpectedFailure(
        "test_only_a_backup_from_before_a_redaction_is_refused",
        "DID NOT RAISE ConflictError",
        REPEATED_ERASURES,
    ),
    ExpectedFailure(
        "test_a_later_backup_of_an_earlier_copy_is_refused_until_it_is_redacted_too",
        "DID NOT RAISE ConflictError",
        REPEATED_ERASURES,
    ),
    ExpectedFailure(
        "test_a_restore_from_a_file_warns_of_a_later_redaction",
        "Redact them again",
        REPEATED_ERASURES,
    ),
    ExpectedFailure(
        "test_a_redaction_changes_only_the_given_values",
        "No selected event has the path typo",
        MISSING_PATHS,
    ),
    ExpectedFailure(
        "test_wrong_arguments_change_nothing",
        "No selected event has the path customer.mail",
        MISSING_PATHS,
    ),
    ExpectedFailure(
        "test_the_whole_data_of_one_event_can_be_replaced",
        "No selected event has the path customer.email",
        MISSING_PATHS,
    ),
    ExpectedFailure(
        "test_the_result_warns_of_events_and_paths_that_nearly_match",
        "that it nearly matches",
        "Correct the selector, such as",
    ),
    ExpectedFailure(
        "test_the_result_warns_if_a_redacted_value_remains_in_a_tag_or_stream_name.*-False",
        "stays in a tag",
        "Replace the value there too, or pass `elsewhere_ok=True`",
    ),
    ExpectedFailure(
        "test_hidden_events_stay_hidden_in_a_copy_of_selected_events",
        "hides its events before version",
        "Split off the stream with `copy_events(",
    ),
    ExpectedFailure(
        "test_purge_erases_a_store_that_is_only_in_the_trash",
        "DID NOT RAISE StoreNotFound",
        "repeat the call, which no longer raises `StoreNotFound`",
    ),
    ExpectedFailure(
        "test_load_leaves_out_a_snapshot_whose_next_events_are_hidden",
        "To load only the visible events",
        "`IncompleteState` from `Store.load`",
    ),
    ExpectedFailure(
        "test_the_events_view_shows_the_same_events_as_a_read",
        "!= [2, 't', 0, 'Happened']",
        "So does the file's view `events`",
    ),
    ExpectedFailure(
        "test_the_old_store_stays_in_the_trash_for_a_day",
        "assert 'later' == ''",
        "A set-back keeps the present settings",
    ),
    ExpectedFailure(
        "test_a_restore_warns_of_expired_events_and_hides_none",
        "assert 'older than their max_age' in",
        "a copy or restore with events past their `max_age` log no warning",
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
