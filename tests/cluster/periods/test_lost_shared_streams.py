"""A shared stream vanishes or loses messages. `tests/cluster/admin` has seeded schedules."""

import shutil
import threading
import time
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from typing import Any
from unittest.mock import Mock

import pytest

from pyesdb import Unavailable
from pyesdb.cluster.admin import lost_logs
from pyesdb.cluster.admin.lost_logs import LostLogRecovery
from pyesdb.cluster.logs import stream_log
from pyesdb.cluster.upkeep import log_scrubbing
from pyesdb.cluster.upkeep.log_scrubbing import LogScrubber
from pyesdb.engine.node.cluster.periods import log_of
from pyesdb.engine.node.replicas import reconciler
from pyesdb.engine.node.replicas.abandoned_streams import abandon_shared_stream
from pyesdb.engine.node.replicas.files import list_replicas
from pyesdb.model.calls.administration import AbandonSharedStream, ListCopies
from pyesdb.model.errors import RequestError
from tests.support.cluster.copies import are_equal, truncate
from tests.support.cluster.nodes import Nodes, log_servers
from tests.support.cluster.tenants import Tenants
from tests.support.waiting import until

pytestmark = pytest.mark.slow


@pytest.fixture
def tenants(nodes: Nodes, monkeypatch: pytest.MonkeyPatch) -> Tenants:
    monkeypatch.setattr(stream_log, "_OLD_ANSWERS_S", 0.0)
    monkeypatch.setattr(reconciler, "_RETRY_S", 0.1)
    return Tenants(nodes)


def repair_until(tenants: Tenants, is_reached: Callable[[], object], node: int = 0) -> None:
    upkeep = tenants.upkeep(node)
    while not is_reached():
        time.sleep(0.05)  # each round is work for all servers
        with suppress(Unavailable):
            upkeep.run()


def recovery_of(tenants: Tenants) -> LostLogRecovery:
    nodes: Any = tenants.nodes
    server, wanted = log_servers()[0], ListCopies(durable=True, marks=True, removed=True)
    recovery = LostLogRecovery(
        server.cluster, server, Mock(), tenants.logs, nodes, nodes.databases[0]
    )
    recovery._sync_replicas = lambda: {
        name: list_replicas(tenants.node(number), wanted) for number, name in enumerate(nodes.names)
    }
    return recovery


def set_back(tenants: Tenants, base: Path, names: str, damage: Callable[[], object]) -> None:
    """Append the event 1 to the shop, damage the stream, and let some nodes lose that event."""
    tenants.nodes.close()
    for name in names:
        shutil.copytree(base / name / "stores" / "shop", base / f"{name}-old")
    tenants.open()
    tenants.append(1, "shop")
    tenants.check([0, 1], "shop")
    damage()
    tenants.nodes.close()
    for name in names:
        shutil.rmtree(base / name / "stores" / "shop")
        (base / f"{name}-old").rename(base / name / "stores" / "shop")
    tenants.open()


def lose_first_message(tenants: Tenants) -> None:
    """It belongs to the bank."""
    tenants.logs.streams.call_api("PURGE", tenants.stream, {"seq": 2})


def lose_all_messages(tenants: Tenants) -> None:
    logs = tenants.logs
    logs.streams.delete_stream(tenants.key)
    logs.streams.call_api(
        "CREATE", tenants.stream, logs._new_streams.build_config(tenants.key, 3, 1)
    )


def test_active_idle_and_removed_stores_all_survive_the_loss_of_their_shared_stream(
    tenants: Tenants,
) -> None:
    """Node b lacks the last entries of all three stores."""
    database = tenants.nodes.databases[0]
    abandon_shared_stream(tenants.node(1), AbandonSharedStream(tenants.key, ()))
    tenants.append(1)
    tenants.node().periods.end(tenants.node().runtime("bank"), time.monotonic() + 60)
    database.remove_store("mill")
    tenants.delete_stream()
    repair_until(tenants, lambda: not tenants.waiting())
    database.recover_store("mill")
    tenants.append(2)
    tenants.check([0, 1, 2])


def test_recovering_a_lost_stream_waits_for_a_blocked_replica_only_for_its_own_store(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    """Only node c gets the last entry of the shop, and applies it after the stream has vanished."""
    log: Any = log_of(tenants.node(2).runtime("shop"))
    deliver, is_blocked, may_apply = log._deliver, threading.Event(), threading.Event()

    def deliver_later(entries: Any) -> None:
        if entries:
            is_blocked.set()
            may_apply.wait()
        deliver(entries)

    monkeypatch.setattr(log, "_deliver", deliver_later)
    for number in 0, 1:
        abandon_shared_stream(tenants.node(number), AbandonSharedStream(tenants.key, ()))
    writer = threading.Thread(target=lambda: tenants.append(1, "shop", node=2), daemon=True)
    writer.start()
    try:
        is_blocked.wait()
        tenants.delete_stream()
        repair_until(tenants, lambda: tenants.waiting() <= {"shop"})
        assert tenants.waiting() == {"shop"}
        assert tenants.record("bank").traces == (tenants.key,)
        tenants.append(1, "bank", "mill")
    finally:
        may_apply.set()
    repair_until(tenants, lambda: not tenants.waiting())
    writer.join()
    tenants.check([0, 1])


@pytest.mark.parametrize(
    "damage", [lose_all_messages, pytest.param(lose_first_message, marks=pytest.mark.long)]
)
def test_an_event_that_only_one_replica_has_survives_a_damaged_stream(
    tenants: Tenants, data_dir: Path, damage: Callable[[Tenants], None]
) -> None:
    set_back(tenants, data_dir, "ab", lambda: damage(tenants))
    repair_until(tenants, lambda: not tenants.waiting(), node=2)
    assert tenants.key not in tenants.logs.streams.list_keys()
    tenants.append(1, "bank", "mill")
    tenants.append(2)
    tenants.check([0, 1, 2])


def test_entries_that_no_replica_has_are_given_up_only_by_an_explicit_recovery(
    tenants: Tenants, data_dir: Path, caplog: pytest.LogCaptureFixture
) -> None:
    set_back(tenants, data_dir, "abc", lambda: lose_first_message(tenants))
    repair_until(
        tenants, lambda: "no replica of store shop" in caplog.text or not tenants.waiting()
    )
    assert tenants.key in tenants.logs.streams.list_keys()
    assert {log.store_id for log in recovery_of(tenants).recover().logs} == {*tenants.store_ids}
    tenants.append(1)
    tenants.check([0, 1])


def test_a_recovery_clears_the_list_of_shared_streams_before_stores_can_wake(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(lost_logs, "_RECORDED_MAX", 2)
    tenants.delete_stream()
    assert len(recovery_of(tenants).recover().logs) == 3
    assert not tenants.records.shared_streams()
    tenants.append(1)
    tenants.check([0, 1])


def test_no_old_shared_stream_survives_the_recovery_of_the_catalog(tenants: Tenants) -> None:
    until(lambda: are_equal(tenants.nodes, "$system"))
    tenants.logs.streams.delete_stream("0")
    assert [log.store_id for log in recovery_of(tenants).recover().logs] == ["$system"]
    assert tenants.key not in tenants.logs.streams.list_keys()
    tenants.append(1)
    tenants.check([0, 1])


def test_a_shared_stream_is_never_truncated_so_a_replica_can_be_rebuilt_from_it(
    tenants: Tenants, data_dir: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    tenants.append(1)
    tenants.check([0, 1])
    truncate(tenants.nodes, monkeypatch)
    tenants.logs.streams.truncate(tenants.incarnations["shop"], 2)
    assert tenants.logs.streams.call_api("INFO", tenants.stream)["state"]["first_seq"] == 1
    sizes = {
        log.store_id: (log.first, log.last)
        for log in tenants.logs.streams.list_sizes()
        if log.is_shared
    }
    runtimes = map(tenants.node().runtime, tenants.store_ids)
    assert sizes == {runtime.store_id: (1, runtime.applier.newest_entry) for runtime in runtimes}

    tenants.nodes.close()
    shutil.rmtree(data_dir / "c")
    monkeypatch.setattr(tenants.nodes, "fetch", fetch := Mock(wraps=tenants.nodes.fetch))
    tenants.open()
    tenants.check([0, 1])
    assert {call.args[0] for call in fetch.call_args_list}.isdisjoint(tenants.store_ids)


def test_scrubbing_reads_a_shared_stream_once_and_retires_it_if_a_replica_has_a_gap(
    tenants: Tenants, monkeypatch: pytest.MonkeyPatch
) -> None:
    read, lost, firsts = tenants.logs.streams.read_numbers, set[int](), list[int]()

    def read_numbers(key: str, first: int) -> list[int]:
        if key != tenants.key:
            return []
        firsts.append(first)
        return [number for number in read(key, first) if number not in lost]

    monkeypatch.setattr(log_scrubbing, "PAUSE_S", 0.0)
    monkeypatch.setattr(tenants.logs.streams, "read_numbers", read_numbers)
    scrubbing = LogScrubber(tenants.node(), tenants.logs, Mock())
    scrubbing.scrub()
    assert firsts.count(1) == 3 * log_scrubbing.READS
    assert tenants.key in tenants.records.listed.streams
    lost.add(2)
    scrubbing.scrub()
    assert tenants.key not in tenants.records.listed.streams
    until(lambda: not tenants.waiting())
    tenants.append(1)
    tenants.check([0, 1])


def test_a_node_reports_only_on_known_stores_of_a_shared_stream(tenants: Tenants) -> None:
    shop = tenants.incarnations["shop"]
    request = AbandonSharedStream(tenants.key, (-1, 0, shop, shop + 1000))
    assert list(abandon_shared_stream(tenants.node(), request)) == [shop]
    with pytest.raises(RequestError, match="not the name of a shared stream"):
        abandon_shared_stream(tenants.node(), AbandonSharedStream("", (shop,)))
