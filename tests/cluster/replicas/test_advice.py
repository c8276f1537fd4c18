"""Messages advise a restore only for a file that is not one of a cluster's replicas."""

from pathlib import Path

import pytest

import pyesdb
from pyesdb.engine.sqlite.errors import FOR_REPLICA, NODE_FILE
from pyesdb.engine.store.checking.verify import verify_file


@pytest.mark.parametrize("is_node", [False, True])
@pytest.mark.parametrize("damage", ["header", "page", "cut", "missing"])
def test_a_restore_is_advised_only_outside_a_cluster(
    tmp_path: Path, damage: str, *, is_node: bool
) -> None:
    with pyesdb.open(tmp_path, durability="os") as db:
        db.create_store("shop").append("s", pyesdb.NewEvent("E", "MARKED"))
    file = tmp_path / "stores" / "shop" / "store.db"
    content = file.read_bytes()
    file.unlink()
    if damaged := {
        "header": b"?" + content[1:],
        "page": content.replace(b"MARKED", b"MARKET"),
        "cut": content[: len(content) // 2],
    }.get(damage):
        file.write_bytes(damaged)

    with pyesdb.open(tmp_path, durability="os") as db:
        if is_node:
            (tmp_path / NODE_FILE).touch()
        with pytest.raises((pyesdb.Corrupt, pyesdb.StoreFailed)) as raised:
            db.store("shop").read("s").to_list()
    messages = [str(raised.value).replace(str(tmp_path), "")]
    if damaged:
        messages.append(verify_file(file).problems[0].advice)
    for message in messages:
        assert (FOR_REPLICA in message, "restore" in message) == (is_node, not is_node)
