"""Finds the files that deleted streams have left in a nats-server's storage directory.

JetStream confirms a deletion when one server has carried it out. The other servers follow later,
and each deletes the files in the background. No API reports that, so this module lists the
files. The folder layout is not documented, so a file counts as in use only if
a folder above it is named after a stream or Raft group that the monitoring port lists. Every other
file is a leftover. If a layout does not fit this rule, an erasure is never confirmed.
"""

import os
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from pathlib import Path

import msgspec

from pyesdb.cluster.nats.replies import JetStreamState, StreamConfig, StreamDetail
from pyesdb.cluster.nats.supervisor import LogServer
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.model.errors import Unavailable
from pyesdb.platform.files import remove_file, remove_tree

_DESCRIPTION = "meta.inf"
"""The file in which a Raft group names its stream."""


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


def find_stopped_groups(server: LogServer, files: Iterable[Path]) -> dict[Path, str]:
    """Return the folders of the Raft groups that have one of these files and do not run.

    Each folder maps to the name of its stream. A server that has missed the deletion of a stream
    later removes the stream's folder, but keeps the folder of its group, with the entries.
    """
    streams: dict[Path, str] = {}
    for file in files:
        if file.name == _DESCRIPTION:
            # The server may be writing or deleting the file. A folder without a name is kept.
            with suppress(OSError, msgspec.DecodeError, KeyError):
                config = msgspec.json.decode(file.read_bytes(), type=StreamConfig)
                streams[file.parent] = config.metadata["stream"]
    running = _list_groups(server, "/raftz?acc=PYESDB") if streams else set[str]()
    return {folder: name for folder, name in streams.items() if folder.name not in running}


def delete_group(folder: Path) -> None:
    """Delete a group's folder, with its description last, so that a later call can continue."""
    with map_errors(folder), suppress(FileNotFoundError):  # the server may also be deleting it
        for path in sorted(folder.iterdir(), key=lambda path: path.name == _DESCRIPTION):
            if path.is_dir():
                remove_tree(path)
            else:
                remove_file(path)
        folder.rmdir()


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
    # By default, /raftz lists the group of all servers. That group's log has no entries of streams.
    names = _list_groups(server, "/raftz")
    for stream in streams:
        if stream.name in existing:
            names |= {stream.name, stream.stream_raft_group}
    return names


def _list_groups(server: LogServer, path: str) -> set[str]:
    groups = server.monitor.read(path, dict[str, dict[str, object]])
    if groups is None and server.cluster.others:
        raise Unavailable("The log server does not answer.")
    return {name for of_account in (groups or {}).values() for name in of_account}


def _list_streams(server: LogServer) -> list[StreamDetail]:
    state = server.monitor.read("/jsz?streams=true&raft=true", JetStreamState)
    if state is None:
        raise Unavailable("The log server does not answer.")
    return state.streams
