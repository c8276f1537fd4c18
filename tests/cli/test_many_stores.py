"""`--prefix` and `--tag` of the commands that act on a store."""

import pytest

import pyesdb
from tests.support.cli.fixtures import Shell

COMMANDS = ["update --max-count 5", "freeze", "thaw", "scavenge", "verify"]


@pytest.fixture
def halls(shell: Shell) -> Shell:
    with pyesdb.open(shell.data, durability="os") as db:
        for name, tags in ("hall-a", ["gold"]), ("hall-b", []), ("shop", ["gold"]):
            db.create_store(name, tags=tags).append("s", pyesdb.NewEvent("E"))
    return shell


def test_the_prefix_and_tag_options_select_the_stores_to_change(halls: Shell) -> None:
    frozen = halls("store", "freeze", "--prefix", "hall-", "--tag", "gold")
    assert frozen.lines == ["hall-a is frozen"]
    with pyesdb.open(halls.data) as db:
        assert [id_ for id_, info in db.list_stores().items() if info.status == "frozen"] == [
            "hall-a"
        ]
        db.store("hall-b").delete_stream("s")
    thawed = halls("store", "thaw", "--tag", "gold")
    assert thawed.lines == ["hall-a is running", "shop is running"]
    scavenged = halls("store", "scavenge", "--prefix", "hall-", "--json").documents
    assert [(row["store"], row["events"]) for row in scavenged] == [("hall-a", 0), ("hall-b", 1)]
    halls("store", "update", "--tag", "gold", "--tags", "silver")
    with pyesdb.open(halls.data) as db:
        assert list(db.list_stores(tags=["silver"])) == ["hall-a", "shop"]


@pytest.mark.parametrize("command", ["freeze", "scavenge", "verify"])
def test_a_failing_store_is_named_and_stops_no_other(halls: Shell, command: str) -> None:
    (halls.data / "stores" / "hall-a" / "store.db").unlink()
    code = 9
    alone = halls("store", command, "hall-a", "--json", code=code)
    answer = halls("store", command, "--prefix", "hall-", "--json", code=code)
    assert [row["store"] for row in answer.documents] == ["hall-b"]
    assert (answer.error["store"], answer.error["code"]) == ("hall-a", alone.error["code"])
    assert ": hall-a: " in halls("store", command, "--prefix", "hall-", code=code).err


@pytest.mark.parametrize("command", COMMANDS)
def test_a_missing_or_ambiguous_store_selection_is_refused(shell: Shell, command: str) -> None:
    for words in [], ["--prefix", ""], ["--tag", ""], ["shop", "--prefix", "hall-"]:
        assert "--prefix" in shell("store", *command.split(), *words, code=2).err
