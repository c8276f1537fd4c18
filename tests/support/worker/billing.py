"""A daily schedule, for the tests of what a store keeps and shows of it."""

from datetime import UTC, datetime
from typing import Any

from pyesdb.worker import Tick
from tests.support.worker.harness import Harness, result_of


def january(day: int, hour: int = 3) -> datetime:
    return datetime(2030, 1, day, hour, tzinfo=UTC)


class Billing:
    """Declares the schedule, and collects its successful ticks."""

    def __init__(self, rig: Harness, cron: str = "0 3 * * *") -> None:
        self.rig = rig
        self.cron = cron
        self.is_failing = False
        self.ticks: list[Tick] = []

    def declare(self, name: str = "billing", **options: Any) -> Any:
        def handle(_: Any, tick: Tick) -> None:
            if self.is_failing:
                raise ValueError("The provider is down.")
            self.ticks.append(tick)

        worker = self.rig.worker()
        worker.schedule(name, self.cron, max_retries=0, **options)(handle)
        return worker

    def run(self, name: str = "billing", **options: Any) -> list[int]:
        """Run a new worker until it is idle, and return the days of its successful ticks."""
        self.ticks.clear()
        result_of(self.declare(name, **options).run_until_idle(timeout=3000))
        return [tick.due.day for tick in self.ticks]

    def park(self, store_id: str = "t-a") -> None:
        """Let the one tick that is due fail. `run_until_idle` would count no attempt."""
        self.is_failing = True
        with self.rig.running(self.declare()):
            self.rig.until(lambda: self.rig.db.store(store_id).subscription_info("billing").parked)
        self.is_failing = False
        self.run()
