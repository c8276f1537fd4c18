"""What `doctor` can tell about the directory of a cluster node, which only the node may open."""

import os
from collections.abc import Callable, Iterator
from pathlib import Path

import msgspec

import pyesdb
from pyesdb.engine.node.directory import CLUSTER_FILES, CLUSTERED, read_marker
from pyesdb.engine.sqlite.errors import NODE_FILE
from pyesdb.model.error_text import to_message
from pyesdb.operations.diagnosis import Finding


def is_node_directory(base: Path) -> bool:
    """Whether a directory belongs to a node, which may still be waiting for its cluster."""
    try:
        marker = read_marker(base)
    except (pyesdb.PyesdbError, OSError):  # opening the database reports that
        return False
    return marker.format == CLUSTERED if marker else os.path.exists(base / NODE_FILE)


def node_files(base: Path) -> tuple[str, ...]:
    """Return the names that a node uses in this directory, besides a database's names."""
    return CLUSTER_FILES if os.path.exists(base / NODE_FILE) or is_node_directory(base) else ()


class _Owner(msgspec.Struct):
    node: str


def check_members(base: Path, to_finding: Callable[[str, str], Finding]) -> Iterator[Finding]:
    """Report the members that a node has saved, and whether the node is still one of them."""
    if not os.path.exists(base / NODE_FILE):
        return
    from pyesdb.cluster.membership.saved import read_saved
    from pyesdb.cluster.membership.view import MemberView

    try:
        saved = read_saved(base)
        node = msgspec.json.decode((base / NODE_FILE).read_bytes(), type=_Owner).node
    except pyesdb.PyesdbError as error:
        yield to_finding("database", to_message(error))
        return
    except (OSError, ValueError) as error:
        yield to_finding("database", f"{NODE_FILE} cannot be read ({error})")
        return
    if saved is None or saved.members is None:
        return
    cluster = saved.members.cluster
    if MemberView(node, saved).is_removed:
        yield Finding(
            "database", "problem", f"node {node} was removed from the cluster {cluster}",
            "delete this directory, which no erasure reaches",
        )  # fmt: skip
    else:
        yield Finding("database", "ok", f"node {node} of {cluster}: {saved.members.summary()}")
