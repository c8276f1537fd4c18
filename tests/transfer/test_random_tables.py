"""The suggested command keeps every value of a random table, also over several dumps."""

import secrets
from pathlib import Path
from random import Random

import pytest

from tests.support.options import chosen
from tests.support.transfer import tables

SEED = chosen.seed or secrets.token_hex(4)
ROUNDS = [
    pytest.param(number, marks=pytest.mark.long if number else pytest.mark.slow)
    for number in range(20)
]


@pytest.mark.filterwarnings("default::UserWarning")
@pytest.mark.parametrize("number", ROUNDS)
@pytest.mark.parametrize("form", tables.DUMPS)
def test_every_value_is_stored_once(tmp_path: Path, form: str, number: int) -> None:
    print(f"--seed={SEED}")
    random = Random(f"{SEED} {form} {number}")
    table = tables.create_table(random, 90)
    file, data = tmp_path / "dump", tmp_path / "data"
    command: list[str] = []
    imported = 0
    for end in random.randint(40, 60), random.randint(60, 80), len(table):
        start = random.choice([0, max(imported - 1, 0), imported, random.randint(0, imported)])
        if "tenant_id" in table[0] and start == imported > 0:
            start -= 1  # the dump may lack the only tenant whose store knows the last imported row
        file.write_bytes(tables.DUMPS[form](table[start:end]).encode())
        command = command or tables.find_command(file, data, is_escaped=form == "text")
        tables.run_import(command)
        imported = end
    tables.check_values(data, table)
