"""A mistyped variable must not give a server without a backup."""

import pytest

from pyesdb.config.load import check_backup_variables
from tests.support.cli.fixtures import Shell
from tests.support.programs import library

BUCKET = "file:///srv/backups"


@pytest.mark.parametrize("name", ["PYESDB_BACKUP_URL", "PYESDB_BACKUP", "PYESDB_BACKUPS_TO"])
def test_serve_refuses_an_unknown_variable_about_backups(
    shell: Shell, monkeypatch: pytest.MonkeyPatch, name: str
) -> None:
    library("uvicorn")
    monkeypatch.setenv(name, "file:///SECRET")
    answer = shell("serve", "--port", "0", code=2)
    assert f"{name} is not a setting" in answer.err
    assert ("PYESDB_BACKUP_TO" in answer.err, "SECRET" in answer.err) == (True, False)
    assert not shell.data.exists()
    shell("store", "create", "other-commands-ignore-it")


@pytest.mark.parametrize(
    "variables",
    [
        {"PYESDB_BACKUP_TO": BUCKET, "PYESDB_BACKUP_WINDOW": "30d"},
        {"PYESDB_BACKUP_URL": BUCKET},
        {"PYESDB_BACKUP_URL": ""},
        {"PYESDB_BACKUP_SERVICE_HOST": "host", "PYESDB_BACKUP_PORT_9000_TCP_PROTO": "tcp"},
        {"PYESDB_OF_ANOTHER_PROGRAM": "1"},
    ],
    ids=["settings", "passed to --backup-to", "empty", "a Kubernetes service", "another subject"],
)
def test_ordinary_variables_are_accepted(variables: dict[str, str]) -> None:
    check_backup_variables(variables, BUCKET)
