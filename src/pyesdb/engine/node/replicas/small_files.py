"""Copies the files of many small replicas with one request to each node.

Opening, replaying or verifying a small store costs far more than sending its bytes. Nodes that have
applied the same entries usually have identical files. So one node sends a file, and another node
sends the digest of its own file. Any store that is left out here is built by `create_replica`.

Invariants:
- A file is installed only if two nodes have exactly its bytes, or if it passes verification.
- Its chain is confirmed by a second node, unless the store sleeps and no other replica is reported.
"""

import time
from collections.abc import Sequence
from contextlib import suppress
from hashlib import sha256
from pathlib import Path

from pyesdb.engine.node import reconcile, staging
from pyesdb.engine.node.catalog.catalog import Record
from pyesdb.engine.node.cluster.file_states import FileState
from pyesdb.engine.node.context import Context
from pyesdb.engine.node.locking import run_locked
from pyesdb.engine.node.replicas import files as replica_files
from pyesdb.engine.node.summaries import files as summary_files
from pyesdb.engine.sqlite import files, other_programs, pages
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.engine.store.checking.verify import verify
from pyesdb.engine.store.leftovers import cleaned_count_path, local_cleaned_count
from pyesdb.engine.store.reader import open_file
from pyesdb.engine.store.reading.progress import read_last_state
from pyesdb.model.calls.administration import ReadSmallReplicas, SmallReplica
from pyesdb.model.errors import PyesdbError, RequestError

BYTES_MAX = 512 << 10
STORES_MAX = 16
"""The limits on the size of a file, and on the stores of a request. Answers are held in memory."""

# -- on the nodes that have the replicas


def read_replicas(node: Context, request: ReadSmallReplicas) -> list[SmallReplica]:
    """Omit the replicas that are missing, large, encrypted, busy or faulty."""
    if len(request.needs_content) > STORES_MAX:
        raise RequestError(f"A request may name at most {STORES_MAX} replicas.")
    replicas: list[SmallReplica] = []
    for incarnation, needs_content in request.needs_content.items():
        record = node.catalog.get_ready(node.catalog.id_of(incarnation), incarnation)
        if record is not None and not record.encrypted:
            with suppress(PyesdbError, OSError):
                if replica := _read_small_replica(node, record, needs_content=needs_content):
                    replicas.append(replica)
    return replicas


def _read_small_replica(
    node: Context, record: Record, *, needs_content: bool
) -> SmallReplica | None:
    path = node.layout.file(record.store_id)
    if path.stat().st_size > BYTES_MAX:
        return None
    replica_files.apply_waiting(node, record)
    cleaned = local_cleaned_count(path)  # first, so that it claims no rewrite that the file lacks
    state = _checkpoint(node, record)
    if state is None or state.has_log or not state.is_clean or state.stamp[0] > BYTES_MAX:
        return None
    content = pages.read_all(path)
    if files.content_stamp(path) != state.stamp or local_cleaned_count(path) != cleaned:
        return None
    history, digest = (state.entry, state.chain, state.clock), sha256(content).digest()
    sent = (content, summary_files.export(path)) if needs_content else (b"", b"")
    return SmallReplica(record.incarnation, *history, state.closed, cleaned, digest, *sent)


def _checkpoint(node: Context, record: Record) -> FileState | None:
    """Empty the WAL of an open replica. Return the file's state; None if it is busy or faulty."""
    runtime, states = node.running(record.store_id), list[FileState | None]()
    if runtime is not None:
        health = runtime.health
        if runtime.incarnation != record.incarnation or health.is_halted or health.problem:
            return None
    if runtime is None or not runtime.applier.is_open:
        replica_files.read_idle_state(node, record)
        stamp = files.content_stamp(node.layout.file(record.store_id))
        return node.file_states.get(record.incarnation, stamp)

    def checkpoint() -> None:
        runtime.files.empty_wal()
        states.append(replica_files.to_file_state(runtime))

    return states[0] if runtime.queue.run_if_idle(checkpoint) else None


# -- on the node that lacks them


def copy_replicas(node: Context, records: Sequence[Record]) -> None:
    """Install the missing replicas that other nodes can send. Raises PyesdbError."""
    assert node.replication is not None
    # The draft comes first, so that no erasure is confirmed while its data is in transit.
    with staging.new_draft(node) as draft, map_errors(draft.folder):
        answers = node.replication.fetch_small([record.incarnation for record in records])
        staged: list[tuple[Record, SmallReplica, Path]] = []
        for record in records:
            replicas = [answer for answer in answers if answer.incarnation == record.incarnation]
            path = draft.folder / str(record.incarnation) / draft.file.name
            if (replica := _choose_content(node, replicas)) is not None:
                _write(path, replica)
                digest = sha256(replica.content).digest()
                matches = sum(other.sha256 == digest for other in replicas)
                if matches > 1 or (matches and _passes_verification(node, path, replica)):
                    summary_files.adopt(path, replica.summary, replica.chain)
                    staged.append((record, replica, path))
        for _, _, path in staged:  # after all writes, so that the file system commits them together
            files.sync(path)
            files.sync(path.parent)
        for record, replica, path in staged:
            _install(node, record, replica, path)


def _choose_content(node: Context, replicas: Sequence[SmallReplica]) -> SmallReplica | None:
    """Return the replica that has content, if it is current and nothing contradicts its history."""
    assert node.periods is not None
    replica = next((replica for replica in replicas if replica.content), None)
    if replica is None or any(other.chain != replica.chain for other in replicas):
        return None
    log = node.periods.records.of(replica.incarnation)
    is_confirmed = len(replicas) > 1 or replica.entry == log.last
    is_current = replica.entry >= node.periods.replication.last_entry(replica.incarnation)
    is_usable = is_confirmed and is_current and not log.contradicts(replica.entry, replica.chain)
    return replica if is_usable else None


def _write(path: Path, replica: SmallReplica) -> None:
    path.parent.mkdir(mode=0o700)
    files.write_new(path, replica.content)
    if replica.cleaned:
        files.write_new(cleaned_count_path(path), b"%d" % replica.cleaned)


def _passes_verification(node: Context, path: Path, replica: SmallReplica) -> bool:
    identity = {"database": node.database, "incarnation": replica.incarnation}
    with suppress(PyesdbError), open_file(path) as reader:
        return (
            other_programs.has_no_executable_schema(reader.connection)
            and verify(reader, path, identity).ok
            and read_last_state(reader).chain == replica.chain
        )
    return False


def _install(node: Context, record: Record, replica: SmallReplica, path: Path) -> None:
    store_id, incarnation, stamp = record.store_id, record.incarnation, files.content_stamp(path)
    state = FileState(
        stamp,
        replica.entry,
        replica.chain,
        is_clean=True,
        clock=replica.clock,
        closed=replica.closed,
    )

    def place() -> None:
        if replica_files.vacate_if_missing(node, record):
            node.replicas.change(incarnation, "install")
            node.file_states.put(incarnation, state)
            reconcile.install_replica(node, store_id, path.parent)

    deadline = time.monotonic() + replica_files.STEP_S
    with (
        node.replicas.run_task(store_id, incarnation, "download", deadline),
        node.replicas.record_failure(store_id),
    ):
        run_locked(node, store_id, deadline, place)
