"""A rename passes the gate of a deploy only after its rebuilds, as a new version does."""

from collections.abc import Callable
from typing import Any

import pytest

from pyesdb import NewEvent
from pyesdb.projections import Projection
from tests.support.worker.harness import Harness
from tests.worker.conftest import command, local

__all__ = ["command", "local"]


def release(rig: Harness, name: str, type_: str, **options: Any) -> Any:
    projection = Projection(name, **options)
    projection.setup(lambda tx: tx.execute("CREATE TABLE IF NOT EXISTS sales (shop TEXT)"))
    projection.owns("sales", store="shop")
    projection.on(type_)(
        lambda tx, event: tx.execute("INSERT INTO sales VALUES (?)", [event.store])
    )
    worker = rig.worker()
    worker.projection(projection, into=rig.folder / "sales.db")
    return worker


@pytest.mark.parametrize("way", ["worker", "command"])
@pytest.mark.parametrize("type_", ["Sold", "Unused"])
def test_the_status_fails_until_each_store_is_rebuilt(
    local: Harness, command: Callable[..., Any], way: str, type_: str
) -> None:
    local.db.create_store("t-1").append("sales", NewEvent("Sold", {}))
    local.db.create_store("t-empty")
    local.db.create_store("t-other").append("log", NewEvent("Noted", {}))
    release(local, "old", "Sold").run_until_idle()
    worker = release(local, "new", type_, replaces="old")
    assert command(worker, "--status").code == 1
    if way == "worker":
        worker.run_until_idle()
    else:
        assert command(worker, "--rebuild", "new", "--outdated").code == 0
    local.db.create_store("t-new").append("sales", NewEvent("Sold", {}))  # this is only a lag
    assert command(worker, "--status").code == 0
