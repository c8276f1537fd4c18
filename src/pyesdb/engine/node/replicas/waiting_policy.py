"""Decides which replicas keep their entries in a file while they are closed (`writing.waiting`).

Only a store's home answers its calls, so only there must a command open the store.
"""

from functools import partial

from pyesdb.engine.log.periods import End
from pyesdb.engine.log.sharing import is_shared
from pyesdb.engine.machine.state import State
from pyesdb.engine.node.cluster.replica_keys import ReplicaKey
from pyesdb.engine.node.context import Context
from pyesdb.engine.sqlite.files import content_stamp
from pyesdb.engine.store.leftovers import local_cleaned_count
from pyesdb.engine.store.runtime import StoreRuntime

WAITING_SINCE = 8
"""A node of an earlier release would ignore the file, and confirm an erasure while it has the
bytes. A cluster that has this machine version cannot return to such a release."""


def attach(node: Context, runtime: StoreRuntime, key: ReplicaKey | None) -> None:
    """Let the entries of a new runtime wait whenever `may_wait` allows it."""
    assert runtime.follower is not None
    runtime.follower.waiting.is_allowed = partial(may_wait, node, runtime)
    if key is not None:
        runtime.follower.waiting.get_codec = lambda: key.codec


def is_in_force(node: Context) -> bool:
    """Whether the replicas of this node may have waiting entries."""
    if node.periods is None or not node.periods.records.listed.streams:
        return False
    return node.system.applier.file_version >= WAITING_SINCE


def may_wait(node: Context, runtime: StoreRuntime) -> bool:
    """Whether nothing on this node needs a store's entries soon. Never blocks.

    Stores with their own streams are few, and each of their replicas has work for its log.
    """
    if node.replication is None or node.periods is None or not is_in_force(node):
        return False
    incarnation = runtime.incarnation
    period = node.periods.records.of(incarnation).current
    if period is None or not is_shared(period.stream):
        return False
    if node.replication.is_home(incarnation) or incarnation in node.replica_keys.missing:
        return False
    if node.replicas.of(incarnation).phase == "replaying":
        return False
    if runtime.changes.is_watched or runtime.changes.has_followers:
        return False
    feeds = runtime.applier.feeds
    return feeds is None or not feeds.serves(runtime.store_id)


def start_closed(node: Context, runtime: StoreRuntime) -> None:
    """Start a new runtime from its file's cached state, if its entries may wait.

    Otherwise a store with occasional commands would open all its replicas for each of them.
    """
    follower = runtime.follower
    if follower is None or not may_wait(node, runtime):
        return
    cached = node.file_states.get(runtime.incarnation, content_stamp(runtime.path))
    if cached is None or cached.closed is None or cached.has_log or not cached.is_clean:
        return
    if keys := runtime.readers.keys:
        keys()  # creates the codec of an encrypted store
    state = State(cached.entry, cached.clock, cached.chain)
    follower.start_closed(state, End(cached.closed), local_cleaned_count(runtime.path))
