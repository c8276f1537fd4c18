"""A forgotten --store, and paths that cannot be meant."""

from pathlib import Path

import pytest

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
def test_an_empty_default_store_beside_others_is_named(shell: Shell, words: list[str]) -> None:
    shell("store", "create", "acme")
    assert "--store acme" in shell(*words).err
    assert "--store" not in shell(*words, "--store", "default").err
    shell("append", "s", "E", "{}")
    assert "--store" not in shell(*words).err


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
