"""Finds the files that deleted streams have left in a nats-server's storage directory.

JetStream confirms a deletion when one server has carried it out. The other servers follow later,
and each deletes the files in the background. No API reports that, so this module lists the
files, without opening them. The folder layout is not documented, so a file counts as in use only if
a folder above it is named after a stream or Raft group that the monitoring port lists. Every other
file is a leftover. If a layout does not fit this rule, an erasure is never confirmed.
"""

import os
from collections.abc import Collection, Iterator
from pathlib import Path

from pyesdb.cluster.nats.replies import JetStreamState, StreamDetail
from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.model.errors import Unavailable


def find_files(server: LogServer, existing: Collection[str]) -> dict[int, Path] | None:
    """Return the files that belong to none of the streams named in `existing`.

    The files are keyed by inode, because a deletion may rename their folders. Returns None if a
    folder vanished during the search, which may then have missed files.
    """
    folder, in_use = server.data.streams / "jetstream", _list_used_names(server, existing)
    with map_errors(folder):
        try:
            return {file.inode(): Path(file) for file in _walk_files(folder, in_use)}
        except FileNotFoundError:
            return None


def list_written_streams(server: LogServer) -> list[str]:
    """Return the names of the server's streams that have ever been written to."""
    return [stream.name for stream in _list_streams(server) if stream.state.last_seq]


def _walk_files(folder: Path, skipped: Collection[str]) -> Iterator[os.DirEntry[str]]:
    with os.scandir(folder) as entries:
        children = [entry for entry in entries if entry.name not in skipped]
    for entry in children:
        if entry.is_dir():
            yield from _walk_files(Path(entry), skipped)
        else:
            yield entry


def _list_used_names(server: LogServer, existing: Collection[str]) -> set[str]:
    streams = _list_streams(server)
    groups = server.monitor.read("/raftz", dict[str, dict[str, object]])
    if groups is None and server.cluster.others:
        raise Unavailable("The log server does not answer.")
    # By default, /raftz lists the group of all servers. That group's log has no entries of streams.
    names = {name for of_account in (groups or {}).values() for name in of_account}
    for stream in streams:
        if stream.name in existing:
            names |= {stream.name, stream.stream_raft_group}
    return names


def _list_streams(server: LogServer) -> list[StreamDetail]:
    state = server.monitor.read("/jsz?streams=true&raft=true", JetStreamState)
    if state is None:
        raise Unavailable("The log server does not answer.")
    return state.streams
