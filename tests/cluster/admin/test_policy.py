"""The settings that all nodes must share, and the backup status of a whole cluster."""

from typing import Any
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

from pyesdb.cluster.admin.policy import compare_policies, merge_backup_states, to_policy
from pyesdb.cluster.admin.status import ClusterAdmin
from pyesdb.config.load import load
from pyesdb.model.continuous_backup import BackupStatus
from pyesdb.model.results import ClusterState, NodeState

KEYS = {"key_env": "KEY_{STORE}"}
SHIPPING = BackupStatus("s3://bucket", running=True)


def compare(one: dict[str, Any], other: dict[str, Any]) -> str:
    a, d = (to_policy(load(each, {}), each.get("backup_to")) for each in (one, other))
    return compare_policies({"a": a, "b": a, "d": d})


@pytest.mark.parametrize(
    ("one", "other", "difference"),
    [
        ({"encryption": KEYS}, {}, "encryption (optional on a, b; none on d)"),
        ({"encryption": KEYS}, {"encryption": KEYS | {"required": False}}, "refused on a, b; allo"),
        ({"backup_to": "s3://x"}, {"backup_to": "/backups"}, "backup_to (s3://x on a, b; none on"),
        ({"backup_to": "s3://x"}, {"backup_to": "s3://y"}, "s3://y on d"),
        ({"scavenge_every": "30d"}, {}, "scavenge_every (2592000s on a, b; none on d)"),
    ],
)
def test_a_difference_is_named(one: dict[str, Any], other: dict[str, Any], difference: str) -> None:
    assert difference in compare(one, other)


@pytest.mark.parametrize(
    ("table", "earlier"),
    [({}, "optional"), ({"required": False}, "optional"), ({"required": True}, "required")],
)
def test_a_node_of_0_6_0_with_the_same_settings_does_not_stop_a_rolling_upgrade(
    table: dict[str, Any], earlier: str
) -> None:
    upgraded = to_policy(load({"encryption": KEYS | table}, {}), None)
    assert compare_policies({"a": upgraded, "b": {"encryption": earlier}}) == ""


def test_a_difference_is_not_the_problem_that_blocks_the_repair_of_logs() -> None:
    admin = ClusterAdmin(Mock(node="a"), Mock(), Mock(), Mock())
    admin.policy = {"scavenge_every": "60s"}
    admin._reports["b"] = Mock(state=Mock(policy={"scavenge_every": "none"}))
    nodes = (NodeState("b", "", None, "", 0.0, ""),)
    admin.describe_replicas = Mock(return_value=ClusterState("shop", nodes, (), ""))
    state = admin.describe("*")
    assert (state.problem, "60s on a; none on b" in state.settings_problem) == ("", True)


@pytest.mark.parametrize(
    ("one", "other", "is_same"),
    [
        ("s3://b/x", "s3://b/x/", True),
        ("s3://b/x?region=r&endpoint=https://e", "s3://b/x?endpoint=https://e/&region=r", True),
        ("s3://b/x?endpoint=https://e", "s3://b/x?endpoint=https://f", False),
    ],
)
def test_a_bucket_may_be_spelled_in_several_ways(one: str, other: str, *, is_same: bool) -> None:
    assert (compare({"backup_to": one}, {"backup_to": other}) == "") == is_same
    states = {"a": replace(SHIPPING, url=one), "b": replace(SHIPPING, url=other)}
    assert (merge_backup_states("a", states).error == "") == is_same


def test_what_belongs_to_a_machine_may_differ() -> None:
    one = {"encryption": KEYS, "backup_to": "/backups", "scavenge_every": "1d"}
    other = {"encryption": {"key_file": "/keys/{store}"}, "scavenge_every": "24h"}
    assert compare(one, other) == ""


@pytest.mark.parametrize("asked", ["a", "d"])
@pytest.mark.parametrize(
    ("state", "error"),
    [
        (replace(SHIPPING, running=False), "Node d does not ship"),
        (BackupStatus(), "Node d does not ship"),
        (replace(SHIPPING, url="s3://other"), "does not ship to this bucket"),
        (replace(SHIPPING, error="The bucket refuses."), "The bucket refuses."),
    ],
)
def test_every_node_reports_a_node_whose_backup_fails(
    asked: str, state: BackupStatus, error: str
) -> None:
    assert error in merge_backup_states(asked, {"a": SHIPPING, "d": state}).error


def test_the_backup_is_as_late_as_the_latest_node() -> None:
    late = replace(SHIPPING, lag=400.0, waiting=2, overdue=True)
    assert merge_backup_states("a", {"a": SHIPPING, "b": late, "c": None}) == late


def test_the_backup_fails_while_no_node_of_a_store_answers() -> None:
    states = {"a": SHIPPING, "b": replace(SHIPPING, notices=("Look.",)), "c": None}
    merged = merge_backup_states("a", states, [("bank", "bc")])
    assert (merged.error, merged.notices) == ("", ("Look.",))
    assert "store shop" in merge_backup_states("a", states, [("bank", "bc"), ("shop", "c")]).error


def test_a_cluster_without_any_shipper_is_reported_like_a_server() -> None:
    stopped = replace(SHIPPING, running=False)
    assert merge_backup_states("a", {"a": stopped, "b": stopped}) == stopped
