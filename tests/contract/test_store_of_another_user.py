"""One store belongs to another user: the others are listed, backed up and continue to work."""

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path

import pytest

SCRIPT = """
import importlib.readers, importlib.resources, json, os, sys
import pyesdb
from pyesdb import NewEvent
from datetime import timedelta
from pyesdb.operations import CleanUp, back_up, clean_up, doctor

top, foreign = sys.argv[1:]
folder = f"{top}/data"
idle = CleanUp(action="freeze", idle_for=timedelta(microseconds=1))
with pyesdb.open(folder) as db:
    for name in ("acme", "of-root"):
        db.create_store(name).append("order-1", NewEvent("OrderPlaced"))
    back_up(db, f"{top}/first")  # modules that the other user may not load are there by now
doctor(folder)
if os.geteuid() == 0:  # switch to a user that owns all but one directory
    for base, _, files in os.walk(top):
        for path in (base, *(f"{base}/{name}" for name in files)):
            if not f"{path}/".startswith(f"{folder}/stores/{foreign}/"):
                os.chown(path, 65534, 65534)
    os.setgid(65534)
    os.setuid(65534)
else:
    os.chmod(f"{folder}/stores/{foreign}", 0)

said = {}
def tell(name, call):
    try:
        said[name] = call()
    except pyesdb.PyesdbError as error:
        said[name] = type(error).__name__

with pyesdb.open(folder) as db:
    tell("listed", lambda: {name: info.status for name, info in db.list_stores().items()})
    tell("backups", lambda: [row.store_id for row in back_up(db, f"{top}/backups") if row.info])
    tell("read", lambda: db.store("of-root").read("order-1").to_list())
    tell("append", lambda: db.store("of-root").append("order-1", NewEvent("OrderPaid")))
    tell("other", lambda: db.store("acme").append("order-1", NewEvent("OrderPaid")).version)
    if foreign == "of-root":
        tell("remove", lambda: db.remove_store("of-root"))
    tell("again", lambda: sorted(db.list_stores()))
    tell("cleaned", lambda: [row.store_id for row in clean_up(db, idle) if row.done])
tell("doctor", lambda: doctor(folder).ok)
print(json.dumps(said))
"""


@pytest.fixture
def reached() -> Iterator[Path]:
    """A folder for the other user as well: each session of pytest shuts its own for others."""
    root = os.environ.get("PYTEST_DEBUG_TEMPROOT")
    with tempfile.TemporaryDirectory(
        prefix="tests-users-", dir=root, ignore_cleanup_errors=True
    ) as folder:
        os.chmod(folder, 0o755)
        yield Path(folder)


@pytest.mark.not_on(
    "windows", reason="it needs forks, modes of files, or another feature that Windows lacks"
)
@pytest.mark.parametrize("foreign", ["of-root", "of-root/store.db"])
@pytest.mark.slow
def test_a_store_of_another_user_does_not_affect_the_other_stores(
    reached: Path, foreign: str
) -> None:
    done = subprocess.run(
        [sys.executable, "-W", "ignore", "-c", SCRIPT, str(reached), foreign],
        capture_output=True, text=True, check=False,
    )  # fmt: skip
    assert done.returncode == 0, done.stderr
    said = json.loads(done.stdout)
    assert said["listed"] == {"acme": "running", "default": "running", "of-root": "failed"}
    assert said["backups"] == ["acme", "default"]
    assert (said["read"], said["append"], said["other"]) == ("AccessDenied", "AccessDenied", 1)
    assert said.get("remove", "AccessDenied") == "AccessDenied"
    assert said["cleaned"] == ["acme", "default"]
    assert said["again"] == ["acme", "default", "of-root"]
    assert said["doctor"] is False
