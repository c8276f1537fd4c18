"""What the catalog records of a new store's encryption."""

import msgspec

from pyesdb.engine.log.encoding import ENCRYPTION_SINCE
from pyesdb.engine.node.context import Context
from pyesdb.engine.sqlite.cipher import KeyCheck
from pyesdb.model.commands import RaiseMachine, catalog_command
from pyesdb.model.errors import NewerFormat


def encryption_data(node: Context, store_id: str, check: KeyCheck) -> dict[str, object]:
    """Return the fields of an encrypted store's StoreCreated. Raises NewerFormat."""
    if node.replication is None:
        return {"encrypted": True}
    check_cluster_version(node, store_id)
    return {"encrypted": True, "key": msgspec.to_builtins(check)}


def check_cluster_version(node: Context, store_id: str) -> None:
    """Raise NewerFormat if a node of the cluster may be unable to follow an encrypted store."""
    system = node.system
    if node.replication is None or system.applier.machine >= ENCRYPTION_SINCE:
        return
    # A new cluster creates its default store before it adopts its first version.
    version = node.replication.first_machine_version()
    if version < ENCRYPTION_SINCE:
        raise NewerFormat(
            f"Store {store_id!r} would be encrypted, but this cluster has machine version "
            f"{system.applier.machine}, and encrypted stores need version {ENCRYPTION_SINCE}. "
            "Nothing was stored. Upgrade all nodes, then run `pyesdb cluster upgrade`."
        )
    raising = catalog_command(RaiseMachine, (node.database, 0), version, version)
    system.submit(raising, system.config.timeout)
