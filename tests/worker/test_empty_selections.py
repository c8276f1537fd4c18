"""A prefix, a tag or a start position that selects nothing gets a warning with the cause."""

import asyncio
import json
from collections.abc import Callable
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, select
from pyesdb.api import empty_selections, requests
from pyesdb.api.for_workers import store_backend
from tests.support.cli.fixtures import run_here
from tests.support.worker.harness import Harness, result_of

Command = Callable[..., Any]
Log = pytest.LogCaptureFixture
UNIX_TIME = 1_798_000_000


@pytest.fixture(autouse=True)
def _forget_warnings() -> None:
    empty_selections.warn_once.cache_clear()


def take_warnings(caplog: Log) -> list[str]:
    texts = [record.getMessage() for record in caplog.records if record.name == "pyesdb.selection"]
    caplog.clear()
    empty_selections.warn_once.cache_clear()
    return texts


@pytest.mark.parametrize(
    ("options", "cause"),
    [
        ({"prefix": "t-*"}, "no wildcards: use 't-'"),
        ({"prefix": "T-"}, "lowercase"),
        ({"prefix": "t-%"}, "lowercase"),
        ({"prefix": "$sys"}, "begins with a letter"),
        ({"prefix": "t" * 64}, "up to 63"),
        ({"tags": ["plan:*"]}, "not a wildcard"),
        ({"tags": ["star*"]}, None),
        ({"prefix": "unused-"}, None),
    ],
)
def test_a_filter_that_matches_no_store_is_explained_once(
    local: Harness, caplog: Log, options: dict[str, Any], cause: str | None
) -> None:
    async def list_async() -> None:
        async with pyesdb.open_async(local.target) as db:
            await db.list_stores(**options)

    local.db.create_store("t-1", tags=["plan:gold", "star*"])
    worker = local.worker(**options)
    worker.consumer("mails", select.everything)(local.note)
    for call in (
        lambda: [local.db.list_stores(**options) for _ in range(2)],
        lambda: asyncio.run(list_async()),
        lambda: worker.lag("mails"),
        worker.run_until_idle,
    ):
        call()
        assert [cause in text for text in take_warnings(caplog)] == [True] * bool(cause)


def test_a_running_worker_warns_of_its_prefix(rig: Harness, caplog: Log) -> None:
    worker = rig.worker(prefix="t-*")
    worker.consumer("mails", select.everything)(rig.note)
    with rig.running(worker):
        rig.until(lambda: "no wildcards" in caplog.text)


def test_the_commands_print_the_cause(local: Harness, command: Command) -> None:
    worker = local.worker(prefix="t-*")
    worker.consumer("mails", select.everything)(local.note)
    answer = command(worker, "--status")
    assert (answer.code, answer.err.count("no wildcards")) == (0, 1)
    answer = run_here("store", "list", "--prefix", "T", "--data", str(local.target), "--json")
    assert (answer.code, "lowercase" in json.loads(answer.err)["message"]) == (2, True)
    local.db.create_store("t-1")
    words = "--after", str(UNIX_TIME), "--store", "t-1", "--data", str(local.target)
    answer = run_here("sub", "create", "mails", *words)
    assert (answer.code != 0, "Unix time" in answer.err) == (True, True)


@pytest.mark.parametrize(("after", "count"), [(20_300_131, 1), (5_000, 0)])
def test_a_start_far_past_the_head_is_explained(
    rig: Harness, caplog: Log, after: int, count: int
) -> None:
    def check() -> None:
        texts = take_warnings(caplog)
        assert ["far past" in text for text in texts] == [True] * count

    async def use_async() -> None:
        async with pyesdb.open_async(rig.target) as db:
            store = db.store("t-1")
            await store.read_all(after=after).to_list(), check()
            async with store.follow(after=after):
                check()
            await store.save_subscription("mails", select.everything, after=after), check()
            await store.reset_subscription("mails", after=after), check()
            async with store.consume("mails"):
                check()

    rig.db.create_store("t-1").append("s", NewEvent("E"))
    if rig.is_async:
        asyncio.run(use_async())
        return
    with pyesdb.open(rig.target) as db:
        store = db.store("t-1")
        store.read_all(after=after).to_list(), check()
        with store.follow(after=after):
            check()
        store.save_subscription("mails", select.everything, after=after), check()
        store.reset_subscription("mails", after=after), check()
        with store.consume("mails"):
            check()


def test_the_distance_counts_from_the_head_of_the_store(local: Harness, caplog: Log) -> None:
    store, last = local.db.create_store("t-1"), empty_selections.FAR + 5
    store.append("s", [NewEvent("E") for _ in range(5)])
    store.read_all(after=last, before=1).to_list()
    for after in last, last + 1:
        store.save_subscription(f"after-{after}", select.everything, after=after)
    assert [f"'after-{last + 1}'" in text for text in take_warnings(caplog)] == [True]


def test_a_worker_and_its_status_name_a_subscription_that_is_far_past_the_head(
    local: Harness, command: Command, caplog: Log
) -> None:
    stored = requests.save_subscription("mails", select.everything, UNIX_TIME, False, {})
    store_backend(local.db.create_store("t-1")).submit(stored)  # as a client of 0.6.0 may
    worker = local.worker()
    worker.consumer("mails", select.everything)(local.note)
    result_of(worker.run_until_idle())
    assert len(take_warnings(caplog)) == 1
    answer = command(worker, "--status")
    assert (answer.code, "Unix time" in answer.out) == (1, True)
