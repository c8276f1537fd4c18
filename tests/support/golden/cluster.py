"""The golden directories of three-node clusters, `cluster-NAME.tar.xz`.

    NAME     written by                                       machine version
    2        a22f5762                                         2
    3        4356f45f                                         3
    4        c22b414e (0.2.0)                                 4
    5        efccb35e (0.3.0)                                 5
    2-to-5   a22f5762, then upgraded by 11d2fca5 (0.4.0)      5, but its idle stores have 2
    6        de45b318 (0.5.0)                                 6
    7        cfd47bee1 (0.7.0)                                7

Each file has the directories of the nodes a, b and c of the cluster `shop`, with the data of their
nats-servers. Its `expected.json` has what a client of that commit has read (`describe_store`), the
stores' statuses, the audit, and a token that may read the store `awake`.

`make.fill` has written to the stores `awake`, `sleeping`, `frozen`, `trashed`, `single` (one
replica) and, from version 4, `shared` (in a shared stream). Each also has a subscription with a
parked event, a stream `person` with the text "person in ID", and a deleted stream with the text
"forgotten in ID". The store `empty` was never written. If the cluster began at version 3 or later,
`sleeping`, `frozen` and `empty` are asleep. Node c stopped first, so it must still apply the last
entries of `awake` and `shared`. No retention, trash or token expires. From version 7, the store
`lasting` has the effects of `make.add_effects`, and the erasure of `files.erase_ada`.

The files lack what names a machine or a process: nats.conf, which each start writes, the output and
the pid of nats-server, and the lock of the database. They also lack the reserve of disk space. The
passwords in server.json are dummies. A test gives the nodes other ports.
"""

import json
import tarfile
from pathlib import Path
from typing import Any

import pyesdb
from tests.support.golden import look


def unpack_cluster(name: str, folder: Path) -> dict[str, Any]:
    """Unpack the nodes' directories into a folder, and return their expected content."""
    with tarfile.open(look.HERE / f"cluster-{name}.tar.xz") as tar:
        tar.extractall(folder)
    path = folder / "expected.json"
    expected = json.loads(path.read_text("utf-8"))
    path.unlink()  # tests search the folder for erased text
    for content in *expected["stores"].values(), expected["trashed"]:
        _drop_outcomes(content)
    return expected


def describe_store(store: pyesdb.Store) -> dict[str, Any]:
    """The events, cursors, streams, snapshots and subscriptions of a store, as JSON."""
    content = look.one(store)
    content["consumers"] = look.consumers(store)
    _drop_outcomes(content)
    return json.loads(json.dumps(content))


def _drop_outcomes(content: dict[str, Any]) -> None:
    """Recorded outcomes expire after `dedup_window`, and no test can stop a nats-server's clock."""
    del content["outcome"]
    del content["refused"]
