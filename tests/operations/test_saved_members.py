"""What `doctor` and `cluster dev` learn from the members that a node has saved."""

import json
from pathlib import Path

import pytest

from pyesdb import operations
from pyesdb.cluster.dev import LocalCluster
from pyesdb.cluster.members import parse_members
from pyesdb.cluster.membership import changes
from pyesdb.cluster.membership.saved import SavedMembers, write_saved
from pyesdb.engine.node.directory import create_for_node

FOUR = parse_members("a=a,b=b,c=c,d=d")
WITH_D = changes.first_list("shop", "database", FOUR)
WITHOUT_D = changes.drop_leaving(changes.mark_leaving(WITH_D, ["d"]), ["d"])


def test_doctor_reports_a_removed_node_and_a_damaged_list(tmp_path: Path) -> None:
    def findings() -> list[tuple[str, str]]:
        return [
            (finding.level, finding.what)
            for finding in operations.doctor(tmp_path, environ={}).findings
            if finding.area == "database" and "stores were not checked" not in finding.what
        ]

    create_for_node(tmp_path, "database")
    (tmp_path / "log").mkdir()
    (tmp_path / "cluster.json").write_text(json.dumps({"cluster": "shop", "node": "d"}))
    assert findings() == []
    write_saved(tmp_path, SavedMembers(FOUR, members=WITH_D, added=0))
    assert findings() == [("ok", "node d of shop: a, b, c, d")]
    write_saved(tmp_path, SavedMembers(FOUR, members=WITHOUT_D, added=0))
    assert findings() == [("problem", "node d was removed from the cluster shop")]
    (tmp_path / "members.json").write_text("[")
    ((level, what),) = findings()
    assert (level, "members.json is damaged" in what) == ("problem", True)


@pytest.mark.parametrize("is_removed", [False, True])
def test_a_local_cluster_continues_without_a_removed_node(tmp_path: Path, is_removed: bool) -> None:
    LocalCluster(tmp_path, 4).stop()
    for name, members in ("a", WITHOUT_D if is_removed else WITH_D), ("d", WITH_D):
        (tmp_path / name).mkdir()
        write_saved(tmp_path / name, SavedMembers(FOUR, members=members, added=0))
    local = LocalCluster(tmp_path)
    local.stop()
    assert [member.name for member in local.members] == list("abc" if is_removed else "abcd")
