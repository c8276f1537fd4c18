"""With `owns`, seeded deploys, renames, rebuilds and `forget` change only their tenant's rows."""

from collections.abc import Callable, Generator
from contextlib import contextmanager
from typing import Any

import pytest

from pyesdb import ConflictError
from pyesdb.projections import HandlerFailed, RebuildRefused
from pyesdb.worker import AsyncWorker, Worker
from tests.support.options import chosen
from tests.support.projections.awkward_shop import NO_ROWS, NOTES, SHOP, TENANTS, Shop
from tests.support.projections.kits import Kit

SEED = chosen.seed
PREFIXES = "s-1", "s-10", "s_1"
"""The first one selects two tenants."""


class Scenario:
    """Each step begins and ends with all tenants up to date, in the current release."""

    def __init__(self, kit: Kit, seed: str) -> None:
        self.kit = kit
        self.shop = Shop(kit, SEED or seed)
        self.random = self.shop.random
        self.name = "shop"
        self.replaces: str | None = None
        self.version = 1
        self.noted: set[str] = set()
        """The tenants whose total a user's note refers to."""
        for tenant in TENANTS:
            self.shop.sell(tenant, 5)
        self.work()

    def declare(self, **options: Any) -> Any:
        return self.shop.declare(self.name, self.version, replaces=self.replaces, **options)

    def new_worker(self, projection: Any, prefix: str) -> Any:
        worker: Any = (AsyncWorker if self.kit.is_async else Worker)(self.kit.db, prefix=prefix)
        worker.projection(projection, into=self.kit.target)
        return worker

    def work(self, prefix: str = "s") -> None:
        """Run a worker of the current release."""
        worker = self.new_worker(self.declare(), prefix)
        self.kit.call(worker.run_until_idle, timeout=120)
        assert self.kit.call(worker.behind, self.name) == []

    @contextmanager
    def changing_only(self, *tenants: str) -> Generator[None]:
        """Afterwards, these tenants' rows match their events, and no other row has changed."""
        before = self.shop.dump()
        yield
        after = self.shop.dump()
        assert after.without(*tenants) == before.without(*tenants)
        for tenant in tenants:
            assert after.rows_of(tenant) == self.shop.expect_rows(tenant, self.version)

    def assert_refused(self, call: Callable[[], object]) -> None:
        before = self.shop.dump()
        with pytest.raises(RebuildRefused, match=r"(?i)notes"):
            call()
        assert self.shop.dump() == before

    def roll_out(self) -> None:
        """The new release gets some tenants first, and then the others."""
        prefix = self.random.choice(PREFIXES)
        first = [tenant for tenant in TENANTS if tenant.startswith(prefix)]
        with self.changing_only(*first):
            self.work(prefix)
        with self.changing_only(*set(TENANTS).difference(first)):
            self.work()

    # -- steps

    def sell(self, tenant: str) -> None:
        self.shop.sell(tenant, self.random.randrange(1, 4))
        with self.changing_only(tenant):
            self.work()

    def toggle_note(self, tenant: str) -> None:
        if tenant in self.noted:
            self.kit.change(f"DELETE FROM {NOTES} WHERE {SHOP} = '{tenant}'")
        else:
            self.kit.change(f"INSERT INTO {NOTES} VALUES ('{tenant}', 'call back')")
        self.noted ^= {tenant}

    def deploy(self, tenant: str) -> None:
        self.shop.sell(tenant, 1)
        self.version += 1
        self.roll_out()

    def rename(self, tenant: str) -> None:
        old = self._take_new_name()
        self.roll_out()
        self._retire(old, tenant)

    def rename_with_manual_rebuilds(self, tenant: str) -> None:
        old = self._take_new_name()
        for rebuilt in TENANTS:
            self.rebuild(rebuilt)
        self._retire(old, tenant)

    def _take_new_name(self) -> Any:
        """Returns the projection with the old name."""
        old = self.declare()
        self.version += 1
        self.replaces = self.name
        self.name = f"shop-{self.version}"
        return old

    def _retire(self, old: Any, tenant: str) -> None:
        """The old name meets a new event, and is then forgotten. Neither may change a row."""
        self.shop.sell(tenant, 1)
        with self.changing_only():
            with pytest.raises(ConflictError, match="has stopped"):
                self.kit.call(self.new_worker(old, "s").run_until_idle, timeout=120)
            assert self.name in self.shop.run(old.status, tenant).error
            assert self.kit.call(old.forget, tenant, self.kit.target)
        self.sell(tenant)

    def rebuild(self, tenant: str) -> None:
        self.shop.sell(tenant, 1)
        with self.changing_only(tenant):
            self.shop.run(self.declare().rebuild, tenant)

    def rebuild_through_worker(self, tenant: str) -> None:
        worker = self.new_worker(self.declare(), "s")
        with self.changing_only(tenant):
            self.kit.call(worker.rebuild, self.name, store_id=tenant)

    def rebuild_in_batches(self, tenant: str, **options: Any) -> None:
        def rebuild() -> None:
            self.shop.run(self.declare(**options).rebuild, tenant, atomic=False)

        if tenant in self.noted:
            self.assert_refused(rebuild)
            return
        with self.changing_only(tenant):
            if not options:
                rebuild()
                return
            with pytest.raises(HandlerFailed):
                rebuild()
            self.work()

    def interrupt_rebuild_in_batches(self, tenant: str) -> None:
        """A handler fails after some events, and a worker continues."""
        remaining = list(range(self.random.randrange(5)))
        self.rebuild_in_batches(tenant, after_event=lambda _: remaining.pop())

    def forget(self, tenant: str) -> None:
        """The store still exists, so the next worker projects it again."""

        def forget() -> None:
            assert self.kit.call(self.declare().forget, tenant, self.kit.target)

        if tenant in self.noted:
            self.assert_refused(forget)
            return
        with self.changing_only(tenant):
            before = self.shop.dump()
            forget()
            after = self.shop.dump()
            assert after.rows_of(tenant) == NO_ROWS
            assert after.without(tenant) == before.without(tenant)
            self.work()

    def run(self, repeats: int) -> None:
        """Take each step `repeats` times, in a random order and for random tenants."""
        steps = repeats * [
            *(self.sell, self.toggle_note, self.deploy, self.rename, self.forget, self.rebuild),
            self.rename_with_manual_rebuilds,
            self.rebuild_through_worker,
            self.rebuild_in_batches,
            self.interrupt_rebuild_in_batches,
        ]
        for step in self.random.sample(steps, len(steps)):
            tenant = self.random.choice(TENANTS)
            print(step.__name__, tenant)
            step(tenant)
        for tenant in TENANTS:
            assert self.shop.run(self.declare().check, tenant).ok


def kinds(mark: pytest.MarkDecorator, *names: str) -> list[Any]:
    return [pytest.param(name, marks=mark) for name in names]


OTHER_LIBRARIES = (
    *("alchemy-sqlite", "alchemy-postgres-session", "django-sqlite", "django-postgres"),
    *("async-sqlite", "async-psycopg-pool", "async-alchemy-postgres-asyncpg-session"),
)


@pytest.mark.parametrize(
    "kit",
    [*kinds(pytest.mark.slow, "sqlite", "psycopg"), *kinds(pytest.mark.long, *OTHER_LIBRARIES)],
    indirect=True,
)
def test_no_step_changes_the_rows_of_others(kit: Kit) -> None:
    Scenario(kit, kit.kind).run(repeats=1)


@pytest.mark.long
@pytest.mark.parametrize("kit", ["sqlite", "psycopg-pool"], indirect=True)
@pytest.mark.parametrize("seed", "123")
def test_no_step_of_a_longer_sequence_changes_the_rows_of_others(kit: Kit, seed: str) -> None:
    Scenario(kit, seed).run(repeats=3)
