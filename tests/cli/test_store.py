"""`pyesdb store ...`."""

import pytest

from pyesdb.engine.node import scavenging
from tests.support.cli.fixtures import Shell, run_here


def test_create_makes_the_directory_and_list_shows_the_stores(shell: Shell) -> None:
    assert not shell.data.exists()
    assert shell("store", "create", "acme").out == "acme is running\n"
    assert shell("store", "create", "globex", "--json").documents[0]["store"] == "globex"
    listed = shell("store", "list", "--json").documents
    assert [row["store"] for row in listed] == ["acme", "default", "globex"]
    assert {row["status"] for row in listed} == {"running"}
    table = shell("store", "list", "--prefix", "g").lines
    assert table[0].split() == ["STORE", "STATUS", "CREATED"]
    assert [line.split()[0] for line in table[1:]] == ["globex"]


def test_remove_says_whether_the_store_is_in_the_trash(shell: Shell) -> None:
    for store_id, keep in ("kept", "60s"), ("lost", "0"):
        shell("store", "create", store_id, "--trash-keep", keep)
    assert shell("store", "remove", "kept").out == "kept is in the trash\n"
    assert "cannot be recovered" in shell("store", "remove", "lost").out
    assert shell("store", "remove", "lost", "--missing-ok").out == "lost is removed\n"


def test_create_twice_is_a_conflict_unless_it_may_exist(shell: Shell) -> None:
    shell("store", "create", "acme")
    assert "--exist-ok" in shell("store", "create", "acme", code=4).err
    assert (
        shell("store", "create", "acme", "--json", code=4).error["code"] == "store_already_exists"
    )
    shell("store", "create", "acme", "--exist-ok")


def test_settings_are_stored_and_shown_with_their_origin(shell: Shell) -> None:
    shell("store", "create", "acme", "--set", "timeout=5", "--set", "description=Acme Inc.")
    (document,) = shell("store", "config", "acme", "--json").documents
    assert document["settings"]["timeout"] == {"value": 5.0, "origin": "store"}
    assert document["settings"]["description"] == {"value": "Acme Inc.", "origin": "store"}
    assert document["data_dir"].startswith(str(shell.data))
    people = shell("store", "config", "acme").out
    assert "timeout" in people
    assert people.splitlines()[-1].startswith("data_dir: ")


def test_stores_are_listed_by_tag(shell: Shell) -> None:
    shell("store", "create", "acme", "--set", 'tags=["eu"]')
    shell("store", "create", "globex", "--set", 'tags=["us"]')
    listed = shell("store", "list", "--tag", "eu", "--json").documents
    assert [row["store"] for row in listed] == ["acme"]


def test_status_prints_the_status_of_a_store(shell: Shell) -> None:
    shell("store", "create", "acme")
    assert shell("store", "status", "acme").out == "running\n"
    assert shell("store", "status", "acme", "--json").documents == [
        {"store": "acme", "status": "running"}
    ]


@pytest.mark.parametrize("flags", [(), ("--purge",)])
def test_a_removed_store_is_gone(shell: Shell, flags: tuple[str, ...]) -> None:
    shell("store", "create", "acme")
    shell("append", "order-1", "OrderPlaced", "--store", "acme")
    (document,) = shell("store", "remove", "acme", *flags, "--json").documents
    purged = bool(flags)
    assert document == {"store": "acme", "removed": True, "purged": purged, "erased": purged}
    for words in (
        ("store", "status", "acme"),
        ("store", "config", "acme"),
        ("store", "remove", "acme"),
        ("read", "order-1", "--store", "acme"),
        ("streams", "--store", "acme"),
        ("append", "order-1", "OrderPlaced", "--store", "acme"),
    ):
        assert shell(*words, "--json", code=3).error["code"] == "store_not_found"
        assert "pyesdb store list" in shell(*words, code=3).err
    shell("store", "remove", "acme", "--missing-ok")
    shell("store", "create", "acme")
    assert shell("read", "--all", "--store", "acme").out == ""


def test_bad_requests_change_nothing(shell: Shell) -> None:
    shell("store", "create", "acme")
    for store_id in ("Acme", "../acme", "9e", "a" * 64, "con", ""):
        assert shell("store", "create", store_id, "--json", code=2).error["code"] == (
            "invalid_store_id"
        )
    assert shell("store", "create", "b", "--set", "colour=red", "--json", code=2).error["code"] == (
        "invalid_config"
    )
    assert "KEY=VALUE" in shell("store", "create", "b", "--set", "colour", code=2).err
    shell("store", "remove", "default", code=2)
    listed = shell("store", "list", "--json").documents
    assert [row["store"] for row in listed] == ["acme", "default"]


@pytest.mark.parametrize(
    "words",
    [
        ("store", "list"),
        ("store", "status", "acme"),
        ("store", "config", "acme"),
        ("store", "remove", "acme"),
        ("read", "order-1"),
        ("read", "--all"),
        ("streams",),
        ("append", "order-1", "OrderPlaced", "--store", "acme"),
    ],
)
def test_a_missing_directory_is_an_error_and_stays_missing(
    shell: Shell, words: tuple[str, ...]
) -> None:
    assert shell(*words, "--json", code=3).error["code"] == "database_not_found"
    assert "check --data" in shell(*words, code=3).err
    assert not shell.data.exists()


def test_a_directory_with_foreign_files_is_refused(shell: Shell) -> None:
    shell.data.mkdir()
    (shell.data / "letter.txt").write_text("dear reader")
    for words in (("store", "list"), ("store", "create", "acme"), ("append", "s", "T")):
        assert shell(*words, "--json", code=3).error["code"] == "not_a_database"
    assert [path.name for path in shell.data.iterdir()] == ["letter.txt"]


def test_without_a_directory_the_error_names_the_option() -> None:
    answer = run_here("store", "list")
    assert answer.code == 2
    assert "--data" in answer.err
    assert "PYESDB_DATA_DIR" in answer.err


def test_scavenge_reports_remaining_data_and_the_remedy(
    shell: Shell, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(scavenging, "REWRITE_BYTES", 1000)
    shell("append", "gone", "Moved")
    shell("append", "stays", "Moved")
    shell("sub", "create", "movers", "--type", "Moved", "--after", "0")
    shell("stream", "delete", "gone")
    held = shell("store", "scavenge", "default")
    assert "0 events removed" in held.out
    assert "subscriptions still need hidden events: movers" in held.err
    assert "`pyesdb sub status`, `sub discard` and `sub remove`" in held.err
    shell("sub", "remove", "movers")
    traces = shell("store", "scavenge", "default")
    assert "1 event removed" in traces.out
    assert "Scavenge again with a rewrite (`--rewrite`)" in traces.err
    assert "pyesdb store scavenge default --rewrite" in shell("doctor").out
    rewritten = shell("store", "scavenge", "default", "--rewrite")
    assert rewritten.err == ""
    assert "writes for about 1 second, and needs up to 10 MB" in rewritten.lines[0]
    assert "--rewrite" not in shell("doctor").out
    assert shell("store", "scavenge", "default", "--json").documents[0]["erased"] is True


@pytest.mark.slow
@pytest.mark.parametrize("way", ["file", "bucket", "url", "copy"])
def test_copying_or_restoring_a_store_with_subscriptions_freezes_it(shell: Shell, way: str) -> None:
    file, url = str(shell.data.parent / "acme.backup"), (shell.data.parent / "bucket").as_uri()
    command = {
        "file": ("restore", file, "--as"),
        "bucket": ("restore", "--store", "acme", "--as"),
        "url": ("restore", "--from", url, "--store", "acme", "--as"),
        "copy": ("copy", "acme"),
    }[way]
    shell("store", "create", "acme")
    shell("store", "copy", "acme", "plain")
    assert shell("store", "copy", "plain", "plain-2").err == ""
    shell("sub", "create", "charges", "--store", "acme")
    shell("store", "backup", "acme", file)
    shell("backup", "ship", url, "--once")
    shell("store", *command, "live", "--no-frozen")
    assert "is frozen" in shell("store", *command, "before").out
    states = {row["store"]: row["status"] for row in shell("store", "list", "--json").documents}
    assert (states["live"], states["before"]) == ("running", "frozen")
    if way != "copy":
        shell("store", "remove", "acme")
        assert "is running" in shell("store", *command, "acme").out
    assert "needs PATH" in shell("store", "restore", "--from", url, "--frozen", code=2).err
