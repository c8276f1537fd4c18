"""The log of `pyesdb work`, with and without an application that configures logging."""

import json
import os
import subprocess
from pathlib import Path

import pytest

import pyesdb
from tests.support.server.serve_command import COMMAND

pytestmark = pytest.mark.slow

APPLICATION = """
import logging.config
import pyesdb
from pyesdb.worker import Worker
from tests.support.worker.harness import counting

worker = Worker(prefix="t-")
worker.projection(counting(), into="model.db")

@worker.consumer("notes", pyesdb.select.everything)
def note(store, event):
    logging.getLogger("shop").warning("noted\\nforged")
    worker.stop()
"""
CONFIGURED = "logging.basicConfig(format='own %(message)s')"
DICT_CONFIG = """
handlers = {"own": {"class": "logging.StreamHandler"}}
loggers = {%r: {"level": "INFO", "handlers": ["own"]}}
logging.config.dictConfig({"version": 1, "handlers": handlers, "loggers": loggers})
"""


def work(folder: Path, setup: str, *options: str) -> tuple[str, list[str]]:
    """Run the worker until its first event. Returns its output, and the lines of its log."""
    (folder / "shop.py").write_text(APPLICATION + setup)
    with pyesdb.open(folder / "data", durability="os") as db:
        db.create_store("t-a").append("s", pyesdb.NewEvent("E"))
    done = subprocess.run(
        [*COMMAND, "work", "shop:worker", "--data", "data", *options],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": str(Path(__file__).parents[2])},
        capture_output=True,
        text=True,
        check=True,
    )
    return done.stdout, done.stderr.splitlines()


def test_a_worker_logs_its_start_and_stop_by_default(tmp_path: Path) -> None:
    out, (start, own, stop) = work(tmp_path, "")
    assert "info: The worker shop:worker has started" in start
    assert own.endswith(r"warning: shop: noted\nforged")
    assert "info: The worker shop:worker has stopped after" in stop
    assert out == ""


def test_a_rebuild_writes_its_log_apart_from_its_output(tmp_path: Path) -> None:
    out, (line,) = work(tmp_path, CONFIGURED, "--rebuild", "counts", "--log", "json")
    record = json.loads(line)
    assert (record["logger"], record["store"], record["position"]) == ("pyesdb.worker", "t-a", 1)
    assert out == "rebuilt counts\n"


@pytest.mark.parametrize(("options", "count"), [((), 0), (("--log-level", "info"), 2)])
def test_an_application_keeps_its_own_logging(
    tmp_path: Path, options: tuple[str, ...], count: int
) -> None:
    _, lines = work(tmp_path, CONFIGURED, *options)
    assert [line[:14] for line in lines if "worker" in line] == ["own The worker"] * count
    assert "own noted" in lines


def test_dict_config_does_not_disable_the_log(tmp_path: Path) -> None:
    _, (start, *_, stop) = work(tmp_path, DICT_CONFIG % "")
    assert start.startswith("The worker shop:worker has started")
    assert stop.startswith("The worker shop:worker has stopped")


def test_the_log_option_replaces_the_handlers_of_the_application(tmp_path: Path) -> None:
    _, lines = work(tmp_path, DICT_CONFIG % "pyesdb", "--log", "json")
    records = [json.loads(line) for line in lines if "worker" in line]
    assert [record["logger"] for record in records] == ["pyesdb.worker"] * 2
