"""The example of each operation runs on every target."""

from pathlib import Path
from typing import Any

import pytest

from tests.support.operation_examples import EXAMPLES


@pytest.mark.slow
def test_all_examples_succeed_in_their_order(db: Any, tmp_path: Path) -> None:
    for example in EXAMPLES:
        example.run(db, example.fill("STORE", "shop"), tmp_path)
    assert {"shop", "shop-restored"} <= set(db.list_stores(tags=["eu"]))
    assert "shop-copy" not in [*db.list_stores(), *(store.store_id for store in db.trash())]
