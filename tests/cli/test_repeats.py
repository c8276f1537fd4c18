"""An option applies to each of its values, or is refused."""

import os
import subprocess
from collections.abc import Iterator
from pathlib import Path

import click
import pytest

from pyesdb.cli import main
from pyesdb.cli.app import check_repeats
from tests.support.cli.fixtures import Shell, run_here


def walk(command: click.Command, *path: str) -> Iterator[tuple[list[str], click.Option]]:
    """Yield each option of each command, with the words that name its command."""
    for option in command.params:
        if isinstance(option, click.Option):
            yield list(path), option
    if isinstance(command, click.Group):
        for name, child in command.commands.items():
            yield from walk(child, *path, name)


def find_refusal(*words: str) -> str:
    try:
        check_repeats(click.Context(main), list(words))
    except click.UsageError as error:
        return error.message
    return ""


@pytest.mark.slow
def test_each_option_of_each_command_takes_all_values_or_refuses_a_second_one() -> None:
    options = list(walk(main))
    assert len(options) > 500
    for path, option in options:
        name = option.opts[0]
        if option.is_flag:
            assert not find_refusal(*path, name, name), (path, name)
            for opposite in option.secondary_opts:
                assert opposite in find_refusal(*path, name, opposite), (path, name)
            continue
        assert not find_refusal(*path, name, "1", name, "1"), (path, name)
        refusal = find_refusal(*path, name, "1", option.opts[-1], "2")
        assert refusal.startswith(f"{name} is given twice") != option.multiple, (path, name)
        if name in ("--data", "--url", "--config"):
            assert not find_refusal(name, "1", *path), (path, name)


@pytest.mark.parametrize(
    ("line", "message"),
    [
        ("work shop:worker --rebuild a --rebuild b", "--rebuild is given twice"),
        ("store freeze --prefix a --prefix=b", "--prefix is given twice"),
        ("append s E --store a --store b", "--store is given twice"),
        ("--store a append s E --store b", "--store is given twice"),
        ("--store a follow --store b", "--store is given twice"),
        ("--dir other append s E", "--data is given twice"),
        ("--store a store restore --from backups", "Put --store after `restore`"),
        ("--store a access add billing --may read", "Put --store after `add`"),
        ("access add t --store a --may read --may write", "Write --may read,write."),
        ("serve --nodes a=h --nodes b=i", "Write --nodes a=h,b=i."),
        ("sql SELECT --param n=1 --param n=2", "given twice in --param"),
    ],
)
def test_a_value_that_would_be_ignored_is_refused(shell: Shell, line: str, message: str) -> None:
    assert message in shell(*line.split(), code=2).err
    assert not shell.data.exists()


def test_ordinary_repetitions_are_accepted(shell: Shell) -> None:
    shell("--data", str(shell.data), "store", "create", "a", "--tags", "x", "--tags", "y")
    shell("--store", "a", "--json", "append", "s", "A", "--store", "a", "--json")
    shell("append", "t", "B", "--store", "a")
    answer = shell("read", "--all", "--store", "a", "--prefix", "s", "--prefix", "t", "--json")
    assert len(answer.documents) == 2


def test_values_and_arguments_are_not_taken_for_options(shell: Shell) -> None:
    shell("store", "create", "a", "--description", "--data")
    words = "append", "--data", str(shell.data), "--store", "a", "--", "--store", "b"
    assert run_here(*words).code == 0


@pytest.mark.skipif(os.name == "nt", reason="the script runs in a Linux container")
@pytest.mark.parametrize(
    ("given", "defaults"),
    [
        ("", "--admin-token-file /srv/admin.token --log json --host 0.0.0.0"),
        ("--log=text --host ::", "--admin-token-file /srv/admin.token"),
        ("--log-level debug --admin-token-file t", "--log json --host 0.0.0.0"),
    ],
)
def test_options_replace_the_defaults_of_the_containers_command(
    tmp_path: Path, given: str, defaults: str
) -> None:
    (tmp_path / "pyesdb").write_text('#!/bin/sh\necho "$@"\n')
    (tmp_path / "pyesdb").chmod(0o755)
    script = Path(__file__).parents[2] / "deploy/pyesdb-server.sh"
    variables = {"PATH": f"{tmp_path}:{os.defpath}", "PYESDB_DATA_DIR": "/srv/data"}
    output = subprocess.check_output(["sh", script, *given.split()], env=variables, text=True)
    assert output.split() == f"serve --insecure {defaults} {given}".split()
