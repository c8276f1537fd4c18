"""What the console's audit entries and logouts may do to the catalog."""

from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.model.errors import RateLimited
from pyesdb.runtime.telemetry import clock
from pyesdb.server.access.audit import record_user_action
from pyesdb.server.access.rights import Identity
from pyesdb.server.console import audit_log


def test_an_audit_entry_does_not_recompute_the_placement(tmp_path: Path) -> None:
    db: Any = pyesdb.open(tmp_path, durability="os")
    with db:
        node = db._backend.node
        placement = node.catalog.placement()
        record_user_action(node, Identity("ops"), "$action-shop", "Frozen", {})
        assert [entry.type for entry in db.audit(store_id="shop")] == ["Frozen"]
        assert node.catalog.placement() is placement  # computing it visits all stores


def test_the_entries_of_a_token_are_limited_each_day(monkeypatch: pytest.MonkeyPatch) -> None:
    allowance = audit_log.AuditQuota()
    monkeypatch.setattr(clock, "now_us", lambda: 86_399_000_000)
    for _ in range(audit_log.ENTRIES_PER_DAY_MAX):
        allowance.check("app")
        allowance.count("app")
    allowance.check("other")
    with pytest.raises(RateLimited) as refusal:
        allowance.check("app")
    assert refusal.value.retry_after == 1
    monkeypatch.setattr(clock, "now_us", lambda: 86_400_000_000)
    allowance.check("app")
