"""A person is erased on three real nodes with a bucket."""

from contextlib import suppress
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.contract.erasing import MARKER, found
from tests.support.shipping import texts_in
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(400)]
FIELDS: list[Any] = [{"type": "Issued", "person": "id", "personal": {"email": ""}}]


def files_with(cluster: Cluster, marker: str) -> list[str]:
    while True:
        with suppress(FileNotFoundError):  # a file was deleted during the search
            return list(found(cluster.folder, marker=marker))


def test_the_call_succeeds_only_when_no_node_has_the_person(
    cluster: Cluster, tmp_path_factory: pytest.TempPathFactory
) -> None:
    url = tmp_path_factory.mktemp("bucket").as_uri()
    nodes = {name: cluster.begin(name, "--backup-to", url) for name in "abc"}
    for node in nodes.values():
        node.wait_until_ready()
    wait_until_healthy(cluster.url("a"))

    def erase(node: str, person: str) -> None:
        with pyesdb.open(cluster.url(node), timeout=60) as db:
            db.store("shop").erase_person(person, streams=[person], fields=FIELDS, reason="asked")

    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        store = db.create_store("shop")
        until(lambda: any(window.since for window in operations.backup_windows(url, "shop")))
        for person in "a", "b", "c":
            store.append(person, NewEvent("Registered", f"{MARKER}-{person}".encode()))
            store.append("all", NewEvent("Issued", {"id": person, "email": f"{MARKER}-{person}"}))
    for count, name in enumerate("ab", 1):
        erase(name, name)
        assert not files_with(cluster, f"{MARKER}-{name}")
        with pyesdb.open(":memory:") as target:
            operations.restore_store(target, "shop", url=url)
            assert " ".join(texts_in(target.store("shop"))).count(MARKER) == 6 - 2 * count

    nodes["c"].stop()
    with pytest.raises(pyesdb.Unavailable, match="A node has not confirmed"):
        erase("a", "c")
    cluster.begin("c", "--backup-to", url).wait_until_ready()
    wait_until_healthy(cluster.url("a"))
    erase("c", "c")
    assert not files_with(cluster, MARKER)


def test_all_nodes_erase_a_frozen_copy_and_a_store_in_the_trash(cluster: Cluster) -> None:
    for node in [cluster.begin(name) for name in "abc"]:
        node.wait_until_ready()
    wait_until_healthy(cluster.url("a"))
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        store = db.create_store("shop")
        store.append("ada", NewEvent("Registered", MARKER.encode()))
        store.append("all", NewEvent("Issued", {"id": "ada", "email": MARKER}))
        store.save_subscription("welcome", pyesdb.select.everything)
        db.copy_store("shop", "before")
        store.remove_subscription("welcome")
        db.copy_store("shop", "removed")
        db.remove_store("removed")
        db.erase_from_trash("removed")
        assert len(store.read_person("ada", streams=["ada"], fields=FIELDS)) == 2
        store.erase_person("ada", streams=["ada"], fields=FIELDS, reason="asked", with_copies=True)
        assert db.get_store_status("before") == "frozen"
    assert not files_with(cluster, MARKER)
