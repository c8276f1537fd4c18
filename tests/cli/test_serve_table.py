"""The table [serve] of a settings file, which holds options of `pyesdb serve`."""

import json
from pathlib import Path
from typing import Any

import click
import pytest
from click.testing import CliRunner

import pyesdb
from pyesdb.cli.commands.serve import serve
from pyesdb.cli.options.cluster import read_cluster_options
from pyesdb.cli.options.serve_table import apply_serve_table
from pyesdb.cli.options.settings import flag, local_directory
from pyesdb.config.serve_table import KINDS
from tests.support.cli.fixtures import run_here

TABLE = """
[serve]
data = "data"
host = "192.0.2.1"
port = 0
tls_cert = "node.pem"
tls_key = "keys/node.key"
tls_ca = "ca.pem"
name = ["a.example.com", "b.example.com"]
allow_origin = ["https://app.example.com"]
insecure = true
log = "json"
cluster = "shop"
node = "a"
nodes = "a=x,b=y,c=z"
zone = "rack-1"
replicas = 1
cluster_secret_file = "secret"
"""


@pytest.fixture
def file(tmp_path: Path) -> Path:
    (tmp_path / "secret").write_text("\ufeffthe secret of the file\r\n", "utf-8")
    (tmp_path / "pyesdb.toml").write_text(TABLE)
    return tmp_path / "pyesdb.toml"


def options_of_serve(*words: str, **variables: str) -> dict[str, Any]:
    """Return what `pyesdb serve` would start with."""
    seen: dict[str, Any] = {}

    def record(**arguments: Any) -> int:
        cluster = read_cluster_options(arguments["tls_cert"], arguments["tls_key"])
        seen.update(arguments, cluster=cluster, data=local_directory())
        return 0

    command = click.Command("serve", params=serve.params, callback=apply_serve_table(record))
    result = CliRunner().invoke(command, words, env=variables, catch_exceptions=False)
    assert result.exit_code == 0, result.output
    return seen


def test_the_serve_table_has_a_key_for_every_persistent_option() -> None:
    elsewhere = {
        "--kurrent",
        "--backup-to",
        "--restore-if-empty",
        "--take-over",
        "--config",
        "--json",
        "--url",
    }
    assert {option.opts[0] for option in serve.params} - elsewhere == set(map(flag, KINDS))


def test_each_key_has_the_effect_of_its_option(file: Path) -> None:
    folder = file.parent
    assert options_of_serve("--config", str(file)) == options_of_serve(
        *("--data", f"{folder / 'data'}", "--host", "192.0.2.1", "--port", "0"),
        *("--tls-cert", f"{folder / 'node.pem'}", "--tls-key", f"{folder / 'keys/node.key'}"),
        *("--tls-ca", f"{folder / 'ca.pem'}", "--name", "a.example.com", "--name", "b.example.com"),
        *("--allow-origin", "https://app.example.com", "--insecure", "--log", "json"),
        *("--cluster", "shop", "--node", "a", "--nodes", "a=x,b=y,c=z", "--zone", "rack-1"),
        *("--replicas", "1", "--cluster-secret-file", f"{folder / 'secret'}"),
    )


def test_options_and_variables_override_the_table(file: Path) -> None:
    (file.parent / "other").write_text("the secret of the variable")
    variables = {
        "PYESDB_CONFIG": str(file),
        "PYESDB_DATA_DIR": "of-variable",
        "PYESDB_CLUSTER_SECRET_FILE": str(file.parent / "other"),
    }
    seen = options_of_serve("--port", "2115", "--node", "b", "--name", "c", **variables)
    assert (seen["port"], seen["names"], seen["data"]) == (2115, ("c",), "of-variable")
    assert (seen["cluster"].node, seen["cluster"].secret) == ("b", "the secret of the variable")
    assert options_of_serve("--data", "of-option", **variables)["data"] == "of-option"


def test_serve_ignores_the_url_variable_of_an_administrator(file: Path) -> None:
    seen = options_of_serve(PYESDB_CONFIG=str(file), PYESDB_URL="pyesdb://a.example.com")
    assert seen["data"] == str(file.parent / "data")
    assert seen["cluster"].secret == "the secret of the file"


def test_other_programs_ignore_the_table_and_config_show_prints_it(file: Path) -> None:
    with pyesdb.open(file.parent / "elsewhere", config=file):
        assert not (file.parent / "data").exists()
    (shown,) = run_here("config", "show", "--config", str(file), "--json").documents
    assert shown["settings"]["serve.zone"] == {"value": "rack-1", "origin": str(file)}


@pytest.mark.parametrize(
    ("line", "reason"),
    [
        ("nods = 1", "did you mean 'nodes'"),
        ("backup_to = 'backups'", "Move its line above [serve]"),
        ("port = 65536", "0 to 65535"),
        ("port = true", "0 to 65535"),
        ("name = 'a'", "a list"),
        ("name = [1]", "a list"),
        ("insecure = 'no'", "true or false"),
        ("log = 'xml'", '"text" or "json"'),
        ("replicas = -1", "a whole number"),
        ("node = ''", "not empty"),
        ('tls_cert = "a\\u0000"', "a path"),
        ("data = 'pyesdb://hunter2@host'", "a path"),
    ],
)
def test_a_bad_line_is_named(file: Path, line: str, reason: str) -> None:
    file.write_text(f"[serve]\n{line}\n")
    answer = run_here("config", "show", "--config", str(file), "--json")
    message = json.loads(answer.err)["message"]
    assert answer.code == 2
    assert message.startswith(str(file))
    assert reason in message
    assert "hunter2" not in message
