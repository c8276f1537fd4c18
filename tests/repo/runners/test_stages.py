"""The runner of `make check` continues after a failure, and reruns only what it is asked to."""

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.waiting import until

RUNNER = [sys.executable, str(Path(__file__).parents[3] / "tools" / "stages.py")]
TABLE = """
[runs.check]
install = ["echo install >>ran"]
stages = "{LIST}"
waiting = "{WAITING}"
alone = "{ALONE}"
limit_s = "{LIMIT_S}"
WORD = "run"

[variables]
WAITING = ""
ALONE = ""
LIMIT_S = 100
WORD = "default"

[templates.echo]
run = ["echo {WORD:x-%} >>ran"]

[stages]
good.run = ["echo good >>ran", "echo FLAKY good"]
bad.run = ["echo bad >>ran", "echo the reason", "test -e repaired", "true"]
endless.run = ["echo $$ >pid.new", "mv pid.new pid", "exec sleep 1000"]
first.run = ["until grep good ran; do sleep 0.01; done", "echo first >>ran"]
second.run = ["echo second >>ran"]
plain = { like = "echo" }
own = { like = "echo", WORD = "a b" }
"""


@pytest.fixture(autouse=True)
def project(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (tmp_path / "tools").mkdir()
    (tmp_path / "tools" / "stages.toml").write_text(TABLE)
    monkeypatch.chdir(tmp_path)


def run(arguments: str, code: int, **variables: str) -> str:
    Path("ran").write_text("")
    done = subprocess.run(
        [*RUNNER, *arguments.split()],
        env=os.environ | variables,
        capture_output=True,
        text=True,
        check=False,
    )
    assert done.returncode == code, done
    return done.stdout + done.stderr


def ran() -> list[str]:
    return Path("ran").read_text().split()


def test_a_run_continues_after_a_failure_and_resumes_with_the_remaining_stages() -> None:
    output = run("check --slots 1", 1, LIST="bad good")
    assert ran() == ["install", "bad", "good"]
    assert re.search(r"\nbad +FAILED.*\ngood +passed +\d+ +\d+ +1 ", output)
    assert "the reason" in output
    assert "the reason" in Path("build/check/bad.log").read_text()
    Path("repaired").touch()
    assert "4 of 4 stages" in run("check --slots 1 --resume", 0, LIST="bad good second")
    assert ran() == ["install", "bad", "second"]


def test_only_named_stages_run() -> None:
    assert re.search(r"\nbad +not run", run("check --only good", 0, LIST="bad good"))
    assert ran() == ["install", "good"]
    assert "No such stage: goood" in run("check --only goood", 2, LIST="bad good")
    assert ran() == []


def test_the_stages_that_mostly_wait_run_one_after_another() -> None:
    run("check", 0, LIST="good", WAITING="first second")
    assert ran() == ["install", "good", "first", "second"]


def test_a_stage_that_runs_alone_begins_after_the_others_have_ended() -> None:
    output = run("check", 1, LIST="endless", ALONE="good", LIMIT_S="1")
    assert re.findall(r"^=== (\w+)", output, re.MULTILINE) == ["install", "endless", "good"]


def test_a_stage_that_hangs_is_stopped() -> None:
    assert re.search(r"\nendless +TIMEOUT", run("check", 1, LIST="endless", LIMIT_S="0.3"))


def test_an_interrupted_run_stops_its_stages_and_keeps_no_earlier_result() -> None:
    run("check", 0, LIST="good")
    command, variables = [*RUNNER, "check", "--slots=1"], os.environ | {"LIST": "endless good"}
    with subprocess.Popen(command, env=variables, stdout=subprocess.PIPE, text=True) as runner:
        until(Path("pid").exists)
        runner.terminate()
        assert re.search(r"\ngood +not run", runner.communicate()[0])
    assert runner.returncode == 1
    with pytest.raises(ProcessLookupError):
        os.kill(int(Path("pid").read_text()), 0)


def test_a_single_stage_returns_its_exit_code() -> None:
    assert "the reason" in run("bad", 1)
    assert ran() == ["bad"]


@pytest.mark.parametrize(
    ("arguments", "variables", "words"),
    [
        ("plain", {}, ["x-default"]),
        ("plain --in check", {}, ["x-run"]),
        ("own --in check", {}, ["x-a", "x-b"]),
        ("own --in check", {"WORD": "user"}, ["x-user"]),
    ],
)
def test_variables_of_the_user_override_the_stage_and_the_stage_overrides_the_run(
    arguments: str, variables: dict[str, str], words: list[str]
) -> None:
    run(arguments, 0, **variables)
    assert ran() == words
