"""The README's examples and the demo, on Windows."""

import json
import re
import shlex

import pytest

from pyesdb.platform import IS_WINDOWS
from tests.support.docs.examples import BLOCK, ROOT
from tests.support.windows.processes import PYESDB, last_word, output_of, python, running

pytestmark = [
    pytest.mark.slow,
    pytest.mark.skipif(not IS_WINDOWS, reason="it needs Windows: see `make windows`"),
]

README = (ROOT / "README.md").read_text("utf-8")
(EXAMPLE,) = BLOCK.findall(README)
PRINTED = ["0 OrderPlaced {'total': 30}", "1 OrderPaid {'by': 'card'}"]


def test_the_first_program_and_the_commands_run() -> None:
    assert output_of(*python(EXAMPLE)).splitlines() == PRINTED
    (block,) = re.findall(r"^```sh\n(.*?)^```$", README, re.MULTILINE | re.DOTALL)
    stores, events = [output_of(*shlex.split(line)) for line in block.splitlines()]
    assert "tenant-acme" in stores
    assert "OrderPaid" in events


def test_the_server_and_its_client_run() -> None:
    with running(*PYESDB, "serve", "--data", "shop-data", "--port", "0") as server:
        printed = output_of(*python(EXAMPLE.replace("shop-data", last_word(server))))
    assert printed.splitlines() == PRINTED


@pytest.mark.timeout(600)
def test_the_demo_passes_all_its_checks() -> None:
    summary = output_of(*PYESDB, "demo", "--json").splitlines()[-1]
    assert '"wrong_steps": 0' in json.dumps(json.loads(summary))
