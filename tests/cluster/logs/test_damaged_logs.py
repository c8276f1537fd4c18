"""A replica of a log whose file has a flipped bit, or has lost its end."""

import shutil
from collections.abc import Callable
from contextlib import suppress
from pathlib import Path
from types import SimpleNamespace
from typing import Any

import pytest
from msgspec.structs import replace

from pyesdb import NewEvent, Unavailable
from pyesdb.cluster.members import Member
from pyesdb.cluster.upkeep import log_scrubbing
from pyesdb.cluster.upkeep.log_scrubbing import LogScrubber, find_last_gap
from pyesdb.cluster.upkeep.truncation import LogTruncator
from pyesdb.embedded.database import node_of
from tests.support.cluster.copies import are_equal, firsts
from tests.support.cluster.nodes import Nodes, log_servers
from tests.support.waiting import until

MARKS = [f"mark-{number:02}" for number in range(20)]
DAMAGED = b"mark-10"


def flipped(content: bytes) -> bytes:
    return content.replace(DAMAGED, b"lark-10")


def cut(content: bytes) -> bytes:
    return content[: content.index(DAMAGED)]


def damage_a_replica(nodes: Nodes, damage: Callable[[bytes], bytes]) -> None:
    """Fill a store, and change its log on one server while that is stopped. Closes the nodes."""
    store = nodes.databases[0].create_store("shop")
    for mark in MARKS:
        store.append("s", NewEvent("E", {"mark": mark}))
    server = log_servers()[1]
    blocks = f"streams/jetstream/*/streams/{nodes.prefix}-*/msgs/*.blk"

    def having(text: bytes) -> list[Path]:
        return [path for path in server.folder.glob(blocks) if text in path.read_bytes()]

    until(lambda: are_equal(nodes, "shop") and bool(having(MARKS[-1].encode())))
    nodes.close()
    server.stop()
    [block] = having(DAMAGED)
    block.write_bytes(damage(block.read_bytes()))
    server.start()
    server.wait_until_formed(60)


def all_have_leaders(nodes: Nodes) -> bool:
    """Whether the elections are over that the restart of a server has caused."""
    try:
        logs = nodes.replications[0].streams.fetch_infos(whole=True)
    except Unavailable:
        return False
    return all(log.group.leader for log in logs)


def scrubbing_of(nodes: Nodes) -> LogScrubber:
    logs, peers = nodes.replications[0], nodes
    parts: Any = log_servers()[0].cluster, logs, peers, nodes.databases[0]
    return LogScrubber(node_of(nodes.databases[0]), logs, LogTruncator(*parts))


@pytest.mark.slow
@pytest.mark.parametrize("damage", [flipped, cut])
def test_a_damaged_log_entry_is_never_served_and_is_reported_and_removed(
    nodes: Nodes,
    data_dir: Path,
    caplog: pytest.LogCaptureFixture,
    monkeypatch: pytest.MonkeyPatch,
    damage: Callable[[bytes], bytes],
) -> None:
    monkeypatch.setattr(log_scrubbing, "PAUSE_S", 0.0)
    damage_a_replica(nodes, damage)
    shutil.rmtree(data_dir / "b" / "stores" / "shop")  # it is made again from the log
    nodes.open()
    nodes.databases[0].store("shop").append("s", NewEvent("E", {"mark": "later"}), timeout=60)
    until(lambda: are_equal(nodes, "shop"))
    for database in nodes.databases:
        events = database.store("shop").read("s")
        assert [event.json()["mark"] for event in events] == [*MARKS, "later"]

    until(lambda: all_have_leaders(nodes))  # else `scrub` raises Unavailable
    scrubbing = scrubbing_of(nodes)

    def is_reported() -> bool:
        scrubbing.scrub()
        return "the log of store shop has lost entry" in caplog.text

    until(is_reported)
    real = nodes.list_replicas

    def late(member: Member, wanted: Any) -> list[Any]:
        return [replace(copy, entry=5) for copy in real(member, wanted)]

    with monkeypatch.context() as patch:
        patch.setattr(nodes, "list_replicas", late)
        scrubbing.repair()
    assert firsts(nodes)["shop"] == 1  # other replicas have what these nodes need
    scrubbing.repair()
    assert firsts(nodes)["shop"] > 10
    assert firsts(nodes)["$system"] == 1
    caplog.clear()
    assert not is_reported()
    nodes.databases[1].store("shop").append("s", NewEvent("E"))
    until(lambda: are_equal(nodes, "shop"))


@pytest.mark.parametrize(
    ("numbers", "gap"),
    [([], 0), ([5, 6, 7], 0), ([6, 7], 5), ([5, 7, 8], 6), ([5, 7, 11, 12], 10)],
)
def test_a_gap_is_detected_only_before_a_later_entry(numbers: list[int], gap: int) -> None:
    assert find_last_gap(5, numbers) == gap


def test_slow_reads_are_followed_by_longer_pauses_up_to_a_limit(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    durations, clock, pauses = iter([0.001, 0.01, 5.0, 0.0]), [0.0], list[float]()

    def read_numbers(_: str, first: int) -> list[int]:
        clock[0] += next(durations)
        return [first]

    fake: Any = SimpleNamespace(read_numbers=read_numbers, first=1, last=1, nodes=())
    fake.streams = fake
    scrubbing = LogScrubber(fake, fake, fake)
    monkeypatch.setattr(log_scrubbing, "time", SimpleNamespace(monotonic=lambda: clock[0]))
    monkeypatch.setattr(scrubbing._stopped, "wait", pauses.append)
    assert scrubbing._read_gap("1", fake) == 0
    assert pauses == pytest.approx([0.05, 0.05, 0.2, 1.0])


def test_scrubbing_runs_once_a_day_and_retries_after_a_failure(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    unused: Any = None
    scrubbing = LogScrubber(unused, unused, unused)
    done, checks = list[tuple[str, float]](), [0.0]

    def scrub() -> None:
        done.append(("scrub", checks[-1]))
        if len(done) == 1:
            raise Unavailable("some logs do not answer")
        scrubbing._gaps = {3: 10}

    monkeypatch.setattr(log_scrubbing, "time", SimpleNamespace(monotonic=lambda: checks[-1]))
    monkeypatch.setattr(scrubbing, "scrub", scrub)
    monkeypatch.setattr(scrubbing, "repair", lambda: done.append(("repair", checks[-1])))
    while checks[-1] < 700:
        checks.append(checks[-1] + log_scrubbing.CHECK_S)
        with suppress(Unavailable):
            scrubbing._check_if_due()
    assert done == [("scrub", 30), ("scrub", 60), ("repair", 60), ("repair", 660)]
