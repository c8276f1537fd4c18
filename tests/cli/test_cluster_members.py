"""`pyesdb cluster add`, `remove` and `status`, against a cluster that follows a script."""

import shutil
from collections.abc import Iterator
from pathlib import Path
from typing import NoReturn
from unittest.mock import Mock

import msgspec
import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb.cluster import node_folders
from pyesdb.cluster.admin.policy import to_policy
from pyesdb.config.load import load
from pyesdb.model.results import NodeCopy
from pyesdb.operations import cluster as operations
from tests.support.cli.command_tree import ANSWERS
from tests.support.cli.fixtures import Answer, run_here
from tests.support.cluster.folders import NODE_FILES, check_node, init, read_files
from tests.support.cluster.scripted import THREE, ScriptedCluster

D, E = "d=d.example.com:2115:2116", "e=e.example.com:2115:2116"
URL = "pyesdb://token@d.example.com?tls=on"


@pytest.fixture
def cluster(monkeypatch: pytest.MonkeyPatch) -> Iterator[ScriptedCluster]:
    scripted = ScriptedCluster()
    scripted.replace_connection(monkeypatch)
    yield scripted
    assert not scripted.steps, "the command returned before the change was complete"


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    init(tmp_path / "shop", "--nodes", THREE)
    return tmp_path / "shop"


def run(*words: str | Path, code: int = 0) -> Answer:
    answer = run_here("cluster", *map(str, words), "--url", URL)
    assert answer.code == code, answer
    if code == 0 and "--json" in words:
        msgspec.convert(answer.documents[0], ANSWERS[f"cluster {words[0]}"])
    return answer


def listed_in(folder: Path) -> str:
    return load(folder / "pyesdb.toml", {}).serve["nodes"]


# -- add


def test_adding_nodes_creates_their_folders_and_updates_the_existing_member_lists(
    cluster: ScriptedCluster, shop: Path
) -> None:
    shutil.rmtree(shop / "c")  # the operator has moved it to its machine
    before = read_files(shop)
    answer = run("add", "d=d.example.com", E, "--folder", shop)
    assert ("need no restart" in answer.out, answer.err) == (True, "")
    after = read_files(shop)
    assert {name for name in after if after[name] != before.get(name)} == {
        "cluster.json",
        *[f"{node}/pyesdb.toml" for node in "ab"],
        *[f"{node}/{name}" for node in "de" for name in NODE_FILES],
    }
    check_node(shop / "e", ca=shop / "a" / "ca.pem")
    assert {listed_in(shop / node) for node in "abde"} == {f"{THREE},{D},{E}"}
    assert cluster.list.names("joining") == {"d", "e"}

    (again,) = run("add", f"{D},{E}", "--folder", shop, "--json").documents
    assert (again["joining"], again["updated"], read_files(shop)) == (["d", "e"], [], after)


SHARED = r"""
backup_to = "s3://bucket/shop?region=eu"
scavenge_every = "1d"
description = "{a} \"b\" \u007f \U0001F600"
tags = ["x", "y"]
timeout = 2.5
encryption = { key_file = 'C:\keys\{store}.key', required = true }
"""


def edit(folder: Path, settings: str, options: str = "") -> None:
    file = folder / "pyesdb.toml"
    file.write_text(f"{settings}\n{file.read_text()}{options}")


@pytest.mark.parametrize("command", ["add", "init"])
def test_a_new_node_gets_the_settings_of_most_other_nodes(
    cluster: ScriptedCluster, shop: Path, command: str
) -> None:
    edit(shop / "a", f'kurrent = "on"\n{SHARED.splitlines()[-1]}', "insecure = true\n")
    for name in "bc":
        own = f'zone = "{name}"\nhost = "{name}.internal"\nport = 1\nadmin_token_file = "t"\n'
        edit(shop / name, SHARED, f'{own}replicas = 1\nname = ["balancer"]\n')
    old = load(shop / "b" / "pyesdb.toml", {})
    cluster.settings = to_policy(old, old.get("backup_to"))
    if command == "add":
        assert run("add", D, E, "--folder", shop).err == ""
    else:
        init(shop, "--nodes", f"{THREE},{D},{E}")
    for name in "de":
        new = load(shop / name / "pyesdb.toml", {})
        assert {key: new.get(key) for key in new.explicit} == {
            key: old.get(key) for key in old.explicit
        }
        assert new.encryption == old.encryption
        assert old.serve.keys() ^ new.serve.keys() == {"zone", "host", "port", "admin_token_file"}
        assert (new.serve["node"], new.serve["replicas"]) == (name, 1)


@pytest.mark.usefixtures("cluster")
def test_a_new_node_gets_no_value_that_only_one_node_has(shop: Path) -> None:
    for name in "abc":
        keys = f'encryption = {{ key_file = "/{name}/{{store}}", required = true }}'
        daily = 'scavenge_every = "1d"' * (name != "a")
        edit(shop / name, f"{keys}\n{daily}", f'name = ["{name}.public"]\n')
    run("add", D, "--folder", shop)
    new = load(shop / "d" / "pyesdb.toml", {})
    assert ("name" in new.serve, new.get("scavenge_every")) == (False, 86400)
    assert to_policy(new, None)["encryption"] == "required"


@pytest.mark.parametrize("others", ["", 'encryption = { key_env = "K_{STORE}" }'])
def test_no_node_is_added_while_the_files_differ_in_encryption(
    cluster: ScriptedCluster, shop: Path, others: str
) -> None:
    edit(shop / "a", others)
    edit(shop / "b", 'encryption = { key_env = "K_{STORE}", required = true }')
    edit(shop / "c", others)
    before = read_files(shop), cluster.list
    assert "whether encryption" in run("add", D, "--folder", shop, code=2).err
    assert (read_files(shop), cluster.list) == before


@pytest.mark.usefixtures("cluster")
def test_a_new_node_gets_no_backup_directory(shop: Path) -> None:
    for name in "abc":
        edit(shop / name, 'backup_to = "/backups"\nbackup_keep = 3')
    run("add", D, "--folder", shop)
    assert list(load(shop / "d" / "pyesdb.toml", {}).explicit) == ["backup_keep"]


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("mistake", ['scavenge_evry = "1d"', "[encryption]\nrequired = true"])
def test_invalid_settings_are_not_copied(shop: Path, mistake: str) -> None:
    edit(shop / "b", mistake)
    before = read_files(shop)
    assert str(shop / "b") in run("add", D, "--folder", shop, code=2).err
    assert read_files(shop) == before


@pytest.mark.parametrize("has_folder", [True, False])
def test_add_names_the_settings_that_only_the_running_nodes_have(
    cluster: ScriptedCluster, shop: Path, *, has_folder: bool
) -> None:
    cluster.settings = {"encryption": "required", "backup_to": "none", "scavenge_every": "60s"}
    answer = run("add", D, E, *["--folder", shop] * has_folder)
    assert answer.err.count("nodes: encryption: required, scavenge_every: 60s") == 2


def test_different_settings_fail_the_status_and_block_no_removal(cluster: ScriptedCluster) -> None:
    cluster.grow(f"{D},{E}")
    cluster.settings_problem = "the nodes differ in encryption"
    assert cluster.settings_problem in run("status", code=1).out
    cluster.steps = [cluster.drop]
    run("remove", "d", "e", "--yes")


def test_remove_prints_the_address_that_the_clients_need(cluster: ScriptedCluster) -> None:
    cluster.grow(f"{D},{E}")
    cluster.steps = [cluster.drop]
    (line,) = [line for line in run("remove", "b", "d", "--yes").lines if "client" in line]
    assert line.endswith(" pyesdb://a.example.com:2115,[2001:db8::3]:2115,e.example.com:2115")


def test_add_takes_the_member_list_from_the_cluster(cluster: ScriptedCluster, shop: Path) -> None:
    cluster.grow(D)
    run("add", E, "--folder", shop)
    assert listed_in(shop / "e") == f"{THREE},{D},{E}"
    assert not (shop / "d").exists()


def test_without_a_folder_the_options_are_printed(cluster: ScriptedCluster) -> None:
    answer = run("add", D)
    assert f"--cluster shop --node d --nodes {THREE},{D}" in answer.out
    assert "a cluster of 4 nodes survives no more failures" in answer.err
    cluster.activate()
    assert run("add", D).lines == ["node d is a member already"]


def test_a_single_node_is_advised_to_use_the_new_list(cluster: ScriptedCluster) -> None:
    cluster.list = replace(cluster.list, nodes=cluster.list.nodes[:1])
    answer = run("add", D, E)
    assert f"Give node a --nodes {cluster.list.to_option()}" in answer.err
    assert "no new settings" not in answer.out


@pytest.mark.usefixtures("cluster")
@pytest.mark.parametrize("nodes", ["a=elsewhere.example.com", f"{D},{E},f=f.example.com"])
def test_a_refused_addition_writes_nothing(shop: Path, nodes: str) -> None:
    before = read_files(shop)
    run("add", nodes, "--folder", shop, code=2)
    assert read_files(shop) == before


@pytest.mark.parametrize(
    ("pattern", "reason"),
    [
        ("ca.key", "no certificate can be signed"),
        ("cluster.json", "omit --folder"),
        ("**/cluster.secret", "would refuse new ones"),
        ("**/ca.*", "would refuse new ones"),
    ],
)
def test_an_incomplete_folder_changes_no_member(
    cluster: ScriptedCluster, shop: Path, pattern: str, reason: str
) -> None:
    for path in list(shop.glob(pattern)):
        path.unlink()
    assert reason in run("add", D, "--folder", shop, code=2).err
    assert cluster.list.number == 1


@pytest.mark.parametrize("words", [("add", D), ("remove", "c")])
@pytest.mark.parametrize(("name", "nodes"), [("other", THREE), ("shop", "a=x,b=y,c=z")])
def test_the_folder_of_another_cluster_is_refused(
    cluster: ScriptedCluster, tmp_path: Path, words: tuple[str, str], name: str, nodes: str
) -> None:
    init(tmp_path / name, "--nodes", nodes)
    assert "Check --folder and --url" in run(*words, "--folder", tmp_path / name, code=2).err
    assert cluster.list.number == 1


@pytest.mark.usefixtures("cluster")
def test_a_failed_write_is_completed_by_the_next_run(
    shop: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(*_: object, **__: object) -> NoReturn:
        raise OSError("the disk is full")

    with monkeypatch.context() as patch:
        patch.setattr(node_folders, "write_private", fail)
        assert "has recorded the change" in run("add", D, "--folder", shop, code=1).err
    run("add", D, "--folder", shop)
    check_node(shop / "d")


def test_waiting_ends_when_the_node_has_its_stores(cluster: ScriptedCluster) -> None:
    cluster.copy_problem, cluster.down = "there is no replica yet", {"b"}
    cluster.steps = [cluster.activate, lambda: setattr(cluster, "copy_problem", "")]
    answer = run("add", D, "--wait")
    assert "node d: it is joining, and does not run" in answer.err
    assert "store orders: on node d, there is no replica yet" in answer.err
    assert answer.lines[-1] == "node d is a member, and has its stores"


def test_a_cancelled_addition_fails(cluster: ScriptedCluster) -> None:
    cluster.steps = [lambda: cluster.remove_nodes("", "d")]
    assert "has removed node d" in run("add", D, "--wait", code=4).err


# -- remove


def test_a_removal_waits_until_the_log_server_has_left_the_cluster(
    cluster: ScriptedCluster, shop: Path
) -> None:
    run("add", D, E, "--folder", shop)
    cluster.activate()
    cluster.left, cluster.down, cluster.guests = {"d": 2}, {"b"}, {"d"}
    cluster.copy_problem = "it is damaged"
    cluster.steps = [
        cluster.left.clear,
        cluster.drop,
        lambda: (cluster.guests.clear(), setattr(cluster, "former_servers", 1)),
        lambda: vars(cluster).update(former_servers=0, problem="the logs do not answer"),
        lambda: setattr(cluster, "problem", ""),
    ]
    (shop / "ca.key").unlink()
    answer = run("remove", "d", "--folder", shop)
    reasons = [line.removeprefix("waiting: ") for line in answer.err.splitlines()]
    assert reasons[:6] == [
        "node d has 2 stores left",
        "node b is down",
        "store orders: on node e, it is damaged",
        "node d is leaving",
        "the log server of node d is still connected: if that lasts, stop it and its node",
        "a former log server still counts toward the majority",
    ]
    assert "a cluster of 4 nodes" in reasons[-1]
    assert answer.lines[0] == "node d was removed"
    assert str(shop / "d") in answer.out
    assert {listed_in(shop / node) for node in "abce"} == {f"{THREE},{E}"}
    (again,) = run("remove", "d", "--json").documents
    assert again == {"cluster": "shop", "removed": ["d"], "nodes": f"{THREE},{E}", "updated": []}


def test_an_undone_drain_cancels_the_removal(cluster: ScriptedCluster, shop: Path) -> None:
    run("add", D, "--folder", shop)
    cluster.activate()
    cluster.steps = [lambda: cluster.undo_removal("d")]
    assert "cancelled the removal of node d" in run("remove", "d", "--folder", shop, code=4).err
    assert listed_in(shop / "a") == f"{THREE},{D}"


def test_an_outdated_member_list_is_ignored_while_waiting_for_a_removal(
    cluster: ScriptedCluster,
) -> None:
    without = cluster.list
    cluster.grow(D)
    active = cluster.list
    lists = active, without, replace(without, number=active.number + 2)
    cluster.steps = [lambda each=each: setattr(cluster, "list", each) for each in lists]
    run("remove", "d")


@pytest.mark.parametrize("error", [pyesdb.ConnectionLost("gone"), pyesdb.DatabaseClosed("stops")])
def test_the_remaining_nodes_are_asked_when_the_connected_one_has_left(
    cluster: ScriptedCluster, error: pyesdb.PyesdbError
) -> None:
    cluster.grow(D)
    cluster.steps = [lambda: cluster.errors.update({URL: error}), cluster.drop]
    run("remove", "d")
    others = "a.example.com:2115,b.example.com:2115,[2001:db8::3]:2115"
    assert cluster.opened[-1] == f"pyesdb://token@{others}?tls=on"


def test_a_refused_token_ends_the_waiting(cluster: ScriptedCluster) -> None:
    cluster.grow(D)
    cluster.steps = [lambda: cluster.errors.update({URL: pyesdb.AccessDenied("no")})]
    run("remove", "d", code=5)


@pytest.mark.parametrize("words", [("add", D), ("remove", "c")])
def test_a_plain_database_is_refused(tmp_path: Path, words: tuple[str, str]) -> None:
    pyesdb.open(tmp_path).close()
    answer = run_here("cluster", *words, "--data", str(tmp_path))
    assert (answer.code, "does not belong to a cluster" in answer.err) == (2, True)


# -- status


def test_the_status_shows_a_change_of_members(cluster: ScriptedCluster) -> None:
    run("add", D)
    joining = run("status", code=1)
    assert ("joining, not running" in joining.out, "silent" in joining.out) == (True, False)
    assert joining.lines[-1] == "NOT WELL: 1 node joining"

    cluster.activate()
    cluster.remove_nodes("", "d")
    cluster.left = {"d": 1}
    assert "leaving, has 1 store" in run("status", code=1).out
    (document,) = run("status", "--json", code=1).documents
    assert [node["state"] for node in document["nodes"]] == [*["active"] * 3, "leaving"]

    cluster.drop()
    cluster.former_servers = 1
    assert run("status", code=1).lines[-1] == "NOT WELL: 1 former log server still counted"
    cluster.former_servers = 0
    assert run("status").lines[-1] == "all is well"


@pytest.mark.parametrize(
    ("hosts", "answering", "unverified"),
    [("cde", "cde", ""), ("cde", "ce", "d"), ("d", "d", "")],
)
def test_verify_expects_only_the_hosts_of_the_selected_stores(
    cluster: ScriptedCluster,
    monkeypatch: pytest.MonkeyPatch,
    hosts: str,
    answering: str,
    unverified: str,
) -> None:
    cluster.grow(f"{D},{E}")
    state = cluster.describe("")
    replicas = tuple(NodeCopy(node, 1, 0, None, "") for node in answering)
    store = replace(state.stores[0], copies=replicas, hosts=tuple(hosts))
    intact = pyesdb.VerifyResult(ok=True, events=1, streams=1, entries=1, problems=())
    monkeypatch.setattr(operations, "describe", Mock(return_value=replace(state, stores=(store,))))
    monkeypatch.setattr(operations, "verify_copy", Mock(return_value=intact))
    answer = run("verify", "--store", "orders", code=1 if unverified else 0)
    last = f"node {unverified} was not verified" if unverified else "all replicas are whole"
    assert len(answer.lines) == len(answering) + 1
    assert answer.lines[-1].startswith(last)


def test_init_warns_of_an_even_number_of_nodes(tmp_path: Path) -> None:
    assert "a cluster of 4 nodes" in init(tmp_path / "shop", "--nodes", f"{THREE},{D}").err
