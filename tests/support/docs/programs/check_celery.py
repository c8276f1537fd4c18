"""Checks examples/shops/with_celery.py, imported as `shop`."""

import subprocess
import sys
from pathlib import Path
from uuid import uuid4

from waiting import wait_until

from pyesdb import NewEvent
from shop import app, database, ship, worker


def test_a_task_that_runs_twice_appends_once():
    acme = database().create_store("tenant-acme", exist_ok=True)
    acme.append("order-1", NewEvent("OrderPlaced", {"total": 30}))
    task = str(uuid4())
    answers = [ship.apply(["tenant-acme", "order-1"], task_id=task).get() for _ in range(2)]
    assert [answer["shipped"] for answer in answers] == [True, False]
    assert [event.type for event in acme.read("order-1")] == ["OrderPlaced", "OrderShipped"]


def test_a_real_worker_ships_each_order_once():
    acme = database().store("tenant-acme")

    def place():
        event = NewEvent("OrderPlaced", {"total": 5})
        acme.append(f"order-{event.id}", event)
        tasks.append(app.AsyncResult(str(event.id)))

    def workers():
        return {task.result["worker"] for task in tasks if task.ready()}

    tasks = []
    processes = [
        subprocess.Popen([sys.executable, __file__, "hand-over"]),
        subprocess.Popen(
            [
                sys.executable,
                "-m",
                "celery",
                "-A",
                "shop",
                "worker",
                "--pool",
                "prefork",
                "--concurrency",
                "2",
                "--loglevel",
                "error",
                "--without-mingle",
                "--without-gossip",
            ]
        ),
    ]
    try:
        for _ in range(20):
            place()
        wait_until(lambda: all(task.ready() for task in tasks))
        while len(workers()) < 2:  # until both have stored some
            place()
            wait_until(tasks[-1].ready)
        assert all(task.result["shipped"] for task in tasks)

        for task in tasks:
            task.forget()
        acme.reset_subscription("shipping", after=0)  # and now everything a second time
        wait_until(lambda: all(task.ready() for task in tasks))
        assert not any(task.result["shipped"] for task in tasks)
    finally:
        for process in processes:
            process.terminate()
        for process in processes:
            process.wait(timeout=60)
    for task in tasks:
        types = [event.type for event in acme.read(f"order-{task.id}")]
        assert types == ["OrderPlaced", "OrderShipped"]


if __name__ == "__main__":
    if sys.argv[1:] == ["hand-over"]:
        worker.run()
    else:
        for folder in ("queue", "control", "results"):
            Path(folder).mkdir()
        test_a_task_that_runs_twice_appends_once()
        test_a_real_worker_ships_each_order_once()
