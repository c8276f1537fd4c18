"""Clients that the manual's commands generate use a real server."""

import os
import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.docs.commands import HOWTO
from tests.support.options import absent
from tests.support.programs import program
from tests.support.server.api import Api, api

__all__ = ["api"]

PROGRAMS = Path(__file__).parents[2] / "support/generated_clients"
GENERATOR = str(Path(sys.prefix, "generator", "openapi_generator_cli", "openapi-generator.jar"))
"""It also contains Jackson, which the Java client needs."""
JARS = [
    f"/usr/share/java/{name}.jar" for name in ("jakarta-annotation-api", "httpmime", "httpcore")
]

pytestmark = [
    pytest.mark.long,
    pytest.mark.timeout(600),
]


@pytest.mark.parametrize("language", ["java", "python"])
def test_a_client_creates_appends_reads_backs_up_and_restores(
    api: Api, tmp_path: Path, language: str
) -> None:
    if not Path(GENERATOR).exists():
        absent("java", "OpenAPI Generator is not installed; `make java` installs it")
    address = f"http://127.0.0.1:{api.port}/api/v1"
    variables = {"API": address, "TOKEN": api.token, "PYTHONPATH": "python-client"}

    def run(*command: str | Path) -> str:
        done = subprocess.run(
            command, cwd=tmp_path, env=variables, capture_output=True, text=True, check=False
        )
        assert done.returncode == 0, done.stdout + done.stderr
        return done.stdout

    java = program("java"), "-XX:TieredStopAtLevel=1", f"-Djava.io.tmpdir={tmp_path}"
    manual = (HOWTO / "http.md").read_text("utf-8").replace("\\\n", "")
    [options] = re.findall(rf"^openapi-generator-cli (.* -g {language} .*)", manual, re.MULTILINE)
    run(*java, "-jar", GENERATOR, *shlex.split(options.replace("$API", address)))
    if language == "java":
        classes = "-cp", os.pathsep.join([".", GENERATOR, *JARS])
        sources = tmp_path.glob("java-client/src/main/**/*.java")
        run(
            program("javac"),
            "-proc:none",
            *classes,
            "-d",
            ".",
            *sources,
            PROGRAMS / "Scenario.java",
        )
        output = run(*java, *classes, "Scenario", language)
    else:
        output = run(sys.executable, PROGRAMS / "scenario.py", language)

    incarnation = api.client.get(f"/stores/{language}").json()["incarnation"]
    reads = "read 2 30", "read 1 30", '{"total":30}', "list", "map"
    assert output.splitlines() == [str(incarnation), "refused 409", *reads]
