"""Threads that decode a type for the first time, all at once."""

from pathlib import Path

import pytest

from tests.support.contract.tools import output_of

pytestmark = [
    pytest.mark.slow,
    pytest.mark.not_on("windows", reason="it needs the processes and signals of POSIX"),
]

DECODES = """
import dataclasses, sys, threading
from pyesdb import NewEvent
import pyesdb

sys.setswitchinterval(1e-6)
with pyesdb.open(sys.argv[1]) as db:
    db.store().append("s", NewEvent("Sold", {"item": {"names": ["a"]}}))
    event = db.store().read("s").first()
names = []

def decode(kind, together):
    together.wait()
    names.extend(event.decode(kind).item.names)

for _ in range(300):
    item = dataclasses.make_dataclass("Item", [("names", "list[str]")])
    given = dataclasses.make_dataclass("Sold", [("item", item)]), threading.Barrier(3)
    threads = [threading.Thread(target=decode, args=given) for _ in range(3)]
    for thread in threads:
        thread.start()
    for thread in threads:
        thread.join()
print(len(names))
"""


def test_concurrent_first_decoding_does_not_crash_the_process(tmp_path: Path) -> None:
    """With msgspec before 0.23, it ends with a segmentation fault."""
    assert output_of(DECODES, str(tmp_path)) == "900"
