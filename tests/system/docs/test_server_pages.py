"""What the pages about running a server tell their reader to type, and which metrics they name."""

import asyncio
import re
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime
from pathlib import Path

import click
import pytest

import pyesdb
from pyesdb import operations
from pyesdb.cli import main
from pyesdb.config.load import load
from pyesdb.config.settings import SERVER
from pyesdb.engine.node.cluster.periods import RaftGroupCensus
from pyesdb.model.results import CertificateState
from pyesdb.projections import Projection
from pyesdb.server.access.rights import Identity
from pyesdb.server.app import app
from pyesdb.server.monitoring import metrics
from pyesdb.worker import Worker
from tests.support.deploy.files import DEPLOY
from tests.support.docs.commands import HOWTO, typed
from tests.support.server.monitoring import get, samples
from tests.support.waiting import until

PAGES = sorted([*HOWTO.glob("server*.md"), *HOWTO.glob("cluster*.md"), HOWTO / "deploy-server.md"])
PAGES += [HOWTO / "console.md", HOWTO.parent / "coming-from" / "kurrentdb.md"]
PAGES += [*sorted(HOWTO.glob("backup*.md")), HOWTO / "erasure.md"]


def parse(command: click.Command, words: list[str], parent: click.Context | None = None) -> None:
    """Parse a command line as click does, and run nothing."""
    context = command.make_context(command.name, list(words), parent)
    if isinstance(command, click.Group):
        _, below, rest = command.resolve_command(context, [*context._protected_args, *context.args])
        assert below is not None
        parse(below, rest, context)


@pytest.mark.parametrize("page", PAGES, ids=lambda page: page.stem)
def test_every_documented_command_line_parses(page: Path, tmp_path: Path) -> None:
    lines = typed(page)
    assert lines
    for words in lines:  # a directory of backups must exist
        parse(main, [str(tmp_path) if word.startswith("/backups/") else word for word in words])


@pytest.mark.parametrize("page", ["undo.md", "erasure.md", "backup.md"])
def test_the_commands_that_undo_or_erase_have_the_documented_options(page: str) -> None:
    lines = re.findall(r"`pyesdb (.*?)`", (HOWTO / page).read_text("utf-8"))
    assert lines
    for words in map(str.split, lines):
        command: click.Command = main
        while isinstance(command, click.Group):
            command = command.commands[words.pop(0)]
        options = {name for parameter in command.params for name in parameter.opts}
        assert {word for word in words if word.startswith("--")} <= options, command.name


def test_every_metric_exists(tmp_path: Path) -> None:
    text = (HOWTO / "server-monitoring.md").read_text("utf-8")
    text += (HOWTO.parent / "reference" / "server.md").read_text("utf-8")
    for file in ("prometheus/pyesdb.rules.yaml", "grafana/pyesdb.json"):
        text += (DEPLOY / file).read_text("utf-8")
    named = set(re.findall(r"\bpyesdb_[a-z_]+", text))
    with pyesdb.open(tmp_path / "data") as db:
        db.store().save_subscription("s", pyesdb.select.everything)
        db.store().append("s", pyesdb.NewEvent("E"))
        with db.store().consume("s") as consumer:
            consumer.defer(next(consumer), until=datetime(2100, 1, 1, tzinfo=UTC))
        operations.ship(db, (tmp_path / "bucket").as_uri())
        operations.add_token(db, "shop", stores=["*"], may=["read"], expires=86_400)
        application = app(db, lambda _: Identity("operator"))
        meter = application.service.shared.meter
        application.service.shared.find("default")
        meter.count("append", "default", 0.1, "disk_full")
        meter.backups = {"default": 1.0}
        meter.unreachable = 0  # as on a node of a cluster
        meter.certificate = lambda: CertificateState(datetime(2100, 1, 1, tzinfo=UTC))
        worker, counts = Worker(db), Projection("counts")
        counts.on("E")(lambda *_: None)
        worker.projection(counts, into=tmp_path / "counts.db")
        worker.consumer("s", pyesdb.select.event_type("Other"))(lambda *_: None)  # it cannot run

        def missing() -> set[str]:
            _, answer = asyncio.run(get(application, "/metrics"))
            return named - {name for name, *_ in samples(answer)}

        with pytest.MonkeyPatch.context() as patch, ThreadPoolExecutor(1) as pool:
            patch.setattr(metrics, "take_census", lambda *_: RaftGroupCensus({}, 0, 0))
            pool.submit(worker.run)
            try:
                until(lambda: "pyesdb_failing_consumer_stores" not in missing())
                until(lambda: "pyesdb_projection_stores" not in missing())
                absent = missing()
            finally:
                worker.stop()
        application.close()
    assert "pyesdb_failing_consumer_stores" in named
    assert absent == set()


def test_the_documented_backup_settings_are_exactly_the_real_ones(tmp_path: Path) -> None:
    shown: set[str] = set()
    for page in "backup.md", "backup-files.md":
        text = (HOWTO / page).read_text("utf-8")
        (settings,) = re.findall(r"^```toml\n(.*?)^```$", text, re.MULTILINE | re.DOTALL)
        (tmp_path / "pyesdb.toml").write_text(settings)
        shown.update(load(tmp_path / "pyesdb.toml", {}).explicit)
    assert shown == {each.name for each in SERVER if each.name.startswith(("backup_", "restore_"))}
