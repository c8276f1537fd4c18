"""A handler that received an event before its redaction, and fails afterwards."""

from pathlib import Path
from typing import Literal

import pytest

import pyesdb
from pyesdb import NewEvent, select
from tests.support.contract.erasing import MARKER, found

pytestmark = pytest.mark.slow


@pytest.mark.parametrize(("action", "max_retries"), [("park", 5), ("retry", 5), ("retry", 0)])
def test_a_nack_after_a_redaction_does_not_store_the_redacted_value_in_its_reason(
    tmp_path: Path, action: Literal["park", "retry"], max_retries: int
) -> None:
    with pyesdb.open(tmp_path, durability="os") as db:
        shop = db.create_store("shop", allow_redaction=True)
        shop.append("a", [NewEvent("Named", {"name": name}) for name in ("Bob", MARKER)])
        shop.save_subscription("mail", select.everything, order="none", max_retries=max_retries)
        with shop.consume("mail") as consumer:
            other, outdated = next(consumer), next(consumer)
            shop.redact(outdated.position, data={"name": "***"}, reason="ticket 7")
            consumer.nack(other, "park", reason="no mailbox Bob")
            consumer.nack(outdated, action, reason=f"no mailbox {MARKER}")
        assert shop.scavenge(rewrite=True).erased
        assert not found(tmp_path)
        assert {parked.reason for parked in shop.parked("mail")} - {"redacted"} == {
            "no mailbox Bob"
        }
