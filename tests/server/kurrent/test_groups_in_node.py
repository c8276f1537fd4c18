"""Persistent subscriptions, through the official Node client."""

import json
import signal
import subprocess
from pathlib import Path
from typing import Any

import pytest

from tests.support.kurrent import server
from tests.support.kurrent.groups import figures
from tests.support.programs import node_package, program
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow


def test_the_node_client_uses_groups_on_a_stream_a_category_and_all(
    open_server: Any, native: Any
) -> None:
    script = Path(server.__file__).with_name("groups.cjs")
    package = node_package("@kurrent/kurrentdb-client")
    command = [program("node"), script, package, open_server.address(native.id)]
    try:
        command.append(str(open_server.process.pid))
        done = subprocess.run(command, capture_output=True, text=True, check=False)
    finally:
        open_server.process.send_signal(signal.SIGCONT)
    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout) == {
        "again": "persistent-subscription-exists",
        "stream": [[1, 0], [1, 1], [2, 0]],
        "settings": ["1", "Pinned"],
        "parked": 1,
        "replayed": 1,
        "dropped": "persistent-subscription-dropped",
        "category": [[0, 0], [1, 0], [2, 0]],
        "all": [[0, 0], [2, 0]],
        "deleted": "persistent-subscription-does-not-exist",
        "listed": ["$all", "$ce-order"],
    }
    for name in "$all::g", "$ce-order::g":
        until(lambda name=name: equals(figures(native, name)[1:], (0, 0)))
        assert figures(native, name) == (0, 0, 0)
