"""Nothing that the latest release published is gone. Additions are free."""

import os
import re
import subprocess
import sys

import pytest

from tests.support.surface import published
from tests.support.surface.spec import load_surface
from tests.support.versions.fixtures import LATEST, Sources

pytestmark = [pytest.mark.slow, pytest.mark.smoke]

CHANGED_SIGNATURES = [
    # the copy of a store with subscriptions starts frozen by default
    "Database.copy_store: frozen=False",
    "Database.restore_backup: frozen=False",
    # by default, a decider refuses a state whose only record is an outdated snapshot
    "Decider.__init__: complete=False",
    # a recovery from the trash repeats later erasures
    "ScavengeResult: kept_by_trash",
    # a new reader gets no deleted or expired events by default
    "Store.consume: hidden=True",
    "Store.follow: hidden=True",
    "Store.read_all: hidden=True",
    # a cluster's reads are linearizable by default
    *(f"Store.{name}: consistency='local'" for name in ("read", "read_all", "sql")),
]
_REBUILDERS = [
    *(f"projections.{api}{name}" for api in ("Async", "") for name in ("Projection", "Projector")),
    "worker.AsyncWorker",
    "worker.Worker",
]
CHANGED_FACTS = [
    # no rebuild cascades into rows that the events cannot bring back
    "command work: --allow-cascade",
    *(f"pyesdb.{name}.rebuild: allow_cascade" for name in _REBUILDERS),
    *(f"pyesdb.{name}.rebuild: allow_cascade=False" for name in _REBUILDERS),
    # a transfer keeps `created` and versions by default
    *(f"pyesdb.transfer.{name}_events: keep_versions=False" for name in ("copy", "import")),
    *(f"pyesdb.transfer.{name}_events: keep_created=False" for name in ("copy", "import")),
    "pyesdb.transfer.import_tenants: keep_created=False",
    # a file that may be escaped is refused until the caller decides
    "pyesdb.transfer.import_events: escaped=False",
    "pyesdb.transfer.import_tenants: escaped=False",
    # the copy of a store with subscriptions starts frozen by default
    "pyesdb.operations.restore_store: frozen=False",
    # outdated rows are rebuilt by default
    "pyesdb.projections.AsyncProjection: auto_rebuild=False",
    "pyesdb.projections.Projection: auto_rebuild=False",
    # a recovery from the trash repeats later erasures
    "json backup erase: kept_by_trash:boolean",
    "json store scavenge: kept_by_trash:boolean",
    *(
        f"pyesdb.operations.explain_trashed_copies: {fact}"
        for fact in ("", "db", "db@1", "store_id", "store_id@2")
    ),
]
"""Both lists have what has changed on purpose. CHANGELOG.md gives the upgrade step of each."""
UNDOCUMENTED = re.compile(
    r"Projection(\.|: )(check_auto_rebuild|class_names|peers|removes_one_store|reset_hook)"
    r"|Projection(\.|: )(unattended|warned_)"
    r"|Export(\.|: )(after_storing|suggest: has_times)"
)
"""Members that only other packages of PyESDB have used, and that the manual has never listed."""
PRINT_FACTS = """
from tests.support.surface import published
print(published.written(published.facts()), end="")
"""


def test_the_interface_has_every_name_of_the_release(sources: Sources) -> None:
    file = sources(LATEST).parent / "tests/support/surface/api.pyi"
    before = published.of_interface(load_surface(str(file)))
    lost = published.lost(before, published.of_interface(load_surface()))
    assert lost == sorted(CHANGED_SIGNATURES)


def test_modules_commands_settings_and_json_have_every_name_of_the_release(
    sources: Sources,
) -> None:
    before = subprocess.check_output(
        [sys.executable, "-c", PRINT_FACTS],
        cwd=sources(LATEST).parent,
        env={**os.environ, "PYTHONPATH": str(sources(LATEST))},
        text=True,
    )
    assert "command cluster status:" in before
    lost = published.lost(published.read(before), published.facts())
    assert {fact for fact in lost if not UNDOCUMENTED.search(fact)} == set(CHANGED_FACTS)
