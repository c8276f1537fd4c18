"""What a caller is told if the outcome of a change of the catalog is unknown."""

from pathlib import Path
from unittest.mock import Mock, patch
from uuid import uuid4

import pytest

import pyesdb
from pyesdb.embedded.database import node_of
from tests.support.replicated.nodes import replicate


@pytest.mark.parametrize(
    ("is_replicated", "remedy"), [(False, "repair the disk"), (True, "most nodes can reach")]
)
def test_the_advice_for_an_unknown_outcome_blames_the_disk_only_outside_a_cluster(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, remedy: str, *, is_replicated: bool
) -> None:
    if is_replicated:
        replicate(monkeypatch)
    unknown = Mock(side_effect=pyesdb.OutcomeUnknown("no answer", command_id=uuid4()))
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        db.create_store("shop")
        with (
            patch.object(node_of(db).system, "submit", unknown),
            pytest.raises(pyesdb.OutcomeUnknown, match=remedy),
        ):
            db.update_store("shop", max_events=5)
