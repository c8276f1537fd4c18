"""The variants of a run that change the settings of all nodes."""

import os
from collections.abc import Collection
from pathlib import Path

from pyesdb import encryption
from tests.support.chaos.history import Broken
from tests.support.chaos.load import Load
from tests.support.chaos.nodes import Nodes
from tests.support.chaos.wellness import find_ids

BACKUP = "backup"
"""The nodes ship to a folder. The run ends with a restore while a node is dead."""
ENCRYPTION = "encryption"
"""Some tenants have keys."""


def get_bucket_url(nodes: Nodes) -> str:
    """Where the nodes ship their changes."""
    return (nodes.folder.resolve() / "bucket").as_uri()


def list_encrypted(load: Load) -> list[str]:
    """Open and closed stores, in both kinds of groups. The checks can read the others' files."""
    stores = load.tenants.stores
    return stores[: (len(stores) + 1) // 2]


def configure(nodes: Nodes, load: Load, faults: Collection[str]) -> None:
    """Write the settings file and the keys that the variants among `faults` need."""
    lines: list[str] = []
    if BACKUP in faults:
        lines += [f'backup_to = "{get_bucket_url(nodes)}"', 'backup_round = "4s"']
    if ENCRYPTION in faults:
        keys = nodes.folder.resolve() / "keys"
        keys.mkdir(mode=0o700)
        for store in list_encrypted(load):
            (keys / store).touch(mode=0o600)
            (keys / store).write_text(encryption.new_key(), "utf-8")
        lines += ["[encryption]", f'key_file = "{keys}/{{store}}"', "required = false"]
    if lines:
        nodes.configure("\n".join(lines))


def check_encryption(nodes: Nodes, load: Load) -> str:
    """Raise Broken if a file of a node, or of the bucket, shows an event of an encrypted store."""
    encrypted = list_encrypted(load)
    ids = {write.id for write in load.writes if write.store in encrypted}
    paths = [Path(place, name) for place, _, names in os.walk(nodes.folder) for name in names]
    for path in filter(Path.is_file, paths):
        if shown := ids & find_ids([path]):
            raise Broken(f"{path} shows {min(shown)}, an event of an encrypted store")
    return f"none of {len(paths)} files shows one of {len(ids)} encrypted events"
