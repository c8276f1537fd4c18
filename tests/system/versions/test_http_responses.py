"""The latest release's server and today's give the same responses to its documented requests."""

import json
import os
import re
import shutil
import subprocess
import sys
from collections.abc import Generator, Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import httpx
import pytest

from tests.support.programs import program
from tests.support.server.http import http_client
from tests.support.server.route_examples import Tour
from tests.support.versions.fixtures import LATEST, ROOT, Sources, Start

pytestmark = pytest.mark.slow
_VARYING = re.compile(
    r"\d{4}-\d\d-\d\d[T ][\d:.]+(Z|\+00:00)"  # a time
    r"|[0-9a-f]{8}(-[0-9a-f]{4}){3}-[0-9a-f]{12}|\b[0-9a-f]{32,64}\b|pyesdb_[\w-]{43}"  # random
    r'|(?<="lease":")[^"]+|\b0\.\d\.0\b'
)
_MEASURED = re.compile(
    r'"(pid|calls|trash_until|lag_s|file_bytes|figures|machine|created)":([\d.e-]+|null|\{.*?\})'
)
_BACKUP_TIME = re.compile(r'(?<="time":)\d+')
_HEADERS = "content-type", "etag", "cache-control", "allow", "www-authenticate"
_REWORDED = {".recover_stream again.body.detail"}
"""The messages for people whose wording has changed since the release."""


class ReleasedTour(Tour):
    """The examples before the changelog's upgrade step that adds `with_copies`."""

    def examples(self) -> dict[str, dict[str, Any]]:
        examples = super().examples()
        del examples["erase_person"]["json"]["with_copies"]
        return examples


def masked(text: str) -> str:
    """Replace what differs between two runs of the same server, and the versions."""
    text = _BACKUP_TIME.sub("0", text)
    return _MEASURED.sub(r'"\1":0', _VARYING.sub("*", text))


def differences(old: Any, new: Any, path: str = "") -> Iterator[str]:
    """Compare two documents. The new one may have further fields."""
    kinds = old.__class__, new.__class__
    if kinds == (dict, dict):
        for name in old:
            yield from differences(old[name], new.get(name, "(missing)"), f"{path}.{name}")
    elif kinds == (list, list) and len(old) == len(new):
        for index, item in enumerate(old):
            yield from differences(item, new[index], f"{path}[{index}]")
    elif old != new and path not in _REWORDED:
        yield f"{path}: {old!r} is now {new!r}"


@contextmanager
def server_of(package: Path, data: Path) -> Generator[int]:
    """Run `pyesdb serve` from these sources, and yield its port."""
    where = "--host", "127.0.0.1", "--port", "0", "--data", str(data)
    command = sys.executable, "-m", "pyesdb.cli", "serve", *where
    variables = os.environ | {"PYTHONPATH": str(package)}
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True, env=variables) as process:
        assert process.stdout is not None
        try:
            yield int(process.stdout.readline().rpartition(":")[2])
        finally:
            process.terminate()


def run_manual(page: str, port: int, token: str, folder: Path) -> dict[str, Any]:
    """Run the examples. Return their output, and the status and headers of each curl request."""
    (folder / ".curlrc").write_text(
        'write-out = "\\n%{stderr}%{method} %{http_code} %{content_type} %header{etag}\\n"'
    )
    variables = {
        "PATH": os.pathsep.join(os.path.dirname(program(name)) for name in ("curl", "jq")),
        "API": f"http://127.0.0.1:{port}/api/v1",
        "TOKEN": token,
        "CURL_HOME": str(folder),
    }
    commands = {"sh": [program("sh"), "-ec"], "js": [program("node"), "--input-type=module", "-e"]}
    outputs: dict[str, Any] = {}
    for language, command in commands.items():
        code = "".join(re.findall(rf"^```{language}\n(.*?)^```$", page, re.MULTILINE | re.DOTALL))
        done = subprocess.run(
            [*command, code], env=variables, cwd=folder, capture_output=True, text=True, check=True
        )
        printed = masked(re.sub(r"event: progress\n.*\n\n", "", done.stdout + done.stderr))
        lines = [line.removeprefix("data: ") for line in printed.splitlines()]
        outputs[language] = [json.loads(line) if line[:1] == "{" else line for line in lines]
    return outputs


def summary_of(response: httpx.Response) -> dict[str, Any]:
    headers = {name: response.headers.get(name, "") for name in _HEADERS}
    kind = headers["content-type"]
    text = "" if "octet-stream" in kind else masked(response.text)
    body = json.loads(text) if "json" in kind else text
    return {"status": response.status_code, "headers": headers, "body": body}


def run_reference(document: Any, port: int, token: str, kind: type[Tour]) -> dict[str, Any]:
    """Request each route on a missing store, then twice on a real one, then without a token."""
    names = {each["operationId"] for path in document["paths"].values() for each in path.values()}
    tour, missing = (kind(name, allow_redaction=True) for name in ("tour", "missing"))
    responses: dict[str, Any] = {}
    routes = [route for route in tour.routes() if route.name in names - {"get_openapi"}]
    assert len(routes) == len(names) - 1  # `test_http_and_mcp` compares the document
    with http_client(port, token) as client, http_client(port) as anonymous:
        for route in routes:
            if "store" in route.path_parameters and route.name != "create_store":
                responses[f"{route.name} missing"] = missing.send(client, route)
            responses[route.name] = tour.send(client, route)
            if route.writes and route.name not in ("claim_events", "recover_store"):
                responses[f"{route.name} again"] = tour.send(client, route)
        for route in routes:
            responses[f"{route.name} anonymous"] = tour.send(anonymous, route)
    summaries = {name: summary_of(response) for name, response in responses.items()}
    scavenges = [summaries[name]["body"] for name in ("scavenge_store", "scavenge_store again")]
    for body in *scavenges, *summaries["list_trash"]["body"]["stores"]:
        body["bytes"] = type(body["bytes"])  # the size of a file depends on its format
    return summaries


def test_documented_requests_get_the_same_responses(
    sources: Sources, start: Start, tmp_path: Path
) -> None:
    docs, old = sources(LATEST).parent / "docs", start(LATEST)
    page = (docs / "howto/http.md").read_text("utf-8")
    document = json.loads((docs / "reference/openapi.json").read_bytes())
    current = json.loads((ROOT / "docs/reference/openapi.json").read_bytes())
    documents = {LATEST: document, "today": current}
    old(f"from pyesdb import operations\ndb = open({str(tmp_path / 'seed')!r})")
    token = old("''.join(operations.add_token(db, 'admin', stores=['*'], may=['admin']))")
    old("db.close()")
    results: list[dict[str, Any]] = []
    for version in LATEST, "today":
        data = shutil.copytree(tmp_path / "seed", tmp_path / "data")  # for equal incarnations
        with server_of(sources(version), data) as port, http_client(port, token) as client:
            assert client.get("/openapi.json").json() == documents[version]
            manual = run_manual(page, port, token, tmp_path)
            kind = ReleasedTour if version == LATEST else Tour
            results.append(manual | run_reference(document, port, token, kind))
        shutil.rmtree(data)
    assert "\n".join(differences(results[0], results[1])) == ""
