"""The keys of a cluster's encrypted stores on this node.

The catalog has a check value of each store's key (`Record.key`), so a node can verify its key even
without a replica.

Invariant: every replica of a store is encrypted with the key that the catalog names.
"""

from collections.abc import Sequence

from pyesdb.engine.log.encoding import PLAIN, BatchCodec, EncryptingCodec
from pyesdb.engine.node.catalog.catalog import Record
from pyesdb.engine.node.keyring import Keyring
from pyesdb.engine.sqlite.cipher import KeyCheck
from pyesdb.model.error_text import to_message
from pyesdb.model.errors import AccessDenied, PyesdbError, Unavailable
from pyesdb.model.keys import Key
from pyesdb.runtime.telemetry.log import cluster_logger as logger


def is_key_error(error: BaseException | None) -> bool:
    """Whether an error, possibly from another node, reports that a node lacks a store's key."""
    return isinstance(error, AccessDenied) and hasattr(error, "node_lacks_key")


class ReplicaKeys:
    """Looks up the keys of replicas without caching them, and tracks the failed lookups."""

    def __init__(self, keyring: Keyring) -> None:
        self._keyring = keyring
        self.missing: set[int] = set()
        """The incarnations whose last lookup has failed."""

    def find(self, record: Record) -> Key | None:
        """Return a store's key, or None if it is unencrypted. Raises AccessDenied."""
        if record.key is None:
            if record.encrypted:  # a replica created from this record would be unencrypted
                raise AccessDenied(f"The catalog has no key check of store {record.store_id!r}.")
            return None
        try:
            key = self._find_matching(record.store_id, record.key)
        except AccessDenied as error:
            if record.incarnation not in self.missing:
                self.missing.add(record.incarnation)
                logger.error("%s", error)
            raise
        if record.incarnation in self.missing:
            self.missing.discard(record.incarnation)
            logger.info("This node has the key of store %s again.", record.store_id)
        return key

    def _find_matching(self, store_id: str, check: KeyCheck) -> Key:
        try:
            keys = self._keyring.find_keys(store_id)
        except PyesdbError as error:
            reason = "this node cannot read its key. " + to_message(error)
        else:
            if key := next(filter(check.matches, keys), None):
                return key
            reason = f"this node has {'the wrong' if keys else 'no'} key for it."
        raise AccessDenied(f"Store {store_id!r} is encrypted, and " + reason, node_lacks_key=True)

    def error_for(self, record: Record) -> AccessDenied | None:
        """Return the error that a lookup of a store's key raises, or None."""
        try:
            self.find(record)
        except AccessDenied as error:
            return error
        return None

    def of(self, record: Record) -> ReplicaKey:
        """Return the `cipher.Keys` of a store's replica."""
        return ReplicaKey(self, record)


class ReplicaKey:
    """The `cipher.Keys` of one replica. It also provides the codec of the replica's log.

    The codec is created when the file is first opened, so an open replica can always follow its
    log.
    """

    def __init__(self, keys: ReplicaKeys, record: Record) -> None:
        self._keys = keys
        self._record = record
        self._codec = PLAIN if record.key is None else None

    def __call__(self) -> Sequence[Key]:
        """Look up the key. Raises AccessDenied."""
        key = self._keys.find(self._record)
        if key is not None and self._codec is None:
            self._codec = EncryptingCodec(key, self._record.incarnation)
        return [] if key is None else [key]

    @property
    def codec(self) -> BatchCodec:
        """The codec of the store's batches. Raises Unavailable before the first lookup."""
        if self._codec is None:
            raise Unavailable(f"The key of store {self._record.store_id!r} was not read yet.")
        return self._codec
