"""A server loses its disk under a running worker. Only tenants that lose events need a rebuild."""

import re
from collections.abc import Iterable, Iterator
from itertools import count
from pathlib import Path

import pytest

from pyesdb import NewEvent
from tests.support.cli.fixtures import Answer, run_there
from tests.support.projections.fixtures import Server, postgres  # noqa: F401
from tests.support.versions.fixtures import ROOT, TODAY
from tests.support.worker.processes import wait_for
from tests.support.worker.seeded.losses.read_models import Rows, read_rows
from tests.support.worker.seeded.losses.server import MAIN, BackedUpServer

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

TENANTS = [f"t-{number:03}" for number in range(200)]
HARMED = TENANTS[7::40]
UNHARMED = [tenant for tenant in TENANTS if tenant not in HARMED]


class Shop:
    """`numbers`: the events that each tenant's rows must have."""

    def __init__(self, server: BackedUpServer, postgres_url: str) -> None:
        self.server, self._postgres_url = server, postgres_url
        self.worker = server.new_worker("threads", postgres_url)
        self.worker.variables["PLAIN"] = "1"
        self.numbers = {tenant: list[int]() for tenant in TENANTS}
        self._next_numbers = count(1)

    def append(self, tenants: Iterable[str], stream: str = "orders") -> None:
        for tenant in tenants:
            number = next(self._next_numbers)
            self.server.db.store(tenant).append(
                stream, NewEvent("A", {"number": number, "plan": ""})
            )
            self.numbers[tenant].append(number)

    def check_rows(self, tenants: list[str]) -> None:
        def find_late() -> list[str]:
            self.worker.check_running()
            rows = read_rows(self._postgres_url)
            return [t for t in tenants if self.numbers[t][-1] not in rows.get(t, Rows()).entries]

        wait_for(lambda: not find_late(), lambda: f"not projected: {find_late()}")
        rows = read_rows(self._postgres_url)
        assert {tenant: rows[tenant] for tenant in tenants} == {
            tenant: Rows(tuple(self.numbers[tenant]), sum(self.numbers[tenant]))
            for tenant in tenants
        }

    def work(self, *options: str) -> Answer:
        variables = self.worker.variables | {"PYTHONPATH": f"{TODAY}:{ROOT}"}
        return run_there("work", MAIN, *options, **variables)


@pytest.fixture
def shop(tmp_path: Path, postgres: Server) -> Iterator[Shop]:  # noqa: F811
    server = BackedUpServer(tmp_path)
    try:
        server.start()
        shop = Shop(server, postgres.url(postgres.schema()))
        try:
            yield shop
        finally:
            shop.worker.kill()
    finally:
        server.kill()


@pytest.mark.long
def test_only_the_tenants_with_unshipped_events_need_a_rebuild_after_a_lost_disk(
    shop: Shop,
) -> None:
    for tenant in TENANTS:
        shop.server.db.create_store(tenant)
    shop.worker.start()
    shop.append(scavenged := UNHARMED[::20], "old-orders")
    shop.append(TENANTS)
    shop.check_rows(TENANTS)
    for tenant in scavenged:  # a needless rebuild would lower these tenants' totals
        store = shop.server.db.store(tenant)
        store.delete_stream("old-orders")
        wait_for(lambda store=store: store.scavenge().events, lambda: "the event is kept")

    with shop.server.losing_disk():
        shop.append(HARMED)
        shop.check_rows(HARMED)
    stale_rows = {tenant: list(shop.numbers[tenant]) for tenant in HARMED}
    for tenant in HARMED:
        shop.numbers[tenant].pop()

    shop.append([*HARMED[:2], *HARMED[:2]])  # these grow past their checkpoints
    shop.append(UNHARMED[1::2])  # and the others are still quiet when the status is read
    shop.check_rows(UNHARMED)
    status = shop.work("--status")
    assert (status.code, sorted(set(re.findall(r"\bt-\d+", status.out)))) == (1, HARMED), status
    assert "--rebuild central --outdated rebuilds 5 stores" in status.err
    shop.append(UNHARMED[::2])
    shop.check_rows(UNHARMED)
    rows = read_rows(shop.worker.variables["POSTGRES_URL"])
    assert {tenant: list(rows[tenant].entries) for tenant in HARMED} == stale_rows

    rebuild = shop.work("--rebuild", "central", "--outdated")
    assert (rebuild.code, rebuild.out) == (0, "rebuilt central for 5 stores\n"), rebuild
    shop.check_rows(TENANTS)
    shop.append(HARMED)
    shop.check_rows(TENANTS)
    status = shop.work("--status")
    assert (status.code, status.out) == (0, "all stores are up to date\n"), status
