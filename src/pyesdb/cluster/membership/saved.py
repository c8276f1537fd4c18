"""The file members.json, in which a node remembers the cluster's members for its next start."""

from __future__ import annotations

from collections.abc import Mapping
from pathlib import Path

import msgspec

from pyesdb.cluster.members import Member
from pyesdb.cluster.private_files import write_private
from pyesdb.engine.node.directory import MEMBERS_FILE
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.model.errors import Corrupt
from pyesdb.model.members import MemberList


class RequestedChange(msgspec.Struct, frozen=True):
    """The change of members that a node asks for, because its `--nodes` has changed."""

    add: frozenset[str] = frozenset()
    remove: frozenset[str] = frozenset()
    is_passive: bool = False
    """True if a new directory began with this `--nodes`. It agrees, but does not ask by itself."""


class SavedMembers(msgspec.Struct, frozen=True):
    """The content of members.json."""

    option: tuple[Member, ...]
    """The value of `--nodes` at the last start."""
    edited_at: Mapping[str, int] = {}
    """By node: the newest list's number when its entry in `--nodes` last changed."""
    request: RequestedChange = RequestedChange()
    outdated: frozenset[str] = frozenset()
    """The nodes that a command has added or removed, and that `--nodes` has not followed yet."""
    members: MemberList | None = None
    """The newest recorded list that this node has seen."""
    added: int | None = None
    """`ListedNode.added` of the member that this directory is; None until that is certain."""
    is_admitted: bool = False
    """Without a recorded list: whether the other nodes have been seen to list this node."""
    omitted_by: frozenset[str] = frozenset()
    """Until then: the nodes whose last announcement did not list this node."""
    new_generation: int = 0
    """While a single node grows: the generation of the new logs, until they all exist."""
    is_foreign: bool = False
    """True if this single node has created a database, although it is a member of another."""


def read_saved(base: Path) -> SavedMembers | None:
    """Read members.json from a node's directory; None if there is none. Raises Corrupt."""
    path = base / MEMBERS_FILE
    with map_errors(path):
        try:
            return msgspec.json.decode(path.read_bytes(), type=SavedMembers)
        except FileNotFoundError:
            return None
        except (msgspec.MsgspecError, UnicodeDecodeError) as error:
            raise Corrupt(
                f"{path} is damaged ({error}): delete the file, and start the node with all "
                "current nodes in --nodes."
            ) from None


def write_saved(base: Path, saved: SavedMembers) -> None:
    """Replace members.json atomically."""
    with map_errors(base / MEMBERS_FILE):
        write_private(base / MEMBERS_FILE, msgspec.json.encode(saved).decode())
