"""The checks of `erased` and "all is well" notice untrue claims, and a seed repeats a plan."""

from itertools import islice
from pathlib import Path
from random import Random

import pytest

import pyesdb
from pyesdb import NewEvent
from pyesdb.model.results import ClusterState, NodeState
from tests.support.chaos.disturbances import draw
from tests.support.chaos.erasing import Secret, check_erased
from tests.support.chaos.history import Broken, Write
from tests.support.chaos.nodes import Nodes
from tests.support.chaos.run import plan
from tests.support.chaos.wellness import check_replicas, is_well, stores_without_write
from tests.support.cluster.stalls import without_stalls

SECRET = Secret("shop", "a private text", purged=False)
FIRST = Write("shop", "s", "write-0-1", 1, 2, "stored", 0, 1)
SECOND = Write("shop", "s", "write-0-2", 3, 4, "stored", 1, 2)
UNKNOWN = Write("shop", "s", "write-0-3", 5, 6, "unknown")


def append(folder: Path, *ids: str) -> None:
    with pyesdb.open(folder) as db:
        store = db.create_store("shop", exist_ok=True)
        store.append("s", [NewEvent("Written", {"id": id_}) for id_ in ids])


def test_the_check_allows_erased_text_only_on_a_removed_node(tmp_path: Path) -> None:
    folders = {name: tmp_path / name for name in "abc"}
    append(folders["a"], "another text")
    append(folders["b"], SECRET.text)
    check_erased(SECRET, folders, lambda name: name == "b")
    with pytest.raises(Broken, match=r"reported as erased, and is in .*store\.db"):
        check_erased(SECRET, folders, lambda name: name != "b")


def test_the_check_requires_each_acknowledged_event_on_each_host(tmp_path: Path) -> None:
    for name in "ab":
        append(tmp_path / name, FIRST.id, SECOND.id)
    append(tmp_path / "c", SECOND.id)
    writes = [FIRST, SECOND, UNKNOWN]
    for hosts, said in [
        ("abc", "lacks 1 of 2 acknowledged events, such as write-0-1"),
        ("abd", "lacks 2 of 2"),
        ("ab", "has only the hosts"),
    ]:
        with pytest.raises(Broken, match=said):
            check_replicas({"shop": hosts}, writes, tmp_path.joinpath)
    append(tmp_path / "c", FIRST.id)
    check_replicas({"shop": "abc"}, writes, tmp_path.joinpath)


def test_only_an_append_that_began_after_the_fault_counts_as_proof_of_availability() -> None:
    writes = [FIRST, SECOND, UNKNOWN]
    assert stores_without_write(["shop", "idle"], writes, since=2.5) == {"idle"}
    assert stores_without_write(["shop"], writes, since=3.5) == {"shop"}


@pytest.mark.parametrize("problem", ["", "it is joining"])
def test_the_cluster_counts_as_healthy_only_if_the_status_reports_no_problem(problem: str) -> None:
    node = NodeState("a", "a.example.com:2115", None, "", 0.0, problem)
    assert is_well(ClusterState("shop", (node,), (), "")) == (not problem)


def test_a_seed_gives_the_same_plan_however_many_random_numbers_a_fault_uses() -> None:
    def steps(seed: int, extra_draws: int) -> list[object]:
        planned: list[object] = []
        for name, random in islice(plan(seed, ["one", "two", "three"]), 9):
            planned += [name, draw(random, "abcde", has_network=True)]
            random.randbytes(extra_draws)
        return planned

    assert steps(1, 0) == steps(1, 100) != steps(2, 0)


def test_a_fault_affects_at_most_half_of_the_nodes() -> None:
    random = Random(1)
    for names in ("ab", "abc", "abcd", "abcde"):
        drawn = [draw(random, names, has_network=True) for _ in range(100)]
        assert {each.kind for each in drawn} == {"kill", "pause", "cut off", "partition"}
        assert max([len(each.victims) for each in drawn]) == len(names) // 2


def test_only_the_stalls_during_a_call_are_subtracted() -> None:
    assert without_stalls(10, 15, [(1, 9), (9.5, 11), (12, 12.5), (20, 30)]) == 3.5


def test_a_second_fault_excuses_pauses_until_its_victim_runs_again(tmp_path: Path) -> None:
    nodes = Nodes(tmp_path)
    for name in "bc":
        nodes.recovered(name)
    with nodes.excusing_pauses(victims=["a"]):
        pass
    assert len(nodes.with_majority()) == 1
    nodes.recovered("a")
    assert len(nodes.with_majority()) == 2
    with nodes.excusing_pauses(victims=["a"]):
        pass
    assert len(nodes.with_majority()) == 3
