"""A node that lacks many small replicas copies them in batches, and trusts no single node."""

import os
import shutil
import time
from collections.abc import Callable
from hashlib import sha256
from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from pyesdb import DiskFull, RequestError
from pyesdb.cluster.members import Member
from pyesdb.engine.node.cluster.file_states import FILE
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.engine.node.replicas import small_files
from pyesdb.engine.node.summaries import files as summary_files
from pyesdb.model.calls.administration import ReadSmallReplicas, SmallReplica
from tests.support.cluster.copies import are_equal, damage
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.tenants import Tenants
from tests.support.waiting import until

pytestmark = pytest.mark.slow

Change = Callable[[SmallReplica], SmallReplica | None]


def put_to_sleep(tenants: Tenants, *store_ids: str) -> None:
    node = tenants.node()
    for store_id in store_ids:
        node.periods.end(node.runtime(store_id), time.monotonic() + 60)
        until(lambda store_id=store_id: are_equal(tenants.nodes, store_id))
    tenants.nodes.catch_up()


def rebuild(
    tenants: Tenants, patch: pytest.MonkeyPatch, changes: dict[tuple[str, str], Change]
) -> tuple[set[str], int]:
    """Let node c lose its replicas. `changes` alter the answers, by node and store.

    Returns the stores that were built one by one, and the number of verified files.
    """
    nodes, real = tenants.nodes, tenants.nodes.ask
    names = {number: name for name, number in tenants.incarnations.items()}
    nodes.close()
    (nodes.base / "c" / FILE).unlink(missing_ok=True)
    for store_id in tenants.store_ids:
        shutil.rmtree(nodes.base / "c" / "stores" / store_id)

    def ask(member: Member, request: Any, timeout_s: float) -> Any:
        answer = real(member, request, timeout_s)
        if not isinstance(request, ReadSmallReplicas):
            return answer
        while len(answer) < len(request.needs_content):  # a replica was busy
            answer = real(member, request, timeout_s)
        pairs = [(changes.get((member.name, names[r.incarnation]), replace), r) for r in answer]
        return list(filter(None, [change(replica) for change, replica in pairs]))

    patch.setattr(nodes, "ask", ask)
    patch.setattr(
        replica_files, "create_replica", create := Mock(wraps=replica_files.create_replica)
    )
    patch.setattr(small_files, "verify", verify := Mock(wraps=small_files.verify))
    tenants.open()
    until(lambda: tenants.node(2).reconciler._reconciled.keys() >= set(tenants.store_ids))
    return {call.args[1].store_id for call in create.call_args_list} - {
        "default"
    }, verify.call_count


def check_usable(tenants: Tenants) -> None:
    tenants.append(1, node=2)
    tenants.check([0, 1])


def flip_a_bit(replica: SmallReplica) -> SmallReplica:
    content = bytearray(replica.content)
    content[7 * 4096 + 1000] ^= 1  # in a page that opening the file does not read
    return replace(replica, content=bytes(content))


def flip_before_digest(replica: SmallReplica) -> SmallReplica:
    damaged = flip_a_bit(replica)
    return replace(damaged, sha256=sha256(damaged.content).digest())


def test_identical_files_are_installed_without_an_open(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    tenants = Tenants(nodes, ["one", "two", "three", "four"])
    put_to_sleep(tenants, "one")
    tenants.node().use_summaries()
    until(lambda: tenants.node().open_stores.close(tenants.node().runtime("one")))
    assert rebuild(tenants, monkeypatch, {}) == (set(), 0)
    node = tenants.node(2)
    facts = node.use_summaries().find(node.catalog.get("one"))
    assert facts.sample.figures.events == 1
    assert not any(map(node.running, tenants.store_ids))
    path = node.layout.file("two")
    summary_files.adopt(path, summary_files.export(node.layout.file("one")), b"another chain")
    assert facts.chain not in summary_files.export(path)
    check_usable(tenants)


def test_doubtful_files_are_verified_or_built_one_by_one(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    changes: dict[tuple[str, str], Change] = {
        ("b", "other-bytes"): lambda replica: replace(replica, sha256=b"other"),
        ("a", "asleep-alone"): lambda _: None,
        ("a", "awake-alone"): lambda _: None,
        ("b", "other-history"): lambda replica: replace(replica, chain=b"other"),
        ("a", "damaged-in-transit"): flip_a_bit,
        ("a", "damaged-at-source"): flip_before_digest,
    }
    tenants = Tenants(nodes, [store_id for _, store_id in changes])
    put_to_sleep(tenants, "asleep-alone")
    alone, verified = rebuild(tenants, monkeypatch, changes)
    assert set(tenants.store_ids) - alone == {"other-bytes", "asleep-alone"}
    assert verified == 3
    check_usable(tenants)


def test_replicas_are_built_one_by_one_if_no_node_sends_a_batch(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    tenants = Tenants(nodes, ["one", "two", "three", "four"])
    monkeypatch.setattr(
        small_files, "read_replicas", refuse := Mock(side_effect=DiskFull("The disk is full."))
    )
    assert rebuild(tenants, monkeypatch, {}) == (set(tenants.store_ids), 0)
    assert refuse.call_count == 2
    check_usable(tenants)


def test_a_node_sends_only_small_and_intact_files_with_all_their_commits(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    tenants = Tenants(nodes, ["shop"])
    node, request = tenants.node(), ReadSmallReplicas({tenants.incarnations["shop"]: True, 0: True})
    runtime, sent = node.runtime("shop"), list[SmallReplica]()
    with monkeypatch.context() as patch:
        patch.setattr(type(runtime.files), "empty_wal", Mock())  # as if a reader held the WAL
        assert not small_files.read_replicas(node, request)
    until(lambda: sent.extend(small_files.read_replicas(node, request)) or sent)
    until(lambda: node.open_stores.close(runtime))
    assert [replica.content for replica in sent] == [runtime.path.read_bytes()]
    assert small_files.read_replicas(node, request) == sent
    with monkeypatch.context() as patch:
        patch.setattr(small_files, "BYTES_MAX", len(sent[0].content) - 1)
        assert not small_files.read_replicas(node, request)
    status = runtime.path.stat()
    damage(runtime.path)
    os.utime(runtime.path, ns=(status.st_atime_ns, status.st_mtime_ns))
    assert not small_files.read_replicas(node, request)
    with pytest.raises(RequestError, match="at most 16"):
        small_files.read_replicas(node, ReadSmallReplicas(dict.fromkeys(range(17), False)))


def test_a_roll_call_gets_the_same_progress_from_the_cache_as_from_the_file(nodes: Nodes) -> None:
    tenants = Tenants(nodes, ["shop"])
    node, incarnation = tenants.node(), tenants.incarnations["shop"]
    put_to_sleep(tenants, "shop")
    until(lambda: node.open_stores.close(node.runtime("shop")))
    cached = replica_files.read_progress(node, "shop", incarnation)
    node.file_states.forget(incarnation)
    assert replica_files.read_progress(node, "shop", incarnation) == cached
    replica_files.read_idle_state(node, node.catalog.get("shop"))
    assert replica_files.read_progress(node, "shop", incarnation) == cached
    tenants.append(1)
    assert replica_files.read_progress(node, "shop", incarnation).entry > cached.closed > 0
