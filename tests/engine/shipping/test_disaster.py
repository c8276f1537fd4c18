"""`restore_if_empty` follows the line of restores, and never starts empty by mistake."""

import re
import shutil
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing
from datetime import datetime
from itertools import count
from pathlib import Path
from unittest.mock import Mock

import pytest

import pyesdb
from pyesdb import NewEvent, operations
from pyesdb.cli.options.first_start import FirstStart
from pyesdb.embedded.database import node_of
from pyesdb.engine.shipping import bases
from pyesdb.engine.shipping.shipper import Shipper
from pyesdb.operations.backup_catalog import identity_of, summarize
from pyesdb.runtime.telemetry.clock import now_us
from tests.support.cli.fixtures import run_here
from tests.support.server.tools import serving
from tests.support.shipping import Site, texts_in

pytestmark = pytest.mark.slow

NewDisk = Callable[[], pyesdb.Database]


class Killed(BaseException):
    """Stands for the end of the process."""


@pytest.fixture
def new_disk(site: Site, tmp_path: Path) -> Iterator[NewDisk]:
    """Opens empty directories. The site has backed up the stores `acme` and `zeta`."""
    site.write("zeta", "z")
    site.write("acme", "a")
    numbers = count()
    with ExitStack() as stack:
        yield lambda: stack.enter_context(
            pyesdb.open(tmp_path / f"disk-{next(numbers)}", durability="os")
        )


def continue_with(site: Site, db: pyesdb.Database, text: str) -> None:
    site.clock.move(seconds=10)
    db.store("acme").append("s", NewEvent("E", text.encode()))
    operations.ship(db, site.url)


def recover(site: Site, db: pyesdb.Database, database: str | None = None) -> list[str]:
    assert operations.restore_if_empty(db, site.url, database=database)
    return texts_in(db.store("acme"))


def interrupt_restore(site: Site, db: pyesdb.Database) -> None:
    def kill_after_acme(*_: int) -> None:
        if "acme" in db.list_stores():
            raise Killed

    with pytest.raises(Killed):
        operations.restore_if_empty(db, site.url, on_progress=kill_after_acme)
    assert "zeta" not in db.list_stores()


@pytest.mark.parametrize("names_the_first", [False, True])
def test_repeated_disasters_each_restore_the_latest_database(
    site: Site, new_disk: NewDisk, names_the_first: bool
) -> None:
    expected, wanted = ["a"], identity_of(site.db) if names_the_first else None
    for text in "bcd":
        operations.ship(new_disk(), site.url)  # a server has started empty by mistake
        db = new_disk()
        assert recover(site, db, wanted) == expected
        continue_with(site, db, text)
        expected.append(text)
        assert operations.restore_if_empty(db, site.url, database=wanted) is None


@pytest.mark.parametrize("other", ["staging", "second successor", "unrelated"])
def test_a_restore_asks_which_database_to_use_if_several_are_candidates(
    site: Site, new_disk: NewDisk, other: str
) -> None:
    first, second = new_disk(), new_disk()
    if other == "unrelated":
        first.create_store("acme")
    else:
        recover(site, first)
        recover(site, second)
    continue_with(site, first, "first")
    chosen = second if other == "second successor" else site.db
    site.shipper.close()
    continue_with(site, chosen, "chosen")
    db = new_disk()
    with pytest.raises(pyesdb.RequestError, match=f"--database.*{identity_of(chosen)} .3 stores"):
        operations.restore_if_empty(db, site.url)
    with pytest.raises(pyesdb.RequestError, match="no database 'typo'"):
        operations.restore_if_empty(db, site.url, database="typo")
    assert recover(site, db, identity_of(chosen)) == ["a", "chosen"]


def test_an_interrupted_restore_is_resumed(site: Site, new_disk: NewDisk) -> None:
    interrupt_restore(site, db := new_disk())
    with pytest.raises(pyesdb.RequestError, match="part of another backup"):
        operations.restore_if_empty(db, site.url + "-2")
    assert (recover(site, db), texts_in(db.store("zeta"))) == (["a"], ["z"])
    assert operations.restore_if_empty(db, site.url) is None


def test_a_restore_is_not_resumed_after_the_database_was_used(
    site: Site, new_disk: NewDisk
) -> None:
    interrupt_restore(site, db := new_disk())
    operations.ship(db, site.url)
    assert operations.restore_if_empty(db, site.url) is None
    assert "has not finished" in operations.backup_status(db).notices[0]
    assert operations.restore_if_empty(later := new_disk(), site.url)
    assert texts_in(later.store("zeta")) == ["z"]
    continue_with(site, db, "b")
    with pytest.raises(pyesdb.RequestError, match="unfinished"):
        operations.restore_if_empty(new_disk(), site.url)


def test_restoring_the_remaining_stores_one_by_one_completes_an_interrupted_restore(
    site: Site, new_disk: NewDisk
) -> None:
    site.write("omega", "o")
    interrupt_restore(site, db := new_disk())
    operations.ship(db, site.url)
    source, tested = identity_of(site.db), identity_of(db)
    for store_id in "default", "omega", "zeta":
        assert "has not finished" in operations.backup_status(db).notices[0]
        answer = run_here("backup", "test", "--from", site.url, "--database", tested)
        assert "has not finished" in answer.err
        operations.restore_store(db, store_id, url=site.url, database=source)
    continue_with(site, db, "b")
    assert not operations.backup_status(db).notices
    assert recover(site, new_disk()) == ["a", "b"]


def test_a_restore_finds_the_latest_database_after_the_first_folder_was_deleted(
    site: Site, new_disk: NewDisk, tmp_path: Path
) -> None:
    first, ids = identity_of(site.db), list[str]()
    for text in "bc":
        recover(site, db := new_disk())
        continue_with(site, db, text)
        ids.append(identity_of(db))
    assert run_here("backup", "databases", site.url).lines[1].endswith(f"continued by {ids[0]}")
    for command in (
        ("backup", "test"),
        ("store", "restore", "--dry-run", "--data", str(tmp_path / "x")),
    ):
        answer = run_here(*command, "--from", site.url)
        assert (answer.code, f"--database {ids[1]}" in answer.err) == (0, True)
    shutil.rmtree(site.bucket / first)
    assert recover(site, new_disk(), first) == ["a", "b", "c"]


def test_a_token_added_before_the_restore_is_kept_beside_the_restored_token(
    site: Site, new_disk: NewDisk, tmp_path: Path
) -> None:
    def digests(db: pyesdb.Database) -> dict[str, bytes]:
        summary = summarize(db)
        assert summary is not None
        return {token.name: token.digest for token in summary.tokens or ()}

    operations.add_token(site.db, "admin", stores=["*"], may=["admin"])
    site.shipper.ship()
    FirstStart(False, site.url, None, str(tmp_path / "token")).prepare(db := new_disk())
    own = digests(db)
    report = operations.restore_if_empty(db, site.url)
    assert report is not None
    assert not report.catalog.warnings
    assert digests(db) == own | {"admin-restored-1": digests(site.db)["admin"]}


def test_a_lost_pack_raises_corrupt_and_the_error_names_a_restorable_time(
    site: Site, new_disk: NewDisk
) -> None:
    site.shipper.close()
    for text in "bc":
        with pytest.MonkeyPatch.context() as patch:  # a pack is later than the start of its round
            patch.setattr("pyesdb.engine.shipping.packing.now_us", lambda: now_us() + 1000)
            continue_with(site, site.db, text)
    named = 0
    for pack in site.objects("pack.*")[:-1]:
        aside = pack.rename(site.data.with_name("aside"))
        for database in None, identity_of(site.db):
            with pyesdb.open(":memory:") as db, pytest.raises(pyesdb.Corrupt) as failure:
                operations.restore_if_empty(db, site.url, database=database)
            for time in re.findall(r"\S+Z$", str(failure.value)):
                named += 1
                assert not operations.verify_restore(
                    site.url, at=datetime.fromisoformat(time)
                ).errors
        errors = operations.verify_restore(site.url).errors.values()
        assert all(isinstance(error, pyesdb.Corrupt) for error in errors)
        aside.rename(pack)
    assert named


def test_a_failed_restore_suggests_starting_without_it_only_if_stores_were_restored(
    site: Site, new_disk: NewDisk, caplog: pytest.LogCaptureFixture
) -> None:
    site.objects("*.base.*", "zeta")[0].unlink()
    for url, has_stores in (site.url + "-unmounted", False), (site.url, True):
        with pytest.raises(pyesdb.PyesdbError):
            FirstStart(None, url, None, None).prepare(new_disk())
        assert ("serve only the stores that are restored" in caplog.messages[-1]) == has_stores


@pytest.mark.parametrize("backup_to", ["", "backups", "{}", "{}-staging"])
def test_a_server_resumes_an_unfinished_restore_wherever_it_backs_up(
    site: Site, new_disk: NewDisk, backup_to: str
) -> None:
    interrupt_restore(site, db := new_disk())
    FirstStart(None, backup_to.format(site.url), None, None).prepare(db)
    assert texts_in(db.store("zeta")) == ["z"]


def test_a_server_that_was_told_to_serve_a_part_never_resumes_the_restore(
    site: Site, new_disk: NewDisk
) -> None:
    interrupt_restore(site, db := new_disk())
    for choice in False, None:
        FirstStart(choice, site.url, None, None).prepare(db)
        assert "zeta" not in db.list_stores()


@pytest.mark.parametrize("is_in_trash", [False, True])
def test_a_start_does_not_bring_back_a_store_that_was_purged_since_the_restore_began(
    site: Site, new_disk: NewDisk, is_in_trash: bool
) -> None:
    interrupt_restore(site, db := new_disk())
    if is_in_trash:
        db.remove_store("acme")
    with pytest.raises(pyesdb.ErasureUnconfirmed, match="earlier backup"):
        db.remove_store("acme", purge=True)
    FirstStart(None, "", None, None).prepare(db)
    assert "acme" not in db.list_stores()


def test_a_server_restarts_without_the_bucket_from_which_a_client_has_restored_a_part(
    site: Site, new_disk: NewDisk
) -> None:
    site.objects("*.base.*", "zeta")[0].unlink()
    db = new_disk()
    token = operations.add_token(db, "ops", stores=["*"], may=["admin"])
    with serving(db) as server, pyesdb.open(server.url(token)) as client:
        assert "zeta" in operations.restore_database(client, site.url).errors
        client.store("acme").append("s", NewEvent("E", b"b"))
    site.bucket.rename(site.data.with_name("unreachable"))
    FirstStart(None, "", None, None).prepare(db)
    assert texts_in(db.store("acme")) == ["a", "b"]


def test_an_interrupted_restore_starts_again_if_the_database_is_still_empty(
    site: Site, new_disk: NewDisk
) -> None:
    db = new_disk()
    with pytest.raises(Killed):
        operations.restore_if_empty(db, site.url, on_progress=Mock(side_effect=Killed))
    operations.ship(db, site.url)
    interrupt_restore(site, db)
    assert (recover(site, db), texts_in(db.store("zeta"))) == (["a"], ["z"])


def test_a_newer_database_with_incomplete_base_backups_is_skipped(
    site: Site, new_disk: NewDisk
) -> None:
    def fail_for_zeta(*arguments: object) -> object:
        if "zeta" in repr(arguments[2]):
            raise pyesdb.DiskFull("The disk is failing.")
        return write_base(*arguments)  # pyright: ignore[reportArgumentType]

    recover(site, db := new_disk())
    with pytest.MonkeyPatch.context() as patch:
        write_base = bases.write_base
        patch.setattr(bases, "write_base", fail_for_zeta)
        with pytest.raises(pyesdb.Unavailable):
            operations.ship(db, site.url)
    recover(site, later := new_disk())
    assert texts_in(later.store("zeta")) == ["z"]


@pytest.mark.parametrize("damage", ["not mounted", "a file", "index", "pack", "log", "base"])
def test_an_unreadable_bucket_is_an_error(site: Site, new_disk: NewDisk, damage: str) -> None:
    if damage == "index":
        site.shipper.fold()
        site.write("acme", "b")
    lost = {
        "index": lambda: site.objects("index.*"),
        "pack": lambda: site.objects("pack.*")[:1],
        "log": lambda: site.objects("log"),
        "base": lambda: site.objects("*.base.*", "zeta"),
    }.get(damage, lambda: [site.bucket])()
    aside = {path: path.rename(site.data.with_name(f"aside-{path.name}")) for path in lost}
    if damage == "a file":
        site.bucket.touch()
    db = new_disk()
    for _ in range(2):
        with pytest.raises(pyesdb.PyesdbError):
            operations.restore_if_empty(db, site.url)
    for path, moved in aside.items():
        path.unlink(missing_ok=True)
        moved.rename(path)
    assert (recover(site, db)[0], texts_in(db.store("zeta"))) == ("a", ["z"])


def test_restore_if_empty_refuses_an_outdated_copy_of_the_directory(
    empty_site: Site, tmp_path: Path
) -> None:
    site = empty_site
    image = shutil.copytree(site.data, tmp_path / "image")
    site.write("acme", "a")
    with pyesdb.open(image) as db, pytest.raises(pyesdb.RequestError, match="outdated copy"):
        operations.restore_if_empty(db, site.url)


def test_a_lost_default_store_is_not_restored_from_an_earlier_database(
    site: Site, tmp_path: Path
) -> None:
    site.write("default", "a")
    with pyesdb.open(tmp_path / "new", durability="os") as db:
        assert operations.restore_if_empty(db, site.url)
        db.store("default").append("s", NewEvent("E", b"b"))
        operations.ship(db, site.url)
    shutil.rmtree(tmp_path / "new" / "stores" / "default")
    with pyesdb.open(tmp_path / "new", durability="os") as db:
        assert operations.restore_if_empty(db, site.url) is None
        operations.restore_store(db, "default")
        assert texts_in(db.store("default")) == ["a", "b"]


def test_a_restore_of_a_named_database_continues_past_a_take_back(
    site: Site, new_disk: NewDisk, tmp_path: Path
) -> None:
    wanted = identity_of(site.db)
    recover(site, db := new_disk(), wanted)
    continue_with(site, db, "b")
    with pyesdb.open(shutil.copytree(tmp_path / "disk-0", tmp_path / "copy")) as copy:
        continue_with(site, copy, "of the copy")
    operations.ship(db, site.url, take_back=True)
    continue_with(site, db, "c")
    assert recover(site, new_disk(), wanted) == ["a", "b", "c"]


def test_the_first_start_with_an_empty_bucket_warns_and_its_tokens_are_backed_up(
    empty_site: Site, caplog: pytest.LogCaptureFixture
) -> None:
    site = empty_site
    site.bucket.mkdir()
    assert operations.restore_if_empty(site.db, site.url) is None
    assert (caplog.records[-1].levelname, site.url in caplog.text) == ("WARNING", True)
    operations.add_token(site.db, "admin", stores=["*"], may=["admin"])
    site.shipper.ship()
    with pyesdb.open(":memory:") as db:
        assert operations.restore_if_empty(db, site.url)
        assert [token.name for token in operations.tokens(db)] == ["admin"]


def test_an_empty_cluster_warns_and_can_still_be_restored(
    site: Site, new_disk: NewDisk, caplog: pytest.LogCaptureFixture
) -> None:
    db = new_disk()
    site.clock.move(seconds=10)
    with closing(Shipper(node_of(db), site.url, is_empty=True)) as shipper:
        shipper.ship()
    (notice,) = operations.backup_status(db).notices
    assert (identity_of(site.db) in notice, notice in caplog.text) == (True, True)
    _, lost, empty = run_here("backup", "databases", site.url).lines
    assert ("3 stores: acme default zeta" in lost, empty.endswith("empty")) == (True, True)
    assert recover(site, db) == ["a"]
    operations.ship(db, site.url)
    assert not operations.backup_status(db).notices
    documents = run_here("backup", "databases", site.url, "--json").documents
    assert [each["continued_by"] for each in documents] == [[identity_of(db)], []]


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ("--restore-if-empty", "needs --backup-to"),
        ("--restore-if-empty --backup-to backups", "needs --backup-to"),
        ("--database x", "--database needs"),
        ("--database x --backup-to file:///unused --no-restore-if-empty", "--database needs"),
    ],
)
def test_serve_refuses_inconsistent_restore_options(
    tmp_path: Path, options: str, reason: str
) -> None:
    answer = run_here("serve", "--data", str(tmp_path / "data"), *options.split())
    assert (answer.code, reason in answer.err, (tmp_path / "data").exists()) == (2, True, False)


def test_a_cluster_node_refuses_restore_if_empty(tmp_path: Path) -> None:
    (secret := tmp_path / "secret").write_text("s" * 40)
    secret.chmod(0o600)
    node = "--cluster", "shop", "--node", "a", "--nodes", "a=127.0.0.1:1", "--cluster-secret-file"
    backup = "--restore-if-empty", "--backup-to", tmp_path.as_uri()
    answer = run_here("serve", "--data", str(tmp_path / "data"), *node, str(secret), *backup)
    assert (answer.code, "node refuses" in answer.err) == (2, True), answer
