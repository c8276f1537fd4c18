"""The parts of a server with several processes that need no second process."""

import ssl
from contextlib import closing, suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any, cast

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.client.address import get_tls_context, parse
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.watching.foreign_commits import ForeignCommits
from pyesdb.engine.shipping.local_stores import LocalStores
from pyesdb.engine.shipping.shipper import Shipper
from pyesdb.engine.store.reading import progress
from pyesdb.model.results import StoreReport
from pyesdb.server.calls.merged_feed import _join_reports
from pyesdb.wire.processes import find_owner, parse_mark
from tests.support.cli.fixtures import run_here


def test_the_owner_of_a_store_never_changes() -> None:
    """Clients of every release compute it."""
    ids = "$system", "default", "tenant-1", "tenant-2", "tenant-3"
    assert [find_owner(store_id, 6) for store_id in ids] == [0, 1, 1, 5, 3]


@pytest.mark.parametrize("process", [0, 1, 31])
def test_a_mark_is_found_in_the_first_bytes_of_a_client(process: int) -> None:
    address = parse("pyesdb://token@example.com?path=/events")._replace(process=process)
    path = address.url_and_token("example.com", 2115)[0].partition("2115")[2]
    assert parse_mark(f"GET {path} HTTP/1.1\r\n".encode()) == process

    hello = ssl.MemoryBIO()
    with suppress(ssl.SSLWantReadError):
        get_tls_context(None, process).wrap_bio(ssl.MemoryBIO(), hello, False, "a").do_handshake()
    assert parse_mark(hello.read()) == process


def test_a_joined_cursor_misses_no_change_of_any_process() -> None:
    reports = [StoreReport(b"epoch" + time.to_bytes(8), False, []) for time in (300, 255, 256)]
    assert _join_reports(reports).cursor == reports[1].cursor


def test_a_node_and_other_systems_refuse_several_processes(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    serve = "serve", "--data", str(tmp_path / "data"), "--port", "0"
    monkeypatch.setattr("pyesdb.cli.commands.serve.CAN_FORK_SERVERS", False)
    monkeypatch.setenv("PYESDB_PROCESSES", "2")
    assert "only on Linux" in run_here(*serve).err
    assert "in memory" in run_here("serve", "--data", ":memory:", "--processes", "2").err
    assert "1<=x<=32" in run_here(*serve, "--processes", "0").err
    monkeypatch.setattr("pyesdb.cli.commands.serve.read_cluster_options", lambda *_: object())
    assert "add nodes instead" in run_here(*serve).err
    assert not (tmp_path / "data").exists()


def test_only_the_commits_of_other_processes_are_reported(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path, durability="os") as db:
        store, commits = db.create_store("t"), ForeignCommits(node_of(db))

        def append(*, is_own: bool) -> None:
            store.append("s", NewEvent("E"))
            if is_own:
                commits.on_own_commit("t", node_of(db).runtime("t").applier.newest_entry)

        append(is_own=True)
        assert commits.select(["t"]) == ["t"], "earlier entries are unknown"
        append(is_own=True)
        assert commits.select(["t"]) == []
        append(is_own=False)
        append(is_own=True)
        assert commits.select(["t"]) == ["t"], "an own commit hides no earlier one"
        assert commits.select(["t"]) == []

        def select_as_leader() -> None:
            assert commits.select(["t"]) == []

        for is_own in True, False:
            append(is_own=False)
            assert node_of(db).runtime("t").queue.run_if_idle(select_as_leader)
            if is_own:
                commits.on_own_commit("t", node_of(db).runtime("t").applier.newest_entry)
            assert commits.select([]) == ([] if is_own else ["t"])

        assert node_of(db).open_stores.close(node_of(db).runtime("t"))
        assert commits.select(["t"]) == ["t"]
        assert not node_of(db).runtime("t").files.is_open


def test_the_shipper_uses_the_state_from_a_stores_owner_only_once(tmp_path: Path) -> None:
    with pyesdb.open(tmp_path, durability="os") as db:
        node: Any = node_of(db)
        incarnation = db.create_store("t").info().incarnation
        node.siblings = SimpleNamespace(read_open_states=lambda _: {incarnation: (7, b"chain")})
        stores = LocalStores(node)
        stores.scan()
        states = [stores.read_state(stores.all[incarnation]) for _ in range(2)]
        stores.close()
        assert [state and state.seq for state in states] == [7, 0]


def test_a_state_from_before_a_base_makes_no_gap_in_the_backup(tmp_path: Path) -> None:
    (tmp_path / "bucket").mkdir()
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        node, store = cast("Any", node_of(db)), db.create_store("a")
        store.append("s", NewEvent("E"))
        runtime = node.running("a")

        def read_open_states(_: object) -> dict[int, tuple[int, bytes]]:
            state = runtime.peek(progress.state)
            return {runtime.incarnation: (state.seq, state.chain)}

        node.siblings = SimpleNamespace(read_open_states=read_open_states, owns=bool)
        with closing(Shipper(node, (tmp_path / "bucket").as_uri())) as shipper:
            shipper._run_round()  # orders the first bases
            view, refresh = shipper._view, shipper._view.refresh

            def write_bases_and_refresh() -> Any:
                view.refresh = refresh
                store.append("s", NewEvent("E"))
                while not shipper._orders.empty():
                    shipper._write_base(shipper._orders.get())
                return refresh()

            view.refresh = write_bases_and_refresh
            shipper._rounds.request_refresh()
            shipper._run_round()
            shipper._run_round()  # records the bases that were written during the previous round
            assert not view.newest_span(runtime.incarnation).has_gap
