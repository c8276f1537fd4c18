"""A server chooses its processes, and says when they no longer suffice."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.config.load import load
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.upkeep import budget
from pyesdb.server import sizing
from tests.support.server.console import browser
from tests.support.server.process_group import ServerGroup, running
from tests.support.server.tools import serving


@pytest.mark.parametrize(
    ("stores", "variables", "expected"),
    [
        (0, {}, 1),
        (2_000, {}, 1),
        (4_000, {}, 2),
        (10_001, {}, 3),
        (50_000, {}, 4),
        (10_001, {"PYESDB_MEMORY_BUDGET_BYTES": "512MB"}, 1),
        (10_001, {"PYESDB_MEMORY_BUDGET_BYTES": "1.5GB"}, 2),
        (10_001, {"PYESDB_MAX_OPEN_STORES": "5000"}, 2),
    ],
)
def test_the_fewest_processes_keep_the_stores_open(
    monkeypatch: pytest.MonkeyPatch, stores: int, variables: dict[str, str], expected: int
) -> None:
    monkeypatch.setattr(budget, "get_descriptor_limit", lambda: 20_000)
    monkeypatch.setattr(budget, "get_memory_limit", lambda: 64 << 30)
    monkeypatch.setattr(sizing, "glob", lambda *_, **__: [""] * stores)
    count, _ = sizing.choose_processes("data", load(None, variables))
    assert count == expected


class DefaultServer(ServerGroup):
    def _arguments(self) -> list[str]:
        return ["serve", "--data", "~/data", "--insecure", "--port", str(self.port), *self.options]


@pytest.mark.slow
@pytest.mark.parametrize(("options", "expected"), [((), 2), (("--processes", "1"), 1)])
def test_a_server_with_few_descriptors_starts_more_processes(
    tmp_path: Path, options: tuple[str, ...], expected: int
) -> None:
    server = DefaultServer(tmp_path, expected, *options)
    server.wrapper = ["env", f"HOME={tmp_path}", "prlimit", "--nofile=256"]
    with pyesdb.open(server.data, durability="os") as db:
        ids = [db.create_store(f"t-{number}").id for number in range(70)]
    with running(server), pyesdb.open(server.url, timeout=60) as db:
        for store_id in ids:
            db.store(store_id).append("s", NewEvent("E"))
        assert len(server.pids) == expected
        assert ("cannot keep 7" in server.log) == (expected == 2)
        is_more_than_one_can = server.read_metrics()["pyesdb_stores_open",] > 256 * 2 / 3 / 3
        assert is_more_than_one_can == (expected == 2)


@pytest.mark.slow
def test_the_first_page_names_a_limit_that_the_stores_have_outgrown(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    monkeypatch.setattr(budget, "REOPENINGS_MAX", 3)
    with (
        pyesdb.open(tmp_path / "data", durability="os") as db,
        serving(db, open_to_all=True) as server,
        browser(server.port) as user,
    ):
        stores = [db.create_store(f"t-{number}") for number in range(6)]
        assert "can stay open" not in user.get("/").text
        node_of(db).open_stores.budget.descriptors = 12
        for store in stores * 3:
            store.append("s", NewEvent("E"))
        assert "Raise the limit on open files" in user.get("/").text


def test_a_path_that_cannot_be_listed_is_left_to_the_error_of_its_opening() -> None:
    count, _ = sizing.choose_processes("a" * 300, load(None, {}))
    assert count == 1
