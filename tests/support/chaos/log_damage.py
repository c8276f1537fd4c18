"""Damages a file of nats-server, and checks that the entries which this takes are reported lost."""

import json
import os
import re
import struct
import time
from collections.abc import Callable
from contextlib import closing, suppress
from pathlib import Path

import msgspec

from pyesdb.cluster.upkeep.truncation import GROWN_BYTES
from pyesdb.engine.log.periods import LogRecord
from pyesdb.engine.log.sharing import is_shared
from pyesdb.engine.sqlite import files
from tests.support.chaos.history import Broken
from tests.support.chaos.load import SHARED
from tests.support.chaos.nodes import START_S, Nodes
from tests.support.chaos.tenants import PREFIX

_HEAD = struct.Struct("<IQ")
"""A record begins with its length and its number. The highest bits of both are flags."""
_LENGTH_MASK, _NUMBER_END, _CHECKSUM_BYTES = (1 << 31) - 1, 1 << 62, 8


def blocks(nodes: Nodes, name: str) -> list[Path]:
    """The files in which the nats-server of a node has entries, those of Raft included."""
    return sorted(path for path in (nodes.data(name) / "log").rglob("*.blk") if path.stat().st_size)


def is_of_shared_stream(block: Path) -> bool:
    """Whether a file has the messages of a stream that stores share."""
    key = block.parents[1].name.rpartition("-")[2]
    return block.parents[2].name == "streams" and is_shared(key)


def period_of(block: Path, folder: Path) -> tuple[str, int]:
    """The store whose log a file of a stopped node belongs to, and the entry before its period.

    The store is "" for a file of Raft, an unused stream, and a period that has ended or soon will.
    """
    if is_of_shared_stream(block):  # it is retired within seconds
        return "", 0
    if block.parents[2].name != "streams" or os.environ.get("PYESDB_MAX_AWAKE_STORES") == "0":
        return "", 0
    key = block.parents[1].name.rpartition("-")[2]
    if key.isdecimal():
        return json.loads((block.parents[1] / "meta.inf").read_bytes())["metadata"]["store"], 0
    with closing(files.open_reader(folder / "stores" / "$system" / "store.db")) as catalog:
        rows = catalog.execute(
            "SELECT stream, record FROM log_record JOIN events ON position = incarnation"
        ).fetchall()
    for stream, encoded in rows:
        period = msgspec.msgpack.decode(encoded, type=LogRecord).current
        if period is not None and period.stream == key:
            return stream.removeprefix("$store-"), period.after
    return "", 0


def records(content: bytes, unlike: bytes = b"") -> dict[int, bytes]:
    """The records of a file by their numbers, without those that `unlike` has in the same place."""
    found: dict[int, bytes] = {}
    start = 0
    while start + _HEAD.size <= len(content):
        length, number = _HEAD.unpack_from(content, start)
        end = start + max(length & _LENGTH_MASK, _HEAD.size)
        if 0 < number < _NUMBER_END and content[start:end] != unlike[start:end]:
            found[number] = content[start:end]
        start = end
    return found


def damage(nodes: Nodes, name: str, block: Path, how: Callable[[Path], str]) -> str:
    """Damage a file of a node that has ended, and start the node. Returns what has happened.

    A lost entry shows only when a later one follows, so only logs that are always written to are
    checked. Raft repairs its own files and reports nothing.
    """
    (store, after), before = period_of(block, nodes.data(name)), block.read_bytes()
    done = f"{how(block)} of {block.relative_to(nodes.folder)}"
    lost = records(before, unlike=block.read_bytes())
    if not lost or not (store in ("$system", *SHARED) or store.startswith(PREFIX)):
        nodes.begin([name])
        return done
    with nodes.hurrying(name, f"scrub={store}"):
        return f"{done}: {_outcome(nodes, name, block, (store, after), lost)}"


def _outcome(
    nodes: Nodes, name: str, block: Path, period: tuple[str, int], lost: dict[int, bytes]
) -> str:
    """Start the node, and wait until its replica lacks no entry of the log."""
    store, after = period
    said = {each: len(nodes.said(each)) for each in nodes.names}
    size = sum(path.stat().st_size for path in block.parent.glob("*.blk"))
    is_shortened_anyway = nodes.is_hurrying("shorten") or size > GROWN_BYTES // 2
    begun = nodes.first_entry(store) - after  # a file keeps entries that the log has given up
    lost = {number: record for number, record in lost.items() if number >= begun}
    damaged, end = records(block.read_bytes()), time.monotonic() + 2 * START_S
    nodes.begin([name])
    while missing := _missing(block.parent, lost, damaged):
        what = f"entry {after + max(missing)} of {store}"
        is_gone = nodes.first_entry(store) > after + max(missing)  # first: a report precedes that
        text = "".join(nodes.said(each)[start:] for each, start in said.items())
        reported = re.findall(rf"the log of store {re.escape(store)} has lost entry (\d+)", text)
        is_reported = any(int(number) >= after + min(lost) for number in reported)
        if is_gone and is_reported:
            return f"{what} was reported, and the log shortened past it"
        if is_gone and is_shortened_anyway:
            return f"{what} has left the log"
        if is_gone or time.monotonic() > end:
            state = "the log was not shortened" if is_reported else "no node has reported that"
            raise Broken(f"{name} has lost {what}, and {state}")
        time.sleep(0.5)
    return f"nats-server has the entries of {store} again" if lost else "no entry was lost"


def _missing(folder: Path, lost: dict[int, bytes], damaged: dict[int, bytes]) -> list[int]:
    """The entries that a replica has not got again. A checksum depends on the file it is in."""
    now: dict[int, bytes] = {}
    for path in folder.glob("*.blk"):
        with suppress(FileNotFoundError):
            now |= records(path.read_bytes())
    return [
        number
        for number, record in lost.items()
        if now.get(number, b"")[:-_CHECKSUM_BYTES] != record[:-_CHECKSUM_BYTES]
        or now[number] == damaged.get(number)
    ]
