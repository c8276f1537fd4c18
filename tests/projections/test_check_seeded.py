"""`check` finds random changes of rows in their own tenant, and never changes a table."""

import asyncio
import os
import signal
import subprocess
import sys
import types
from collections import Counter
from collections.abc import Coroutine, Generator
from itertools import count
from typing import Any

import pytest

from tests.support.options import chosen
from tests.support.projections.awkward_shop import (
    LINES,
    ORDERS,
    SHOP,
    TENANTS,
    TOTALS,
    Shop,
    TenantRows,
)
from tests.support.projections.kits import ASYNC, DRIVERS, Kit
from tests.support.projections.owning import on
from tests.support.versions.fixtures import ROOT, TODAY

SEED = chosen.seed
SALES = 8
MOMENTS = 8
EDITS_PER_ROUND = 4
EDITS = (
    f"UPDATE {ORDERS} SET amount = amount + 0.001 WHERE id = {{order}}",
    f"UPDATE {ORDERS} SET amount = NULL, version = {{new}} WHERE id = {{order}}",
    f'UPDATE {ORDERS} SET "select" = {{new}} WHERE id = {{order}}',
    f"UPDATE {ORDERS} SET {SHOP} = '{{other}}', \"select\" = {{new}} WHERE id = {{order}}",
    f'DELETE FROM {LINES} WHERE "Order" = {{order}}\nDELETE FROM {ORDERS} WHERE id = {{order}}',
    f"INSERT INTO {ORDERS} ({SHOP}, \"select\") VALUES ('{{tenant}}', {{new}})",
    f"UPDATE {LINES} SET cents = -{{new}} WHERE id = {{line}}",
    f'UPDATE {LINES} SET "Order" = {{order}}, "Größe" = {{new}} WHERE id = {{line}}',
    f'UPDATE {LINES} SET "Order" = NULL WHERE id = {{line}}',
    f"UPDATE {LINES} SET id = -{{new}} WHERE id = {{line}}",  # generated, so no difference
    f"DELETE FROM {LINES} WHERE id = {{line}}",
    f'INSERT INTO {LINES} ("Order", "Größe") VALUES ({{order}}, {{new}})',
    "UPDATE {words} SET word = coalesce(word, '') || ' ' WHERE {one_word}",
    "DELETE FROM {words} WHERE {one_word}",
    "INSERT INTO {words} SELECT * FROM {words} WHERE {one_word}",
    f"UPDATE {TOTALS} SET sales = sales + 1 WHERE {SHOP} = '{{tenant}}'",
    f"DELETE FROM {TOTALS} WHERE {SHOP} = '{{tenant}}'",
)
"""Each line of an edit is a statement."""
_new_numbers = count(1000)

Counts = tuple[int, int, int]
"""Missing, extra and changed rows."""


def open_shop(kit: Kit, seed: str) -> Shop:
    shop = Shop(kit, SEED or seed)
    for tenant in TENANTS:
        shop.sell(tenant, SALES)
        shop.run(shop.declare().catch_up, tenant)
    return shop


def edit(shop: Shop, tenant: str, template: str) -> None:
    """Apply an edit to a random row of the tenant."""
    dump = shop.dump()
    random = shop.random
    row_id = "ctid" if shop.kit.schema else "rowid"
    words = f"SELECT {row_id} FROM {shop.words} WHERE {SHOP} = '{tenant}' ORDER BY word"
    offset = random.randrange(len(dump.select(tenant, "words")))
    statements = template.format(
        tenant=tenant,
        other=random.choice([other for other in TENANTS if other != tenant]),
        order=random.choice([row[0] for row in dump.select(tenant, ORDERS)] or [1]),
        line=random.choice([row[0] for row in dump.select(tenant, LINES)] or [1]),
        words=shop.words,
        one_word=f"{row_id} = ({words} LIMIT 1 OFFSET {offset})",
        new=next(_new_numbers),
    )
    for statement in statements.splitlines():
        shop.kit.change(statement)


def count_differences(stored: TenantRows, expected: TenantRows) -> Counts:
    missing = (expected.words - stored.words).total()
    extra = (stored.words - expected.words).total()
    changed = 0
    keyed: list[Any] = [
        (stored.orders, expected.orders),
        (stored.lines, expected.lines),
        (stored.totals, expected.totals),
    ]
    for rows, expected_rows in keyed:
        missing += len(expected_rows.keys() - rows.keys())
        extra += len(rows.keys() - expected_rows.keys())
        changed += sum(rows[key] != expected_rows[key] for key in rows.keys() & expected_rows)
    return missing, extra, changed


def check_all(shop: Shop) -> dict[str, Counts]:
    """Compare each tenant's result with the true counts. Returns the tenants that differ."""
    before = shop.dump()
    differing: dict[str, Counts] = {}
    for tenant in TENANTS:
        counts = count_differences(before.rows_of(tenant), shop.expect_rows(tenant))
        result = shop.run(shop.declare().check, tenant)
        assert (result.missing, result.extra, result.changed) == counts, result.describe()
        assert result.ok == (not any(counts)) == (not result.examples)
        if not result.ok:
            differing[tenant] = counts
    assert shop.dump() == before
    return differing


def repair(shop: Shop, tenants: list[str]) -> None:
    for tenant in tenants:
        shop.run(shop.declare().rebuild, tenant)
    assert check_all(shop) == {}


def run_edits(shop: Shop) -> None:
    """Apply every edit once, a few to one tenant in each round."""
    templates = shop.random.sample(EDITS, len(EDITS))
    seen = Counter[int]()
    for start in range(0, len(templates), EDITS_PER_ROUND):
        tenant = shop.random.choice(TENANTS)
        some = templates[start : start + EDITS_PER_ROUND]
        for template in some:
            edit(shop, tenant, template)
        differing = check_all(shop)
        if not any("{other}" in template for template in some):
            assert differing.keys() <= {tenant}
        seen.update(dict(enumerate(differing.get(tenant, ()))))
        repair(shop, list(differing))
    assert min(seen[0], seen[1], seen[2]) > 0


def test_each_change_is_found_in_its_own_tenant(kit: Kit) -> None:
    run_edits(open_shop(kit, kit.kind))


@pytest.mark.long
@on("sqlite-connection", "psycopg-connection")
@pytest.mark.parametrize("seed", "123")
def test_the_changes_of_further_seeds_are_found(kit: Kit, seed: str) -> None:
    run_edits(open_shop(kit, seed))


# -- a check that does not end


def open_edited_shop(kit: Kit) -> tuple[Shop, str]:
    """A commit of the check's transaction would repair the returned tenant."""
    shop = open_shop(kit, kit.kind)
    tenant = shop.random.choice(TENANTS)
    for template in EDITS[0], EDITS[-1], shop.random.choice(EDITS):
        edit(shop, tenant, template)
    return shop, tenant


def assert_usable(shop: Shop, tenant: str) -> None:
    """No lock and no temporary table of the check has remained."""
    differing = check_all(shop)
    assert tenant in differing
    shop.sell(tenant, 1)
    assert shop.run(shop.declare().catch_up, tenant).lag == 0
    repair(shop, list(differing))


def kill_check(shop: Shop, tenant: str, events: int) -> None:
    kit = shop.kit
    arguments = kit.folder / "data", kit.url or kit.file, kit.kind, kit.schema, tenant, events
    command = [sys.executable, "-m", "tests.support.projections.check_child", *map(str, arguments)]
    environment = os.environ | {"PYTHONPATH": str(TODAY)}
    with subprocess.Popen(command, cwd=ROOT, env=environment, stdout=subprocess.PIPE) as child:
        try:
            assert child.stdout is not None
            assert child.stdout.readline() == b"paused\n"
        finally:
            child.kill()
    assert child.returncode == -signal.SIGKILL


@pytest.mark.slow
@pytest.mark.skipif(sys.platform == "win32", reason="it needs signals")
@on(
    *("sqlite", "sqlite-connection", "psycopg", "alchemy-sqlite-session"),
    *("alchemy-postgres-session", "django-sqlite", "django-postgres"),
)
def test_a_killed_check_changes_nothing(kit: Kit) -> None:
    shop, tenant = open_edited_shop(kit)
    before = shop.dump()
    for events in shop.random.randrange(1, SALES), SALES:
        kill_check(shop, tenant, events)
        assert shop.dump() == before
    assert_usable(shop, tenant)


class Canceller:
    """Cancels its task while a coroutine is suspended for the `last` time. 0 means never."""

    def __init__(self, last: int) -> None:
        self._last = last
        self.suspensions = 0

    async def run(self, coroutine: Coroutine[Any, Any, Any]) -> bool:
        """Returns whether the cancellation has ended the coroutine."""

        async def forward() -> None:
            await self._forward(coroutine)

        task = asyncio.create_task(forward())
        await asyncio.wait([task])
        if not task.cancelled():
            task.result()
        return task.cancelled()

    @types.coroutine
    def _forward(self, coroutine: Coroutine[Any, Any, Any]) -> Generator[Any]:
        task = asyncio.current_task()
        assert task is not None
        error: BaseException | None = None
        while True:
            try:
                future = coroutine.throw(error) if error else coroutine.send(None)
            except StopIteration:
                return
            self.suspensions += 1
            if self.suspensions == self._last:
                task.cancel()
            error = None
            try:
                yield future
            except BaseException as raised:  # noqa: BLE001  (the coroutine gets it next)
                error = raised


@pytest.mark.parametrize(
    "kit",
    [pytest.param(k, marks=pytest.mark.slow if k in DRIVERS else pytest.mark.long) for k in ASYNC],
    indirect=True,
)
def test_a_cancelled_check_changes_nothing(kit: Kit) -> None:
    shop, tenant = open_edited_shop(kit)
    before = shop.dump()
    projection = shop.declare()

    def check_until(canceller: Canceller) -> bool:
        return kit.call(lambda: canceller.run(projection.check(shop.stores[tenant], kit.target)))

    whole = Canceller(0)
    assert not check_until(whole)
    moments = range(1, whole.suspensions + 1)
    for moment in 1, *shop.random.choices(moments, k=MOMENTS):
        canceller = Canceller(moment)
        is_cancelled = check_until(canceller)
        assert is_cancelled == (canceller.suspensions >= moment)  # their number varies
        assert shop.dump() == before
    assert_usable(shop, tenant)
