"""Gives a copied file the identity of another store, with a history of its own.

The change is a log entry, so no state of the copy equals any state of its source.

Invariant: only staging files are changed.
"""

from collections.abc import Mapping
from pathlib import Path

from pyesdb.engine.machine import Tx
from pyesdb.engine.machine.apply import extend_chain
from pyesdb.engine.sqlite import files
from pyesdb.engine.sqlite.cipher import Keys
from pyesdb.engine.store.offline.commit import commit_into
from pyesdb.engine.store.writing.applier import Control
from pyesdb.model.commands import Adopt, catalog_command, digest_of


def begin_after(connection: files.Connection, position: int, now: int) -> None:
    """Start the positions of an empty staging file after `position`, at the time `now` (us)."""
    connection.execute("BEGIN IMMEDIATE").fetchall()
    tx = Tx(connection)
    tx.begin(tx.state.seq + 1, now)
    tx.state.position = position
    tx.set_meta("begins", position)  # tells `verify` that no earlier events are missing
    tx.state.chain = extend_chain(tx.state.chain, tx.state.seq, tx.now, [digest_of(position)])
    tx.finish()
    connection.execute("COMMIT").fetchall()


def adopt(
    path: Path, identity: Mapping[str, int | str], control: Control, keys: Keys | None = None
) -> None:
    """Durably write a store's identity and settings into a staging file. Idempotent.

    This also unseals the file, which is sealed if its source was being removed.
    """
    store_key = identity.get("database"), identity["incarnation"]
    command = catalog_command(Adopt, store_key, 0, dict(identity), *control)
    commit_into(path, [command], keys)
