"""`pyesdb key new` and `pyesdb store rekey`, with keys from a configuration file."""

import json
from contextlib import closing
from pathlib import Path

import msgspec
import pytest

import pyesdb
from tests.support.cli.command_tree import ANSWERS
from tests.support.cli.fixtures import run_here
from tests.support.contract.remote import Serving


def test_a_new_key_is_printed() -> None:
    first, second = (run_here("key", "new").out.strip() for _ in range(2))
    assert len(bytes.fromhex(first)) == 32
    assert first != second


@pytest.mark.encryption
def test_rekey_uses_the_keys_listed_in_the_key_file(tmp_path: Path) -> None:
    keys, config, data = tmp_path / "x.key", tmp_path / "pyesdb.toml", tmp_path / "data"
    config.write_text(f'[encryption]\nkey_file = "{tmp_path}/{{store}}.key"\nrequired = false\n')
    place = ("--data", str(data), "--config", str(config))
    old, new = (run_here("key", "new").out.strip() for _ in range(2))
    keys.write_text(old)
    assert run_here("store", "create", "x", *place).code == 0
    assert run_here("append", "s", "E", "--store", "x", *place).code == 0
    keys.write_text(f"{new}\n{old}\n")
    for done in (True, False):
        answer = run_here("store", "rekey", "x", "--json", *place)
        assert (answer.code, json.loads(answer.out)) == (0, {"store": "x", "rekeyed": done})
        msgspec.convert(json.loads(answer.out), ANSWERS["store rekey"])
    keys.write_text(new)
    with pyesdb.open(data, config=config) as db:
        assert db.store("x").version("s") == 0
    keys.write_text(old)
    denied = run_here("read", "s", "--store", "x", *place)
    assert denied.code != 0
    assert "wrong key" in denied.err
    assert not {old, new} & set(denied.err.split())


@pytest.mark.encryption
def test_doctor_fails_for_a_server_that_lacks_a_key(tmp_path: Path) -> None:
    data = tmp_path / "data"
    (tmp_path / "x.key").write_text(run_here("key", "new").out)
    config = {"encryption": {"key_file": f"{tmp_path}/{{store}}.key", "required": False}}
    with closing(Serving(pyesdb.open(data, config=config))) as server:
        server.database.create_store("x")
        assert run_here("doctor", "--url", server.url).code == 0
    with closing(Serving(pyesdb.open(data))) as server:
        answer = run_here("doctor", "--url", server.url)
    assert (answer.code, "start the server" in answer.out) == (1, True)
    assert "x is encrypted and was not checked" in run_here("doctor", str(data)).out
