"""Commands that would succeed without doing their job, and paths that cannot be meant."""

from pathlib import Path

import pytest

import pyesdb
from tests.support.cli.fixtures import Shell


@pytest.mark.parametrize(
    "words",
    [
        ("export", "-"),
        ("read", "--all"),
        ("streams",),
        ("sub", "list"),
        ("snapshot", "list"),
        pytest.param(("sql", "SELECT 1"), marks=pytest.mark.slow),
    ],
    ids=" ".join,
)
def test_an_unused_default_store_beside_others_is_refused(shell: Shell, words: list[str]) -> None:
    pyesdb.open(shell.data).close()
    shell(*words)
    shell("store", "create", "acme")
    answer = shell(*words, code=2)
    assert (answer.out, "--store acme" in answer.err) == ("", True)
    assert "--store" not in shell(*words, "--store", "default").err
    shell("append", "s", "E", "{}")
    assert "--store" not in shell(*words).err


def test_a_default_store_with_only_a_subscription_is_in_use(shell: Shell) -> None:
    shell("store", "create", "acme")
    shell("sub", "create", "billing")
    assert "billing" in shell("sub", "list").out


@pytest.mark.parametrize("option", ["--prefix", "--tag"])
@pytest.mark.parametrize(
    "line",
    [
        "store update --max-age 30d",
        "store freeze",
        "store thaw",
        "store verify",
        "store scavenge",
        "sub replay billing --all",
        "sql SELECT",
    ],
)
def test_a_command_on_no_store_fails(shell: Shell, line: str, option: str) -> None:
    shell("store", "create", "tenant-a")
    assert "No store matches" in shell(*line.split(), option, "tenants", code=3).err


def test_a_list_or_a_clean_up_may_find_no_store(shell: Shell) -> None:
    shell("store", "create", "tenant-a")
    assert shell("store", "list", "--prefix", "trial-", "--json").documents == []
    shell("store", "clean", "--action", "remove", "--idle-for", "30d", "--prefix", "trial-")
    assert "no wildcards" in shell("store", "list", "--prefix", "tenant-*", code=2).err


def test_a_rewrite_that_was_held_back_fails(shell: Shell) -> None:
    with pyesdb.open(shell.data, durability="os") as db:
        for store_id in "t-a", "t-b":
            store = db.create_store(store_id)
            store.append("s", pyesdb.NewEvent("E"))
            if store_id == "t-a":
                store.save_subscription("billing", pyesdb.select.stream("s"))
            store.delete_stream("s")
    rewrite = "store", "scavenge", "--prefix", "t-", "--rewrite", "--json"
    answer = shell(*rewrite, code=1)
    assert [each["erased"] for each in answer.documents] == [False, True]
    assert "billing" in answer.err
    shell("store", "scavenge", "t-a")
    shell("sub", "remove", "billing", "--store", "t-a")
    shell(*rewrite)


def test_a_backup_creates_no_file_named_like_standard_output(
    shell: Shell, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    shell("store", "create", "acme")
    assert "standard output" in shell("store", "backup", "acme", "-", code=2).err
    assert not Path("-").exists()
    shell("store", "backup", "acme", "./-")
    assert Path("-").exists()


def test_paths_may_be_relative_and_pass_through_links(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    Path("volume").mkdir()
    Path("link").symlink_to("volume")
    Path("link/pyesdb.toml").write_text('timeout = "1min"')
    shell = Shell(Path("link/data"))
    shell("append", "s", "E", "{}", "--config", "link/pyesdb.toml")
    shell("export", "link/events.jsonl")
    shell("store", "backup", "default", "link/one.backup")
    shell("store", "backup", "--all", "--dir", "link/all")
    shell("store", "restore", "link/one.backup", "--as", "restored")
    shell("store", "create", "imported")
    shell("import", "link/events.jsonl", "--store", "imported")
    for store_id in "restored", "imported":
        assert len(shell("read", "s", "--store", store_id, "--json").documents) == 1


def test_a_huge_configuration_file_is_refused_by_its_size(shell: Shell, tmp_path: Path) -> None:
    with (tmp_path / "dump.csv").open("wb") as file:
        file.truncate(17 << 20)
    assert "larger than 16 MiB" in shell("store", "create", "a", "--config", file.name, code=2).err
