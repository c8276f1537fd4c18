"""A duration that destroys data needs a clear unit."""

import re
from pathlib import Path

import pytest

import pyesdb
from pyesdb.config.load import load
from pyesdb.config.text import LIFETIMES
from tests.support.cli.fixtures import Shell

UNCLEAR = {"7": "has no unit", "0.5": "has no unit", "6m": "minutes or months"}
COMMANDS = (
    "store create b --max-age {}",
    "store update a --max-age {}",
    "store update a --set trash_keep={}",
    "store template save t --max-age {}",
    "stream metadata s --store a --max-age {}",
    "store clean --action remove --idle-for {}",
)


@pytest.mark.parametrize("line", COMMANDS)
def test_an_option_needs_a_clear_unit(shell: Shell, line: str) -> None:
    for value, message in UNCLEAR.items():
        assert message in shell(*line.format(value).split(), code=2).err
    assert not shell.data.exists()
    shell("store", "create", "a")
    shell("append", "s", "E", "--store", "a")
    shell(*line.format("6min").split())


@pytest.mark.parametrize("name", LIFETIMES)
@pytest.mark.parametrize("value", UNCLEAR)
def test_files_and_variables_need_a_clear_unit(tmp_path: Path, name: str, value: str) -> None:
    with pytest.raises(pyesdb.InvalidConfig, match=f"PYESDB_.*{UNCLEAR[value]}"):
        load(None, {f"PYESDB_{name.upper()}": value})
    for written in f'"{value}"', value.replace("6m", '"6 m"'):
        (tmp_path / "a.toml").write_text(f"{name} = {written}")
        with pytest.raises(pyesdb.InvalidConfig, match=f"a.toml.*{UNCLEAR[value]}"):
            load(tmp_path / "a.toml", {})


@pytest.mark.parametrize(
    ("line", "seconds"),
    [
        ('max_age = "7s"', 7),
        ('max_age = "1h 30m"', 5400),
        ('max_age = "PT6M"', 360),
        ("trash_keep = 0", 0),
        ("timeout = 7", 7),
        ('idle_close_after = "6m"', 360),
    ],
)
def test_clear_and_harmless_durations_are_accepted(tmp_path: Path, line: str, seconds: int) -> None:
    (tmp_path / "a.toml").write_text(line)
    assert load(tmp_path / "a.toml", {}).get(line.split(maxsplit=1)[0]) == seconds


def test_the_window_of_a_backup_needs_a_clear_unit(shell: Shell, tmp_path: Path) -> None:
    for value, message in UNCLEAR.items():
        answer = shell("backup", "ship", tmp_path.as_uri(), "--once", "--window", value, code=2)
        assert message in answer.err


def test_numbers_in_python_and_in_stored_settings_are_seconds(shell: Shell) -> None:
    with pyesdb.open(shell.data, config={"trash_keep": 60}) as db:
        db.create_store("a", max_age=7)
    shell("store", "update", "a", "--description", "changed")
    with pyesdb.open(shell.data) as db:
        config = db.get_store_config("a")
    assert (config.max_age, config.trash_keep) == (7, 60)


@pytest.mark.parametrize("line", ["store update a", "stream metadata s --store a"])
def test_an_invalid_lifetime_gets_only_examples_that_work(shell: Shell, line: str) -> None:
    shell("store", "create", "a")
    shell("append", "s", "E", "--store", "a")
    refusal = shell(*line.split(), "--max-age", "1M", code=2).err
    examples = re.findall(r'"(.+?)"', " ".join(refusal.split()))
    assert examples
    for example in examples:
        shell(*line.split(), "--max-age", example)
