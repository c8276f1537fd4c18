"""Every remedy that `pyesdb cluster status` prints is followed in a test, and loses nothing."""

import ast
import os
import re
import shlex
import shutil
import time
from collections.abc import Iterator, Sequence
from contextlib import closing
from pathlib import Path
from signal import SIGCONT, SIGSTOP
from typing import Any, cast
from unittest.mock import Mock

import pytest
from msgspec.structs import replace

import pyesdb
from pyesdb import NewEvent, OutcomeUnknown
from pyesdb.cluster.admin import status
from pyesdb.cluster.logs import stream_log
from pyesdb.cluster.logs.comparison import compare_replicas
from pyesdb.cluster.logs.replication import Replication
from pyesdb.cluster.nats.process import find_server_pid
from pyesdb.cluster.nats.replies import Peer
from pyesdb.cluster.remedies import Remedy
from pyesdb.cluster.upkeep import stuck_periods
from pyesdb.embedded.database import node_of
from pyesdb.engine.node.lifecycle.nodes import set_drained, set_zone
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.engine.node.replicas import reconciler
from pyesdb.engine.store.offline import commit
from pyesdb.engine.store.offline.commit import commit_into
from pyesdb.engine.store.writing.follower import ReplicaState
from pyesdb.model.commands import RaiseMachine, append_events, catalog_command, stream_append
from pyesdb.model.events import new_events
from pyesdb.model.ids import uuid7_bytes
from pyesdb.model.results import CopyState
from pyesdb.operations import backups_in
from pyesdb.server.calls.backup_transfers import TransferSpace
from tests.support.cli.fixtures import run_here
from tests.support.cluster.copies import are_equal, damage, fill, last_entry
from tests.support.cluster.cut_logs import cut
from tests.support.cluster.later_node import LATER, know_later
from tests.support.cluster.lost_logs import Shop, recover
from tests.support.cluster.nodes import Nodes
from tests.support.cluster.placement import FIVE, having, hosts
from tests.support.cluster.served import overview
from tests.support.cluster.serving import Cluster
from tests.support.cluster.status import served
from tests.support.cluster.zones import log, placed
from tests.support.machine.plugin import Recorder
from tests.support.purging import begin_purge
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow

RENEW = "Replace the files with renewed ones, then send SIGHUP to the server (systemctl reload)"
FOLLOWED = {
    RENEW: "test_tls::test_a_certificate_is_renewed_by_following_the_advice_in_the_status",
    Remedy.CORRECT_CERTIFICATE: (
        "test_tls::test_a_certificate_is_renewed_by_following_the_advice_in_the_status"
    ),
    Remedy.STOP_CLONE: "test_duplicates::test_the_status_names_a_node_that_runs_twice",
    Remedy.START_OTHERS: (
        "test_missing_node::test_a_node_that_never_had_a_log_waits_for_the_stopped_node_that_has_it"
    ),
    Remedy.START_NODE: (
        "test_remedies::test_starting_or_restarting_a_node_as_advised_resolves_its_problem"
    ),
    Remedy.START_ALL: (
        "test_vanished_streams::test_the_period_ends_only_when_all_nodes_have_answered"
    ),
    Remedy.KEEP_MAJORITY: (
        "test_remedies::test_the_history_of_two_replicas_wins_over_the_log_and_the_third_replica"
    ),
    Remedy.ACCEPT_LOSS: "test_remedies::test_a_recovery_names_the_store_that_it_rolls_back",
    Remedy.START_MAJORITY: (
        "test_without_majority::test_a_node_without_a_majority_refuses_writes_and_recovers"
    ),
    Remedy.RESTART_NODE: (
        "test_remedies::test_starting_or_restarting_a_node_as_advised_resolves_its_problem"
    ),
    Remedy.SYNCHRONIZE_CLOCKS: (
        "test_misconfigured_nodes::test_a_node_whose_clock_drifts_hands_clients_and_logs_to_the_others"
    ),
    Remedy.UPGRADE_NODE: (
        "test_remedies::test_a_halted_replica_continues_after_its_node_is_upgraded"
    ),
    Remedy.UPGRADE_CLUSTER: (
        "test_upgrade::test_a_cluster_is_upgraded_after_its_last_node_gets_the_later_release"
    ),
    Remedy.RECOVER: (
        "test_recovery::test_the_cluster_recovers_after_two_of_three_nodes_lose_their_logs"
    ),
    Remedy.SAME_REPLICAS: (
        "test_five_replicas::test_three_copies_become_five_and_survive_the_loss_of_two_nodes"
    ),
    Remedy.MAKE_ROOM: (
        "test_refused_batches::test_full_logs_are_reported_and_accept_events_after_a_restart"
    ),
    Remedy.SAME_RAFT_GROUP: (
        "test_remedies::test_the_status_warns_until_all_nodes_have_the_same_raft_group_setting"
    ),
    Remedy.ROOM_TO_SEND: (
        "test_remedies::test_the_status_warns_until_a_node_has_the_space_to_send_its_largest_store"
    ),
    Remedy.SAME_POLICY: "test_shipping::test_a_node_with_other_settings_fails_both_statuses",
    Remedy.RELEASE_STREAM: (
        "test_remedies::test_the_status_names_a_store_that_prevents_the_deletion_of_a_shared_stream"
    ),
    Remedy.RELEASE_FROM_TRASH: (
        "test_stuck_periods::test_a_trashed_store_is_reported_while_it_holds_a_stream"
    ),
    Remedy.GIVE_KEY: "test_encryption::test_a_node_without_the_key_halts_and_resumes",
    Remedy.GIVE_TRASH_KEY: (
        "test_encryption::test_the_status_reports_a_missing_key_of_a_store_in_the_trash"
    ),
    Remedy.NEW_LOGS: "test_remedies::test_replicas_that_all_contradict_their_log_get_new_logs",
    Remedy.SAVE_AND_REPLACE_ONE: (
        "test_remedies::test_the_remedy_backs_up_a_diverged_replica_before_it_is_replaced"
    ),
    Remedy.SAVE_SET_ASIDE: (
        "test_remedies::test_the_status_warns_until_a_replica_that_was_set_aside_is_saved"
    ),
    Remedy.SAVE_AND_REPLACE_ALL: (
        "test_remedies::test_the_remedy_repairs_a_node_with_another_catalog"
    ),
    Remedy.KEEP_REPLICA: (
        "test_remedies::test_the_remedy_backs_up_a_diverged_replica_before_it_is_replaced"
    ),
    Remedy.AWAIT_NEW_LOG: (
        "test_cut_logs::test_a_replica_that_is_ahead_of_its_log_keeps_its_events_and_gets_a_new_log"
    ),
    Remedy.AWAIT_REPLICA: (
        "test_remedies::test_a_damaged_replica_needs_no_backup_if_another_is_intact"
    ),
    Remedy.RESTORE_BACKUP: (
        "test_remedies::test_the_remedy_for_damaged_replicas_restores_a_backup_under_a_new_id"
    ),
    Remedy.SAME_NODES: "test_adding::test_the_first_list_is_recorded_when_all_nodes_agree",
    Remedy.REMOVE_DRAINED: (
        "test_changing_nodes::test_two_nodes_are_replaced_while_the_stores_are_in_use"
    ),
    Remedy.ADD_OR_REMOVE: (
        "test_membership::test_a_node_that_is_not_a_member_hosts_no_store_and_blocks_erasures"
    ),
    Remedy.REMOVE_STOPPED: (
        "test_membership::test_a_node_that_is_not_a_member_hosts_no_store_and_blocks_erasures"
    ),
    Remedy.START_OR_CANCEL: "test_membership::test_a_node_is_added_and_removed",
    Remedy.USE_ODD_NUMBER: "test_membership::test_a_node_is_added_and_removed",
    Remedy.ADD_NODES: "test_remedies::test_each_placement_warning_is_resolved_by_its_remedy",
    Remedy.LOWER_REPLICAS: "test_remedies::test_each_placement_warning_is_resolved_by_its_remedy",
    Remedy.GIVE_ZONES: "test_remedies::test_each_placement_warning_is_resolved_by_its_remedy",
    Remedy.USE_THREE_ZONES: "test_remedies::test_each_placement_warning_is_resolved_by_its_remedy",
    Remedy.FILL_ZONES: "test_remedies::test_each_placement_warning_is_resolved_by_its_remedy",
}
"""The test that does what each remedy says, and then reads the events."""

WRITERS = {
    "cli/commands/cluster_status.py": (
        "_print_status _format_status _note_upgrade _list_problems _note_replicas _summarize_health"
    ),
    "cluster/admin/status.py": "describe_replicas _describe_replica_shortages "
    "_describe_stores _describe_node add_failures "
    "_describe_trash_backlog describe_stream_problems describe_held_streams check_trash "
    "describe_set_aside compare_raft_groups add_member_status _describe_joining",
    "cluster/admin/policy.py": "compare_policies",
    "cluster/membership/view.py": "list_differences",
    "cluster/members.py": "describe_even_size",
    "cluster/logs/comparison.py": "compare_replicas _find_problem _describe_replica _choose_remedy "
    "_choose_history_remedy",
    "cluster/placement.py": "warnings _explain_zone_risk",
    "cluster/logs/stream_log.py": "build_short_log_error build_diverged_error",
    "cluster/upkeep/checks.py": "find_duplicates",
    "cluster/certificates.py": "describe_if_expired list_certificate_warnings",
    "wire/certificates.py": "describe_expiry",
}
"""The functions whose text the status prints."""
ADVICE = re.compile(
    r"`pyesdb |(^|[:.,] |then |or |and )(add|change|check|correct|delete|give|install|keep|lower"
    r"|make|move|remove|renew|replace|restart|restore|run|see its|send|start|stop|use|wait) ",
    re.IGNORECASE,
)


def functions(path: Path) -> dict[str, ast.FunctionDef]:
    found = ast.walk(ast.parse(path.read_text("utf-8")))
    return {node.name: node for node in found if isinstance(node, ast.FunctionDef)}


def test_every_remedy_has_a_test() -> None:
    assert set(FOLLOWED) == {*Remedy, RENEW}
    for module, name in {tuple(test.split("::")) for test in FOLLOWED.values()}:
        (path,) = Path(__file__).parents[1].glob(f"*/{module}.py")
        assert name in functions(path)


@pytest.mark.parametrize("file", WRITERS)
def test_all_advice_in_the_status_comes_from_the_list_of_remedies(file: str) -> None:
    found = functions(Path(pyesdb.__file__).parent / file)
    for name in WRITERS[file].split():
        body = found[name].body[1:] if ast.get_docstring(found[name]) else found[name].body
        texts = [n.value for part in body for n in ast.walk(part) if isinstance(n, ast.Constant)]
        texts = [text.replace(RENEW, "") for text in texts if isinstance(text, str)]
        assert [text for text in texts if ADVICE.search(text)] == []


@pytest.mark.parametrize(
    ("replica", "is_late"),
    [
        ({"active": 10**8, "current": True}, False),
        ({"active": 10**8, "lag": 3}, False),
        ({"active": 10**8, "lag": 5000}, True),
        ({"active": 10**10, "current": True}, True),
        ({"active": 10**8, "offline": True}, True),
        ({}, True),
    ],
)
def test_the_status_reports_a_replica_that_lags_too_far_to_become_leader(
    replica: dict[str, Any], *, is_late: bool
) -> None:
    stream, rest = log("abc"), Mock()
    stream.group.replicas = [Peer("b-1", active=1), Peer("c-1", **replica)]
    with closing(Replication(rest, placed("   "), rest)) as logs:
        (found,) = logs.streams.list_sizes([stream])
    problem = compare_replicas(("shop", 3), {}, [], found, "").problem
    assert problem.endswith("restart node c") if is_late else not problem


def test_the_remedy_does_not_name_a_server_whose_name_is_unknown() -> None:
    stream, rest = log("abc"), Mock()
    stream.group.replicas = [Peer("b-1", active=1), Peer("unknown (peer x)")]
    with closing(Replication(rest, placed("   "), rest)) as logs:
        (size,) = logs.streams.list_sizes([stream])
    assert compare_replicas(("shop", 3), {}, [], size, "").problem.endswith(Remedy.START_OTHERS)


WHOLE = CopyState("shop", 3, 4, "00", marks={4: b"whole"})
MISFIT = replace(WHOLE, problem="other entries", marks={4: b"other"}, cause=CopyState.MISFIT)
FAR_AHEAD = replace(WHOLE, entry=900, marks={900: b"whole"})
OUTVOTE_A = Remedy.KEEP_MAJORITY.format(node="node a", store="shop")
DAMAGED = CopyState("shop", 3, 0, "", "store.db is damaged", cause="corrupt")


@pytest.mark.parametrize(
    ("copies", "remedies"),
    [
        ((WHOLE, MISFIT), ("", Remedy.KEEP_REPLICA)),
        ((WHOLE, WHOLE, MISFIT), ("", "", Remedy.SAVE_AND_REPLACE_ONE)),
        ((WHOLE, MISFIT, MISFIT), ("", OUTVOTE_A, OUTVOTE_A)),
        ((FAR_AHEAD, MISFIT, MISFIT), ("", OUTVOTE_A, OUTVOTE_A)),
        (
            (WHOLE, replace(WHOLE, marks={4: b"other"}), DAMAGED),
            ("", Remedy.SAVE_AND_REPLACE_ONE, Remedy.AWAIT_REPLICA),
        ),
        ((MISFIT, MISFIT), [Remedy.KEEP_REPLICA] * 2),
        ((MISFIT, MISFIT, MISFIT), [Remedy.NEW_LOGS] * 3),
        ((MISFIT, MISFIT, DAMAGED), (Remedy.NEW_LOGS, Remedy.NEW_LOGS, Remedy.AWAIT_REPLICA)),
        ((WHOLE, replace(WHOLE, marks={4: b"other"})), [Remedy.KEEP_REPLICA] * 2),
        ((DAMAGED, DAMAGED), [Remedy.KEEP_REPLICA] * 2),
        ((DAMAGED, DAMAGED, DAMAGED), [Remedy.RESTORE_BACKUP] * 3),
    ],
)
def test_the_remedy_replaces_a_replica_only_with_a_better_one(
    copies: tuple[CopyState, ...], remedies: Sequence[str]
) -> None:
    """The store has three nodes, of which the last may be down."""
    given = dict(zip("abc", copies, strict=False))
    found = compare_replicas(("shop", 3), given, given, None, "", tuple("abc")).copies
    assert [copy.remedy for copy in found] == [
        remedy.format(node=node, store="shop") for node, remedy in zip(given, remedies, strict=True)
    ]
    assert not any("backup" in copy.problem for copy in found)


# -- nodes in this process


@pytest.fixture
def quick(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(status, "RETRY_S", 0.05)
    monkeypatch.setattr(stream_log, "_OLD_ANSWERS_S", 0.0)
    monkeypatch.setattr(reconciler, "_RETRY_S", 0.1)


def status_when(url: str, wanted: str) -> str:
    """The output of the status, as soon as it has this text."""
    said = ""

    def has_it() -> bool:
        nonlocal said
        said = run_here("cluster", "status", "--url", url).out
        return wanted in said

    try:
        until(has_it)
    except AssertionError:
        pytest.fail(f"the status does not say {wanted!r}:\n{said}")
    return said


def advised(nodes: Nodes, remedy: Remedy, node: str = "c") -> str:
    with served(nodes) as url:
        return status_when(url, remedy.format(node=node, store="shop"))


def check_well(nodes: Nodes, count: int) -> None:
    """All is well, and every node has so many events."""
    with served(nodes) as url:
        status_when(url, "all is well")
    for database in nodes.databases:
        store = database.store("shop")
        assert len(list(store.read("s", consistency="linearizable", timeout=60))) == count


def run_printed(said: str, command: str, **words: Path | str) -> None:
    """Run a command as it was printed, with these words for its placeholders."""
    line = re.findall(f"`pyesdb ({command} [^`]*)`", said)[0]
    answer = run_here(*[str(words.get(word, word)) for word in shlex.split(line)])
    assert answer.code == 0, answer.err


def data_in(backup: Path | str, folder: Path) -> list[Any]:
    with pyesdb.open(folder) as db:
        return [event.json() for event in db.restore_backup(backup).read("s")]


@pytest.mark.usefixtures("quick")
@pytest.mark.parametrize("later", [1, 20])
def test_the_remedy_backs_up_a_diverged_replica_before_it_is_replaced(
    nodes: Nodes, data_dir: Path, tmp_path: Path, later: int
) -> None:
    """Only node c has the fourth event. The others have stored `later` events since."""
    cut(nodes, data_dir, later)
    nodes.open()
    advised(nodes, Remedy.SAVE_AND_REPLACE_ONE)

    def silent(*_: object) -> None:
        raise pyesdb.Unavailable("no route")

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(nodes, "ask", silent)
        ((alone,),) = [store.copies for store in overview(nodes, 2).describe("shop").stores]
    assert alone.remedy == Remedy.KEEP_REPLICA

    said = advised(nodes, Remedy.SAVE_AND_REPLACE_ONE)
    assert said.count("what to do") == 1
    nodes.close()
    run_printed(said, "store backup", FILE=tmp_path / "saved", DIRECTORY=data_dir / "c")
    shutil.rmtree(data_dir / "c" / "stores" / "shop")
    nodes.open()
    check_well(nodes, 3 + later)
    assert data_in(tmp_path / "saved", tmp_path / "restored") == ["x" * 10] * 4


@pytest.mark.usefixtures("quick")
def test_the_status_warns_until_a_replica_that_was_set_aside_is_saved(
    nodes: Nodes, data_dir: Path, tmp_path: Path
) -> None:
    """Only node c has the fourth event, and it copies the store, as after the end of a period."""
    cut(nodes, data_dir, later=3)
    nodes.open()
    advised(nodes, Remedy.SAVE_AND_REPLACE_ONE)
    node = node_of(nodes.databases[2])
    replica_files.renew_replica(node, node.catalog.records()["shop"], time.monotonic() + 60)
    nodes.close()
    nodes.open()
    check_well(nodes, 6)
    [warning] = [text for text in overview(nodes, 2).describe("shop").warnings if "aside" in text]
    assert warning.startswith("node c has set aside its replicas of shop, which")
    assert warning.endswith(Remedy.SAVE_SET_ASIDE)

    nodes.close()
    replica = data_dir / "c" / "stores" / "shop"
    [aside] = (data_dir / "c" / "trash").glob("shop.unknown.*")
    shutil.rmtree(replica)
    aside.rename(replica)
    saved = tmp_path / "saved"
    run_printed(warning, "store backup", STORE="shop", FILE=saved, DIRECTORY=data_dir / "c")
    shutil.rmtree(replica)
    nodes.open()
    check_well(nodes, 6)
    assert not any("aside" in text for text in overview(nodes, 2).describe("shop").warnings)
    assert data_in(saved, tmp_path / "restored") == ["x" * 10] * 4


@pytest.mark.usefixtures("quick")
def test_a_resolved_problem_is_no_longer_reported(nodes: Nodes) -> None:
    fill(nodes, 2)
    last_entry(nodes, "shop")
    runtime: Any = node_of(nodes.databases[2]).runtime("shop")
    shared = runtime.queue.follower.log._stream
    shared._connection.call_soon(shared._fail, pyesdb.StoreFailed("the log has lost entries"))
    until(lambda: runtime.health.failure != "")
    assert "the log has lost entries" in advised(nodes, Remedy.RESTART_NODE)
    follower = runtime.queue.follower
    follower.state = ReplicaState("starting")
    follower.run_exclusively(follower._follow, wait=True)  # compares the log again
    check_well(nodes, 2)
    assert nodes.databases[2].get_store_status("shop") == pyesdb.StoreStatus.RUNNING


@pytest.mark.usefixtures("quick")
@pytest.mark.parametrize("lost", ["folder", "file"])
@pytest.mark.parametrize("state", ["written", "idle", "asleep"])
def test_a_replica_whose_file_is_gone_is_replaced(
    nodes: Nodes, data_dir: Path, state: str, lost: str
) -> None:
    fill(nodes, 2)
    last_entry(nodes, "shop")
    if state == "asleep":
        for database in nodes.databases:
            cast("Any", node_of(database)).periods.awake_max = 0
        until(lambda: overview(nodes).describe("shop").stores[0].asleep)
        until(lambda: are_equal(nodes, "shop"))
        nodes.close()  # so that the store has no runtime
        nodes.open()
    until(lambda: "shop" in cast("Any", node_of(nodes.databases[2])).reconciler._reconciled)
    file = data_dir / "c" / "stores" / "shop" / "store.db"
    (file if lost == "file" else file.parent).rename(data_dir / "lost")
    if state == "written":
        fill(nodes, 1)
    else:
        overview(nodes).describe("shop")
    until(file.exists)
    check_well(nodes, 3 if state == "written" else 2)


def damage_copies(nodes: Nodes, names: str) -> None:
    """Damage the copies of these nodes, and let the nodes find that."""
    for name in names:
        runtime = node_of(nodes.databases[nodes.names.index(name)]).runtime("shop")
        until(runtime.files.close_if_idle)
        damage(runtime.path)
    for name in names:
        assert not overview(nodes).verify(name, "shop", None).ok


@pytest.mark.usefixtures("quick")
def test_a_damaged_replica_needs_no_backup_if_another_is_intact(nodes: Nodes) -> None:
    fill(nodes, 3, size=20_000)
    last_entry(nodes, "shop")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(replica_files, "renew_replica", lambda *_: None)
        damage_copies(nodes, "c")
        assert "backup" not in advised(nodes, Remedy.AWAIT_REPLICA)
    check_well(nodes, 3)


@pytest.mark.usefixtures("quick")
def test_the_remedy_for_damaged_replicas_restores_a_backup_under_a_new_id(
    nodes: Nodes, data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    fill(nodes, 3, size=20_000)
    last_entry(nodes, "shop")
    nodes.databases[0].backup_store("shop", tmp_path / "backup")
    damage_copies(nodes, "abc")
    with served(nodes) as url:
        said = status_when(url, Remedy.RESTORE_BACKUP)
        monkeypatch.setenv("PYESDB_URL", url)
        run_printed(said, "store restore", FILE=tmp_path / "backup", NEW_ID="restored")
    assert len(list(nodes.databases[0].store("restored").read("s"))) == 3
    assert len(list(data_dir.glob("*/stores/shop/store.db"))) == 3


@pytest.mark.usefixtures("quick")
def test_the_status_names_a_store_that_prevents_the_deletion_of_a_shared_stream(
    nodes: Nodes, data_dir: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(stuck_periods, "GRACE_S", float("inf"))  # else the store leaves the stream
    for name in "shop", "neighbour":
        nodes.databases[0].create_store(name, raft_group="shared").append("t", NewEvent("E"))
    fill(nodes, 3, size=20_000)
    last_entry(nodes, "shop")
    damage_copies(nodes, "abc")
    db = nodes.databases[0]
    records = cast("Any", node_of(db)).periods.records
    (stream,) = records.listed.streams
    with served(nodes) as url:
        assert "prevent the deletion" not in status_when(url, Remedy.RESTORE_BACKUP)
        records.retire([stream], lambda _: None)
        text = status_when(url, Remedy.RELEASE_STREAM.format(store="shop"))
        assert f"of store shop prevent the deletion of shared stream {stream}" in text
        for name in "abc":
            shutil.copytree(data_dir / name / "stores" / "shop", tmp_path / f"saved-{name}")
        begin_purge(db, "shop")
        until(lambda: stream not in records.shared_streams())
        assert "warning" not in status_when(url, "all is well")
    assert db.store("neighbour").append("t", NewEvent("E")).version == 1


def test_the_status_warns_until_all_nodes_have_the_same_raft_group_setting(nodes: Nodes) -> None:
    fill(nodes, 2)
    cast("Any", node_of(nodes.databases[1])).periods.raft_group = "own"
    with served(nodes) as url:
        status_when(url, f"(a has auto, b has own, c has auto): {Remedy.SAME_RAFT_GROUP}")
    nodes.close()
    nodes.open(config={"raft_group": "own"})
    with served(nodes) as url:
        assert "warning" not in status_when(url, "all is well")
    check_well(nodes, 2)


def test_the_status_warns_until_a_node_has_the_space_to_send_its_largest_store(
    nodes: Nodes,
) -> None:
    nodes.databases[0].create_store("scans").append("s", NewEvent("E", os.urandom(900_000)))
    node_of(nodes.databases[0]).open_stores.close_idle(float("inf"))
    admin = overview(nodes)
    space = TransferSpace(node_of(nodes.databases[0]).layout.base, None, keep_free=1 << 53)
    admin.measure_transfer_space = space.measure_available
    [warning] = [text for text in admin.describe("$system").warnings if "cannot send" in text]
    assert warning.startswith("node a cannot send its largest store, scans,")
    assert warning.endswith(Remedy.ROOM_TO_SEND)
    space.keep_free = 0
    assert not any("cannot send" in text for text in admin.describe("$system").warnings)


def test_the_problem_of_a_shared_stream_is_printed_once(
    nodes: Nodes, monkeypatch: pytest.MonkeyPatch
) -> None:
    for name in "xyz":
        nodes.databases[0].create_store(name, raft_group="shared").append("s", NewEvent("E"))
    logs = nodes.replications[0]
    sizes = [
        size._replace(leader="") if size.is_shared else size for size in logs.streams.list_sizes()
    ]
    monkeypatch.setattr(logs.streams, "list_sizes", lambda: sizes)
    with served(nodes) as url:
        text = status_when(url, "NOT WELL: 3 stores with a problem")
    assert text.count("has no leader") == text.count("(3 in all): its log has no leader") == 1


@pytest.mark.usefixtures("quick")
def test_a_halted_replica_continues_after_its_node_is_upgraded(
    nodes: Nodes, replayed: Recorder, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(replayed, "paused", True)  # the replay does not know the later version
    fill(nodes, 2)
    last_entry(nodes, "shop")
    runtime = node_of(nodes.databases[0]).runtime("shop")
    with pytest.raises(OutcomeUnknown):
        runtime.submit(catalog_command(RaiseMachine, ("", 0), LATER, LATER), 60)
    advised(nodes, Remedy.UPGRADE_NODE)
    nodes.close()
    know_later(monkeypatch.setattr)
    nodes.open()
    check_well(nodes, 2)
    nodes.close()


@pytest.fixture
def five(data_dir: Path, program: Path) -> Iterator[Nodes]:
    del program  # nats-server, which it skips without
    made = Nodes(data_dir, FIVE)
    made.open()
    yield made
    made.discard()


@pytest.mark.usefixtures("quick")
def test_each_placement_warning_is_resolved_by_its_remedy(five: Nodes) -> None:
    """A node gets its zone as `serve --zone` records it, and is added by ending its drain."""
    db, node = five.databases[0], node_of(five.databases[0])

    def check(*remedies: Remedy) -> None:
        five.catch_up()
        said = " ".join(overview(five).describe("none").warnings)
        assert [one for one in Remedy if one in said] == list(remedies), said
        assert bool(said) == bool(remedies)
        until(lambda: equals(having(five, "shop"), hosts(five, "shop")))
        for name in hosts(five, "shop"):
            found = five.databases[FIVE.index(name)].store("shop")
            assert len(list(found.read("s", consistency="linearizable", timeout=60))) == 2

    def drain(names: str, *, drained: bool) -> None:
        for name in names:
            set_drained(node, name, drained=drained)

    db.create_store("shop").append("s", [NewEvent("E"), NewEvent("E")])
    db.update_store("shop", replicas=5)
    for follow in lambda: drain("de", drained=False), lambda: db.update_store("shop", replicas=3):
        drain("de", drained=True)
        check(Remedy.ADD_NODES, Remedy.LOWER_REPLICAS)
        follow()
        check()
    drain("de", drained=False)
    for name, zone in zip("abcd", "xxyy", strict=True):
        set_zone(node, name, zone)
    check(Remedy.GIVE_ZONES)
    set_zone(node, "e", "y")
    check(Remedy.USE_THREE_ZONES)
    set_zone(node, "e", "z")
    check()
    drain("e", drained=True)
    check(Remedy.FILL_ZONES)
    drain("e", drained=False)
    check()


# -- real nodes


def restart(shop: Shop, names: str) -> None:
    shop.start(names)
    for name in names:
        shop.nodes[name].wait_until_ready()


@pytest.mark.long
@pytest.mark.timeout(280)
def test_the_status_advises_a_recovery_once_the_empty_nodes_run(cluster: Cluster) -> None:
    shop, url = Shop(cluster), cluster.url("a")
    shop.lose("bc")
    said = status_when(url, Remedy.START_ALL)
    assert (said.count(Remedy.START_NODE), Remedy.RECOVER in said) == (2, False)
    shop.start("bc")
    said = status_when(url, f"the logs are lost: {Remedy.RECOVER}")
    assert (said.count("its log server runs"), Remedy.START_NODE in said) == (2, False)


@pytest.mark.long
@pytest.mark.timeout(280)
def test_starting_or_restarting_a_node_as_advised_resolves_its_problem(cluster: Cluster) -> None:
    """Node c answers while its log server hangs, so no other node may be stopped."""
    shop, url = Shop(cluster), cluster.url("a")
    shop.nodes["b"].stop()
    shop.append("a", "without b")
    status_when(url, f"node b: it does not answer: {Remedy.START_NODE}")
    restart(shop, "b")
    status_when(url, "all is well")

    pid = find_server_pid(cluster.folder / "c" / "log")
    assert pid is not None
    os.kill(pid, SIGSTOP)
    try:
        said = status_when(url, Remedy.RESTART_NODE.format(node="c"))
        assert "NOT WELL" in said
        shop.nodes["c"].process.terminate()
    finally:
        os.kill(pid, SIGCONT)
    shop.nodes["c"].process.wait()
    restart(shop, "c")
    status_when(url, "all is well")
    shop.nodes["b"].stop()
    shop.append("a", "without b again")
    assert shop.read("c") == [*range(5), "without b", "without b again"]


def stop(shop: Shop, names: str) -> None:
    for name in names:
        shop.nodes[name].process.terminate()
    for name in names:
        shop.nodes[name].process.wait()


@pytest.mark.long
@pytest.mark.timeout(280)
def test_the_remedy_repairs_a_node_with_another_catalog(cluster: Cluster, tmp_path: Path) -> None:
    """Nodes a and b are put back from snapshots, so only node c has a store."""
    shop, folder = Shop(cluster), cluster.folder
    stop(shop, "abc")
    for name in "ab":
        shutil.copytree(folder / name, folder / f"{name}-old")
    restart(shop, "abc")
    with pyesdb.open(cluster.url("c"), timeout=60) as db:
        db.create_store("acme").append("s", NewEvent("E", "only on c"), timeout=60)
    refused = run_here("store", "backup", "acme", str(tmp_path / "no"), "--data", str(folder / "c"))
    assert "stop it first" in refused.err
    stop(shop, "abc")
    for name in "ab":
        shutil.rmtree(folder / name)
        (folder / f"{name}-old").rename(folder / name)
    restart(shop, "ab")
    shop.raise_catalog_term()
    shop.append("a", "later")
    shop.start("c")
    assert shop.nodes["c"].process.wait() not in (0, -15)
    with pytest.raises(pyesdb.AccessDenied):
        pyesdb.open(folder / "c", read_only=True)

    run_printed(shop.nodes["c"].said, "store backup", BACKUPS=tmp_path / "first")
    said = Remedy.SAVE_AND_REPLACE_ALL.format(node="c")
    run_printed(said, "store backup", BACKUPS=tmp_path / "second", DIRECTORY=folder / "c")
    shutil.rmtree(folder / "c")
    restart(shop, "c")
    shop.check([*range(5), "later"])
    for place in "first", "second":
        (backup,) = backups_in(tmp_path / place, "acme")
        assert data_in(backup, tmp_path / f"{place}-restored") == ["only on c"]


def follow_new_logs(shop: Shop) -> None:
    stop(shop, "abc")
    for name in "abc":
        (shop.cluster.folder / name / "log").rename(shop.cluster.folder / f"log-of-{name}")
    restart(shop, "abc")
    assert recover(shop.cluster.url("a"), "--yes")[0] == 0


def split_catalogs(cluster: Cluster) -> Shop:
    """Give nodes a and b fewer catalog entries than node c has, but later ones. Only c runs."""
    shop, folder = Shop(cluster), cluster.folder
    stop(shop, "abc")
    for name in "ab":
        shutil.copytree(folder / name, folder / f"{name}-old")
    restart(shop, "abc")
    shop.raise_catalog_term()
    with pyesdb.open(cluster.url("c"), timeout=60) as db:
        for number in range(20):
            db.create_store(f"only-on-c-{number}")
    stop(shop, "abc")
    for name in "ab":
        (folder / name).rename(folder / f"{name}-like-c")
        (folder / f"{name}-old").rename(folder / name)
    restart(shop, "ab")
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.create_store("later")
    stop(shop, "ab")
    shop.start("c")
    return shop


@pytest.mark.long
@pytest.mark.timeout(280)
def test_the_status_names_a_restored_node_that_joins_a_newer_catalog(cluster: Cluster) -> None:
    """The roll call compares clocks, and therefore takes node b for a lagging node."""
    shop = split_catalogs(cluster)
    shutil.rmtree(cluster.folder / "a")
    (cluster.folder / "a-like-c").rename(cluster.folder / "a")
    restart(shop, "a")
    shop.nodes["c"].wait_until_ready()
    with pyesdb.open(cluster.url("c"), timeout=60) as db:
        db.create_store("newest")
    restart(shop, "b")
    said = status_when(cluster.url("c"), Remedy.SAVE_AND_REPLACE_ALL.format(node="b"))
    assert "$system on node b: its history differs from that of a and c" in said

    shop.lose("b")
    restart(shop, "b")
    status_when(cluster.url("b"), "all is well")
    shop.check([*range(5)])


@pytest.mark.long
@pytest.mark.timeout(280)
def test_restored_nodes_stop_if_the_longer_catalog_of_another_node_leads(cluster: Cluster) -> None:
    shop = split_catalogs(cluster)
    for name in "ab":  # one at a time, so that only node c can win the election
        shop.start(name)
        assert shop.nodes[name].process.wait() not in (0, -15)
        assert "another history" in shop.nodes[name].said

    follow_new_logs(shop)  # node c sets its catalog aside, and copies the other one at its start
    assert shop.nodes["c"].process.wait() not in (0, -15)
    restart(shop, "c")
    shop.check([*range(5)])
    with pyesdb.open(cluster.url("c"), timeout=60) as db:
        assert sorted(db.list_stores()) == ["default", "later", "shop"]


@pytest.mark.long
@pytest.mark.timeout(280)
def test_replicas_that_all_contradict_their_log_get_new_logs(cluster: Cluster) -> None:
    """The store sleeps, so no stream is left that the nodes could replace by themselves."""
    shop, folder = Shop(cluster), cluster.folder
    shop.nodes["c"].stop()
    other = shutil.copytree(folder / "c" / "stores" / "shop", folder / "other") / "store.db"
    restart(shop, "c")
    put_to_sleep(shop)
    stop(shop, "abc")
    part = stream_append("s", 4, new_events([NewEvent("E", "not in the log")]))
    last = commit.last_entry(folder / "a" / "stores" / "shop" / "store.db", None)
    while commit.last_entry(other, None) < last:  # only the first append is accepted
        commit_into(other, [append_events(uuid7_bytes(), [part], None, many=False)], None)
    replace_copies(shop, "abc", other.parent)
    restart(shop, "abc")
    assert "remove stores/" not in status_when(cluster.url("a"), Remedy.NEW_LOGS)
    follow_new_logs(shop)
    shop.check([*range(5), "not in the log"])
    status_when(cluster.url("a"), "all is well")


@pytest.mark.long
@pytest.mark.timeout(280)
def test_nodes_whose_catalogs_are_all_newer_than_the_log_get_new_logs(cluster: Cluster) -> None:
    """The logs are on disks of their own, which are put back from snapshots."""
    shop, folder = Shop(cluster), cluster.folder
    stop(shop, "abc")
    for name in "abc":
        shutil.copytree(folder / name / "log", folder / f"old-log-of-{name}")
    restart(shop, "abc")
    shop.append("a", "not in the log")
    with pyesdb.open(cluster.url("a"), timeout=60) as db:
        db.create_store("acme").append("s", NewEvent("E"), timeout=60)
    status_when(cluster.url("a"), "all is well")
    stop(shop, "abc")
    for name in "abc":
        shutil.rmtree(folder / name / "log")
        (folder / f"old-log-of-{name}").rename(folder / name / "log")
    shop.start("abc")
    while run_here("cluster", "status", "--url", cluster.url("a")).code:
        for name, node in list(shop.nodes.items()):
            if node.process.poll() is not None:  # it had stopped before the last entry
                assert "The catalog of this node is too old" in node.said
                shop.start(name)
        time.sleep(0.5)
    with pyesdb.open(cluster.url("b"), timeout=60) as db:
        assert len(list(db.store("acme").read("s", consistency="linearizable", timeout=60))) == 1
    shop.check([*range(5), "not in the log"])


def put_to_sleep(shop: Shop) -> None:
    with pyesdb.open(shop.cluster.url("a"), timeout=60) as db:
        until(lambda: db.store("shop").scavenge(rewrite=True).erased)


def replace_copies(shop: Shop, names: str, source: Path) -> None:
    for name in names:
        shutil.rmtree(shop.cluster.folder / name / "stores" / "shop")
        shutil.copytree(source, shop.cluster.folder / name / "stores" / "shop")


@pytest.mark.long
@pytest.mark.timeout(280)
def test_the_history_of_two_replicas_wins_over_the_log_and_the_third_replica(
    cluster: Cluster, tmp_path: Path
) -> None:
    shop, folder = Shop(cluster), cluster.folder
    shop.nodes["b"].stop()
    most = shutil.copytree(folder / "b" / "stores" / "shop", tmp_path / "most")
    part = stream_append("s", 4, new_events([NewEvent("E", "on a and b")]))
    commit_into(most / "store.db", [append_events(uuid7_bytes(), [part], None, many=False)], None)
    for _ in range(2):
        shop.append("c", "only on c")
    stop(shop, "ac")
    replace_copies(shop, "ab", most)
    restart(shop, "abc")
    said = status_when(cluster.url("a"), Remedy.KEEP_MAJORITY.format(node="node c", store="shop"))

    stop(shop, "abc")
    run_printed(said, "store backup", FILE=tmp_path / "saved", DIRECTORY=folder / "c")
    shutil.rmtree(folder / "c" / "stores" / "shop")
    follow_new_logs(shop)
    shop.check([*range(5), "on a and b"])
    status_when(cluster.url("a"), "all is well")
    assert data_in(tmp_path / "saved", tmp_path / "restored") == [*range(5), *["only on c"] * 2]


@pytest.mark.long
@pytest.mark.timeout(280)
def test_a_recovery_names_the_store_that_it_rolls_back(cluster: Cluster, tmp_path: Path) -> None:
    """All nodes have an old file of a sleeping store."""
    shop, url = Shop(cluster), cluster.url("a")
    shop.nodes["c"].stop()
    old = shutil.copytree(cluster.folder / "c" / "stores" / "shop", tmp_path / "old")
    restart(shop, "c")
    shop.append("a", "lost")
    put_to_sleep(shop)
    stop(shop, "abc")
    replace_copies(shop, "abc", old)
    restart(shop, "abc")
    status_when(url, Remedy.ACCEPT_LOSS)
    assert recover(url)[1]["shop"]["lost"] > 0
    for options, code in ((), 1), (("--yes",), 0):
        answer = run_here("cluster", "recover", "--url", url, *options)
        assert (answer.code, "store shop is set back to entry" in answer.out) == (code, True)
    shop.check([*range(5)])
