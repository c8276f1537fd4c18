"""`update_store(template=)`: a store moves to other settings, as a tenant does to another plan."""

from collections.abc import Callable
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from tests.support.contract.templates import full


@pytest.fixture
def plans(open_db: Callable[..., Any], data_dir: Path) -> Any:
    db = open_db(data_dir)
    db.save_template("free", max_events=1, max_count=5)
    db.save_template("gold", max_events=3)
    return db


def test_a_store_moves_to_another_template_and_follows_it(plans: Any) -> None:
    store = plans.create_store("t", template="free", snapshots_keep=2)
    assert not full(store)
    assert full(store)
    config = plans.update_store("t", template="gold")
    assert (config.max_events, config.max_count, config.snapshots_keep) == (3, None, 2)
    assert plans.list_stores()["t"].template == "gold"
    assert not full(store)
    plans.save_template("gold", max_events=2)
    assert full(store)
    plans.save_template("free", max_events=100)  # has no say any more
    assert full(store)


def test_the_new_template_persists_after_reopening_and_in_the_trash(
    plans: Any, open_db: Callable[..., Any], data_dir: Path
) -> None:
    plans.create_store("t", template="free")
    plans.update_store("t", template="gold", max_streams=7)
    plans.close()
    db = open_db(data_dir)
    db.remove_store("t")
    db.recover_store("t")
    found = db.get_store_config("t")
    assert (found.max_events, found.max_streams) == (3, 7)
    assert db.list_stores()["t"].template == "gold"


def test_none_removes_the_template_of_a_store(plans: Any) -> None:
    plans.create_store("t", template="free")
    assert plans.update_store("t", template=None).max_events is None
    assert plans.list_stores()["t"].template is None


def test_an_unknown_template_changes_nothing(plans: Any) -> None:
    plans.create_store("t", template="free")
    with pytest.raises(pyesdb.InvalidConfig, match="the templates are free, gold"):
        plans.update_store("t", template="glod", max_events=9)
    assert plans.get_store_config("t").max_events == 1
    audited = len(list(plans.audit()))
    plans.update_store("t", template="free")
    assert len(list(plans.audit())) == audited  # the same again is not written
