"""The file members.json, in which a node remembers the cluster's members for its next start."""

from collections.abc import Mapping
from pathlib import Path

import msgspec

from pyesdb.cluster.members import Member
from pyesdb.cluster.private_files import write_private
from pyesdb.engine.node.directory import MEMBERS_FILE
from pyesdb.engine.sqlite.errors import map_errors
from pyesdb.model.errors import Corrupt
from pyesdb.model.members import MemberList


class SavedMembers(msgspec.Struct, frozen=True):
    """The content of members.json. Stored files may have further keys, which are ignored."""

    option: tuple[Member, ...]
    """The value of `--nodes` at the last start."""
    edited_at: Mapping[str, int] = {}
    """For each node: the number of the newest list when its entry in `--nodes` last changed."""
    members: MemberList | None = None
    """The newest recorded list that this node has seen."""
    added: int | None = None
    """`ListedNode.added` of the member that owns this directory; None until that is certain."""
    is_admitted: bool = False
    """Whether the other nodes have listed this node. Used only without a recorded list."""
    omitted_by: frozenset[str] = frozenset()
    """The nodes whose last announcement omitted this node, until it is admitted."""
    new_generation: int = 0
    """The generation of the new logs while a single node grows; 0 once they all exist."""
    is_foreign: bool = False
    """True if this single node has created a database, although another cluster lists it."""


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
