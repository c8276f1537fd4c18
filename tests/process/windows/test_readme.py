"""The README's examples and the demo, on Windows."""

import json
import re
import shlex

import pytest

from tests.support.docs.examples import ADDRESS, BLOCK, ROOT
from tests.support.windows.processes import PYESDB, last_word, output_of, python, running

README = (ROOT / "README.md").read_text("utf-8")
FIRST, CLIENT = BLOCK.findall(README)


def test_the_first_program_and_the_commands() -> None:
    assert output_of(*python(FIRST)).splitlines() == [
        "0 OrderPlaced {'total': 30}",
        "1 OrderPaid {'by': 'card'}",
    ]
    (block,) = re.findall(r"^```sh\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)
    stores, _, events, streams = [output_of(*shlex.split(line)) for line in block.splitlines()]
    assert "tenant-acme" in stores
    assert "OrderPaid" in events
    assert "order-2" in streams


def test_the_server_and_its_client() -> None:
    with running(*PYESDB, "serve", "--data", "shop-data", "--port", "0") as server:
        printed = output_of(*python(CLIENT.replace(ADDRESS, last_word(server))))
    assert printed.splitlines() == re.findall(r"print\(.*# (.*)", CLIENT)


@pytest.mark.timeout(600)
def test_the_demo_agrees_with_its_csv() -> None:
    summary = output_of(*PYESDB, "demo", "--json").splitlines()[-1]
    assert '"wrong_steps": 0' in json.dumps(json.loads(summary))
