"""A kill at each step of a replacement: every acknowledged append is in the store or the trash."""

import signal
import subprocess
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import pytest

import pyesdb
from tests.support.cluster.fixtures import cluster, program  # noqa: F401  (fixtures)
from tests.support.cluster.serving import Cluster, wait_until_healthy
from tests.support.crash.killed_steps import disk, dying
from tests.support.crash.set_back import Appends, killable
from tests.support.server.serve_command import COMMAND
from tests.support.waiting import equals, until

pytestmark = pytest.mark.slow

BEFORE = ["draft made", "draft filled", "draft proved"]
MOVING = ["sealed", "in the trash"]
CREATING = ["noted StoreCreated", "draft identified", "draft in place", "noted StoreReady"]
STEPS = [*BEFORE, *MOVING, *CREATING]


def begin(db: pyesdb.Database, backup: Path) -> None:
    db.create_store("shop", trash_keep=0).append("s", pyesdb.NewEvent("E", -1))
    db.backup_store("shop", backup)


def kill_in_a_directory(data_dir: Path, places: list[str]) -> Iterator[int]:
    """For each kill, yield the length of the trash. Another process appends before and after it."""
    appends = Appends()
    with pyesdb.open(data_dir, durability="os") as db:
        begin(db, Path(f"{data_dir}.backup"))
    with dying(data_dir, "replace", places) as following:
        for _ in places:
            with pyesdb.open(data_dir, durability="os") as survivor:
                old = survivor.store("shop")
                assert appends.try_one(old)
                if following() != "died":
                    return
                appends.try_one(old)
            with pyesdb.open(data_dir, durability="os") as db:
                assert appends.try_one(db.store("shop"))
                assert disk(data_dir) == {"$system", "default", "shop"}
                assert not list((data_dir / "drafts").iterdir())
                yield appends.check(db)
                assert not list((data_dir / "trash").iterdir())


def test_a_kill_between_two_steps_leaves_the_old_or_the_new_store(data_dir: Path) -> None:
    assert list(kill_in_a_directory(data_dir, STEPS)) == [step not in BEFORE for step in STEPS]


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_kill_at_any_line_leaves_the_old_or_the_new_store(data_dir: Path) -> None:
    places = [f"step:{number}" for number in range(50, 100_000, 211)]
    assert set(kill_in_a_directory(data_dir, places)) == {0, 1}


def start_replacing(backup: Path, url: str) -> subprocess.Popen[bytes]:
    """The client is a process, so that the test can end it before it resends the request."""
    return subprocess.Popen([*COMMAND, "store", "restore", str(backup), "--replace", "--url", url])


@contextmanager
def three_processes(data_dir: Path, trigger: Path) -> Iterator[tuple[str, subprocess.Popen[str]]]:
    options = "--processes=3", "--port=0", "--insecure", f"--data={data_dir}"
    command = [*killable(trigger), "serve", *options]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline().split()[-1], process
        finally:
            process.terminate()


@pytest.mark.long
@pytest.mark.timeout(900)
def test_a_server_with_three_processes_is_killed_at_each_step(
    data_dir: Path, tmp_path: Path
) -> None:
    appends, backup, trigger = Appends(), tmp_path / "backup", tmp_path / "trigger"
    with pyesdb.open(data_dir) as db:
        begin(db, backup)
    for step in STEPS:
        with three_processes(data_dir, trigger) as (url, process):
            trigger.write_text(step)
            with (
                pyesdb.open(url, timeout=1) as db,
                appends.running(db),
                start_replacing(backup, url) as client,
            ):
                assert process.wait() == -signal.SIGKILL, step
                client.kill()
        trigger.unlink()
        with pyesdb.open(data_dir) as db:
            assert appends.check(db) == (step not in BEFORE), step


@pytest.mark.stress
@pytest.mark.timeout(1800)
def test_a_node_is_killed_at_each_step(cluster: Cluster, tmp_path: Path) -> None:  # noqa: F811
    """The id may stay absent, until the command is repeated."""
    appends, backup, trigger = Appends(), tmp_path / "backup", tmp_path / "trigger"
    others = [cluster.begin(name) for name in "bc"]
    node = cluster.begin("a", wrapper=killable(trigger))
    for each in node, *others:
        each.wait_until_ready()
    with pyesdb.open(cluster.address("bc"), timeout=60) as db:
        begin(db, backup)
        for step in "draft proved", "noted StoreRemoved", *MOVING, *CREATING:
            wait_until_healthy(cluster.url("b"))
            trigger.write_text(step)
            with (
                pyesdb.open(cluster.address("bc"), timeout=2) as writer,
                appends.running(writer),
                start_replacing(backup, cluster.url("a")) as client,
            ):
                assert node.process.wait() == -signal.SIGKILL, step
                client.kill()
            trigger.unlink()
            node = cluster.begin("a", wrapper=killable(trigger))
            node.wait_until_ready()
            if step in ("noted StoreRemoved", *MOVING):
                assert "shop" not in db.list_stores()
                db.restore_backup(backup, replace=True)
            until(lambda: equals(db.get_store_status("shop"), "running"))
            assert appends.check(db) == (step != "draft proved"), step
