"""Finds the files that a nats-server still has of streams that were deleted.

JetStream confirms a deletion when one server has carried it out. The other servers follow later,
and each deletes the files in the background. No request reports that, so this module lists the
folders: one for each stream, and one for the Raft log of each stream, which has its newest entries.
"""

from __future__ import annotations

import os
from contextlib import suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

from pyesdb.model.errors import Unavailable

if TYPE_CHECKING:
    from collections.abc import Collection

    from pyesdb.cluster.nats.supervisor import LogServer

_PARENTS = "PYESDB/streams", "SYSTEM/_js_"
_OF_ALL_SERVERS = "_meta_"
"""The Raft log of all servers. It has the settings of the streams, but none of their entries."""


def folders(server: LogServer) -> dict[int, Path]:
    """Return the folders of all streams, by inode, because a deletion begins by renaming them."""
    found: dict[int, Path] = {}
    for parent in _PARENTS:
        path = server.data.streams / "jetstream" / parent
        with suppress(FileNotFoundError), os.scandir(path) as entries:
            found |= {one.inode(): Path(one) for one in entries if one.name != _OF_ALL_SERVERS}
    return found


def folders_in_use(server: LogServer, existing: Collection[str]) -> set[str]:
    """Return the names of the folders that the server uses for the streams named in `existing`."""
    state = server.monitor.ask("/jsz?streams=true&raft=true")
    if state is None:
        raise Unavailable("the log server does not answer")
    accounts: list[dict[str, Any]] = state.get("account_details") or []
    streams: list[dict[str, Any]] = [
        one for each in accounts for one in each.get("stream_detail", ())
    ]
    return {
        name
        for stream in streams
        if stream["name"] in existing
        for name in (stream["name"], stream.get("stream_raft_group", ""))
    }
