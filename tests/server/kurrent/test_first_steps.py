"""The first commands and the first connection string of the manual reach the right store."""

import re
import shlex
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

import pyesdb
from tests.support.docs.commands import HOWTO
from tests.support.kurrent import server as support
from tests.support.programs import node_package, program
from tests.support.server.serve_command import COMMAND, served

pytestmark = pytest.mark.slow

kurrent = support.official()
PAGE = HOWTO.parent / "coming-from/kurrentdb.md"


@pytest.fixture(scope="module")
def folder(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return tmp_path_factory.mktemp("first-steps")


@pytest.fixture(scope="module")
def address(folder: Path) -> Iterator[str]:
    page = PAGE.read_text("utf-8").replace("\\\n", "")
    block = re.findall(r"```text\n(.*?)```", page, re.DOTALL)[0]
    *steps, serve = map(shlex.split, block.splitlines())
    output = ""
    for _, *arguments in steps:
        output = subprocess.check_output([*COMMAND, *arguments], cwd=folder, text=True)
    options = [str(folder / word) if (folder / word).exists() else word for word in serve[2:]]
    options[options.index("--port") + 1] = "0"
    with served(folder / "shop-data", *options) as (url, _):
        first = re.findall(r"kurrentdb://[^`\s]+", page)[0]
        first = first.replace(":2113", re.findall(r":\d+", url)[-1])
        yield first.replace("tlsCaFile=", f"tlsCaFile={folder}/").replace("TOKEN", output.strip())


def append(address: str, stream: str) -> None:
    with kurrent.KurrentDBClient(address) as client:
        client.append_to_stream(
            stream, events=support.event(), current_version=kurrent.StreamState.ANY
        )


def test_the_user_name_alone_selects_the_store(address: str, folder: Path) -> None:
    assert "connectionName" not in address  # the clients for Go and Java do not send it
    with pyesdb.open(folder / "shop-data") as db:
        store = db.store("acme")
        store.append("native", pyesdb.NewEvent("Native", {"n": 1}, metadata={"m": 2}))
        script = Path(support.__file__).with_name("client.mjs")
        package = node_package("@kurrent/kurrentdb-client")
        subprocess.run([program("node"), script, package, address, "streams"], check=True)
        append(address, "python-1")
        append(address.replace("//acme:", "//admin:"), "admin-1")  # the token's only store
        assert {"python-1", "admin-1", "node-1"} <= {event.stream for event in store.read_all()}
        assert not list(db.store().read_all())


@pytest.mark.parametrize("user", ["default", "acne"])
def test_a_user_name_of_another_store_is_refused(address: str, folder: Path, user: str) -> None:
    with pytest.raises(kurrent.exceptions.KurrentDBClientError, match=r"(?i)denied|may not"):
        append(address.replace("//acme:", f"//{user}:"), "lost")
    with pyesdb.open(folder / "shop-data") as db:
        assert not list(db.store().read_all())
