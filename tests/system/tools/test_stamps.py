"""A check skips only what has passed on the same tree, with the same options and libraries."""

import os
import re
import shutil
import signal
import subprocess
import sys
import venv
from pathlib import Path

import pytest

from tests.support.programs import FEW_PLUGINS, program

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(os.name != "posix", reason="the checks use make"),
]

ROOT = Path(__file__).parents[3]
TOOL = ROOT / "tools" / "stamps.py"
SKIPPED = "Skipped, because it has passed on this tree: "
COMMIT = "git add -A && git -c user.name=n -c user.email=n@example.org commit -q --no-gpg-sign -m m"


def shell(folder: Path, script: str) -> None:
    subprocess.run(["sh", "-ec", script], cwd=folder, check=True)


@pytest.fixture
def clone(tmp_path: Path) -> Path:
    """A small repository. Files in its `build` folder steer the commands of a test."""
    program("git")
    folder = tmp_path / "clone"
    folder.mkdir()
    (folder / ".gitignore").write_text("build/\n__pycache__/\n.venv*/\n")
    shell(folder, "git init -q; mkdir src docs build; echo 1 | tee src/a src/b.md docs/a > a.md")
    shell(folder, COMMIT)
    return folder


def run_part(
    clone: Path, script: str = "", *options: str, python: Path | str = sys.executable
) -> subprocess.CompletedProcess[str]:
    command = [python, TOOL, *options, "--", "sh", "-ec", f"echo ran $1; {script}", "sh"]
    return subprocess.run(command, cwd=clone, capture_output=True, text=True, check=False)


def runs(clone: Path, script: str = "", *options: str, python: Path | str = sys.executable) -> bool:
    """Whether a part that succeeds is run. Otherwise, it must say so in one line."""
    done = run_part(clone, script, *options, python=python)
    assert done.returncode == 0, done.stderr
    if done.stdout.startswith("ran"):
        return True
    assert re.fullmatch(f"{SKIPPED}.*\n", done.stdout)
    return False


def make_environment(folder: Path, *libraries: str) -> Path:
    """Create an environment that claims to have these libraries, and return its Python."""
    venv.create(folder, clear=True, symlinks=True)
    (packages,) = folder.glob("lib/*/site-packages")
    for library in libraries:
        (packages / f"{library}.dist-info").mkdir()
    return folder / "bin" / "python"


# -- parts


@pytest.mark.parametrize(
    "change",
    [
        "echo 2 > src/a",
        "echo 2 > src/a; git add src/a",
        f"echo 2 > src/a; {COMMIT}",
        "echo 2 > docs/a",
        "touch src/untracked",
        "rm src/a",
        "mv src/a src/aa",
        "chmod +x src/a",
    ],
)
def test_any_change_runs_a_part_again(clone: Path, change: str) -> None:
    assert runs(clone)
    shell(clone, change)
    assert runs(clone)
    assert not runs(clone)


def test_commits_and_ignored_files_keep_a_stamp(clone: Path) -> None:
    shell(clone, "echo 2 > src/a; touch src/0; rm docs/a")
    assert runs(clone)
    shell(clone, f"touch build/output src/a; {COMMIT}")
    assert not runs(clone)


def test_a_part_may_ignore_files(clone: Path) -> None:
    options = "--ignore=docs/**", "--ignore=*.md"
    assert runs(clone, "", *options)
    shell(clone, "echo 2 | tee docs/a > a.md")
    assert not runs(clone, "", *options)
    shell(clone, "echo 2 > src/b.md")
    assert runs(clone, "", *options)


def test_another_command_or_variable_has_its_own_stamp(
    clone: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    assert runs(clone)
    assert runs(clone, "true")
    monkeypatch.setenv("PYTEST_ADDOPTS", "--sharing")
    assert runs(clone)


@pytest.mark.parametrize(
    ("name", "libraries", "is_run"),
    [
        (".venv", ["apsw-2", "django-1"], False),
        (".venv", ["apsw-1"], True),
        (".venv", [], True),
        (".venv-encryption", ["apsw-2"], True),
    ],
)
def test_a_stamp_needs_its_environment(
    clone: Path, name: str, libraries: list[str], is_run: bool
) -> None:
    assert runs(clone, python=make_environment(clone / ".venv-test", "apsw-2"))
    assert runs(clone, python=make_environment(clone / name, *libraries)) == is_run


def test_another_python_has_its_own_stamp(clone: Path) -> None:
    python = make_environment(clone / ".venv")
    assert runs(clone, python=python)
    (packages,) = clone.glob(".venv/lib/*/site-packages")
    (packages / "version.pth").write_text("import sys; sys.version += ' rebuilt'\n")
    assert runs(clone, python=python)


@pytest.mark.parametrize(("ending", "code"), [("exit 3", 3), ("kill -9 $$", 137)])
def test_a_failed_part_leaves_no_stamp(clone: Path, ending: str, code: int) -> None:
    assert [run_part(clone, ending).returncode for _ in range(2)] == [code, code]


@pytest.mark.parametrize("number", [signal.SIGINT, signal.SIGTERM])
def test_an_interrupted_part_leaves_no_stamp_even_if_it_succeeds(clone: Path, number: int) -> None:
    script = "trap 'exit 0' INT TERM; echo ready; until test -f build/go; do sleep 0.05; done"
    command = [sys.executable, TOOL, "--", "sh", "-c", script]
    with subprocess.Popen(command, cwd=clone, stdout=subprocess.PIPE, process_group=0) as process:
        assert process.stdout.readline() == b"ready\n"
        os.killpg(process.pid, number)
        assert process.wait() == 128 + number
    (clone / "build" / "go").touch()
    assert subprocess.check_output(command, cwd=clone) == b"ready\n"


@pytest.mark.parametrize("edit", ["echo 2 > src/a", "echo 2 > src/a; echo 1 > src/a", "rm src/a"])
def test_a_part_leaves_no_stamp_if_the_tree_changes_meanwhile(clone: Path, edit: str) -> None:
    script = "sh build/edit"
    (clone / "build" / "edit").write_text(edit)
    assert "no stamp, because src/a has changed" in run_part(clone, script).stdout
    shell(clone, ": > build/edit")
    assert not (clone / "build" / "stamps").exists()
    shell(clone, "echo 1 > src/a")
    assert runs(clone, script)


def test_without_git_a_part_always_runs(clone: Path) -> None:
    archive = clone / "build"  # the repository around it ignores all its files
    assert runs(archive)
    assert runs(archive)
    shutil.rmtree(clone / ".git" / "objects")
    assert runs(clone)
    assert runs(clone)


def test_a_nested_repository_turns_the_stamps_off(clone: Path) -> None:
    shell(clone, "git init -q src/nested")
    for _ in range(2):
        assert re.fullmatch("Stamps are not used.*src/nested'\nran\n", run_part(clone).stdout)


def test_only_the_failed_slices_run_again(clone: Path) -> None:
    script = "test $1 != --slice=2/3 || test -f build/repaired"
    first = run_part(clone, script, "--slices=3")
    assert (first.returncode, first.stdout.count("ran")) == (1, 3)
    (clone / "build" / "repaired").touch()
    second = run_part(clone, script, "--slices=3")
    assert second.returncode == 0
    assert second.stdout == f"{SKIPPED}--slice=1/3\nran --slice=2/3\n{SKIPPED}--slice=3/3\n"


# -- single tests

TESTS = """
import os, pytest
from pathlib import Path

def is_set(name):
    return Path("build", name).exists()

@pytest.fixture(scope="session", autouse=True)
def replay():
    yield
    assert not is_set("replay-fails")

def test_first(request):
    if is_set("cleanup-fails"):  # as after the last garbage collection has found a leak
        request.config.add_cleanup(lambda: 1 / 0)

def test_skipped():
    if is_set("skip"):
        pytest.skip("no library")

def test_failed():
    assert not is_set("fail")

def test_subtests(subtests):
    with subtests.test():
        pass
    with subtests.test():
        test_skipped()

def test_last():
    if is_set("interrupt"):
        raise KeyboardInterrupt
    if is_set("crash"):
        os._exit(1)
    if is_set("edit"):
        Path("src/a").write_text("1\\n")
"""
ALL = {"first", "skipped", "failed", "subtests", "last"}


def run_tests(clone: Path, options: str = "", flags: str = "", code: int = 0) -> set[str]:
    """Run pytest with the plugin, and return the names of the tests that pass."""
    if not (clone / "test_it.py").exists():
        (clone / "test_it.py").write_text(TESTS)
    for flag in flags.split():
        (clone / "build" / flag).touch()
    command = [sys.executable, "-m", "pytest", "-rp", "-p", "tests.support.options"]
    command += ["-p", "tests.support.passed", "--rootdir=.", *options.split()]
    environment = {**os.environ, "PYTHONPATH": str(ROOT), **FEW_PLUGINS}
    done = subprocess.run(
        command, cwd=clone, env=environment, capture_output=True, text=True, check=False
    )
    for flag in flags.split():
        (clone / "build" / flag).unlink()
    assert done.returncode == code, done.stdout + done.stderr
    return set(re.findall(r"^PASSED \S*::test_(\S+)", done.stdout, re.MULTILINE))


@pytest.mark.parametrize("workers", ["-n 0", "-n 2"])
def test_a_later_run_repeats_only_the_tests_that_have_not_passed(clone: Path, workers: str) -> None:
    run_tests(clone, workers, flags="skip")
    assert run_tests(clone, f"{workers} --except-passed") == {"skipped", "subtests"}
    assert run_tests(clone, f"{workers} --except-passed") == set()


def test_tests_run_again_after_a_change_or_without_the_option(clone: Path) -> None:
    assert run_tests(clone) == ALL
    assert run_tests(clone) == ALL
    run_tests(clone, "--except-passed -k nothing", code=pytest.ExitCode.NO_TESTS_COLLECTED)
    shell(clone, "echo 2 > src/a")
    assert run_tests(clone, "--except-passed") == ALL


def test_only_options_that_do_not_change_a_test_share_its_stamp(clone: Path) -> None:
    run_tests(clone, "--replay=4 -k first")
    neutral = "-q --target=remote --require=nats -n 1 --dist worksteal -m not(x) test_it.py"
    assert run_tests(clone, f"--except-passed --replay=4 {neutral}") == ALL - {"first"}
    assert run_tests(clone, "--except-passed --replay=1") == ALL
    for option in ("--sharing", "--encrypted", "--processes 3", "--kind=idle", "-W error"):
        assert run_tests(clone, f"--except-passed --replay=4 {option}") == ALL, option


@pytest.mark.parametrize(
    ("flag", "workers", "code"),
    [
        ("fail", 0, 1),  # the test that has passed may have caused this failure
        ("fail", 1, 1),
        ("cleanup-fails", 0, 1),
        ("replay-fails", 0, 1),
        ("replay-fails", 1, 1),
        ("crash", 1, 1),
        ("interrupt", 0, 2),
        ("edit", 0, 0),
    ],
)
def test_no_test_counts_unless_its_run_succeeds(
    clone: Path, flag: str, workers: int, code: int
) -> None:
    assert "first" in run_tests(clone, f"-n {workers}", flag, code)
    assert run_tests(clone, "--except-passed") == ALL


def test_a_failure_ends_the_stamp_of_an_earlier_run(clone: Path) -> None:
    run_tests(clone)
    run_tests(clone, flags="fail", code=1)
    assert "failed" in run_tests(clone, "--except-passed")


def test_the_slices_run_each_test_once(clone: Path) -> None:
    names = ALL | set("abcdef")
    for name in "abcdef":
        (clone / "src" / f"test_{name}.py").write_text(f"def test_{name}(): pass")
    slices = [run_tests(clone, f"--slice={number}/3") for number in (1, 2, 3)]
    assert sorted(name for passed in slices for name in passed) == sorted(names)
    assert names not in slices
    assert run_tests(clone, "--slice=1/3 -k nothing") == set()
