"""Where a database lies: the home directory, new directories, file systems that are not local."""

import os
import sys
from pathlib import Path
from typing import Any

import pytest

import pyesdb
from pyesdb.engine.sqlite import files
from pyesdb.platform import mounts


@pytest.fixture
def home(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """A home directory, seen from a working directory beside it."""
    (tmp_path / "house").mkdir()
    (tmp_path / "here").mkdir()
    monkeypatch.setenv("HOME", str(tmp_path / "house"))
    monkeypatch.chdir(tmp_path / "here")
    return tmp_path / "house"


def make(place: Path, event_type: str) -> None:
    with pyesdb.open(place) as db:
        db.store().append("s", pyesdb.NewEvent(event_type))


def first_type(target: Any = None) -> str:
    with pyesdb.open(target) as db:
        return db.store().read("s").first().type


def test_a_tilde_is_the_home_directory(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("PYESDB_DATA_DIR", "~/shop")
    pyesdb.open().close()
    pyesdb.open("~/other").close()
    pyesdb.open(Path("~/third")).close()
    assert sorted(path.name for path in home.iterdir()) == ["other", "shop", "third"]
    assert os.listdir() == []


@pytest.mark.parametrize("place", ["$HOME/shop", "${HOME}/shop", "$HOME"])
def test_an_unexpanded_variable_creates_no_directory(home: Path, place: str) -> None:
    with pytest.raises(pyesdb.InvalidTarget, match=r"variable HOME.* or ~"):
        pyesdb.open(place)
    assert os.listdir() == []
    make(Path(place).absolute(), "Old")  # as early releases did
    assert first_type(place) == "Old"
    pyesdb.open("$data").close()


def test_a_database_in_a_directory_called_tilde_still_opens(home: Path) -> None:
    make(Path("./~/shop").absolute(), "Old")
    with pytest.warns(UserWarning, match=r"mv .*/here/~/shop.* .*/house/shop"):
        assert first_type("~/shop") == "Old"
    assert not (home / "shop").exists()


def test_an_ambiguous_tilde_path_names_both_candidates(home: Path) -> None:
    make(Path("./~/shop").absolute(), "Old")
    make(home / "shop", "New")
    with pytest.raises(pyesdb.InvalidTarget, match=r"/house/shop or .*/here/~/shop"):
        pyesdb.open("~/shop")
    assert first_type(home / "shop") == "New"


def test_the_path_of_a_config_file_may_start_with_a_tilde(home: Path) -> None:
    (home / "pyesdb.toml").write_text("timeout = 7\n")
    with pyesdb.open("data", config="~/pyesdb.toml") as db:
        assert db.get_store_config("default").timeout == 7


def test_every_new_directory_is_synced(home: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    synced: list[Path] = []
    real = files.sync
    monkeypatch.setattr(files, "sync", lambda path: (synced.append(Path(path)), real(path)))
    pyesdb.open("new/a/b/data").close()
    here = Path.cwd().resolve()
    assert {here, here / "new", here / "new/a", here / "new/a/b"} <= set(synced)


# -- file systems

MOUNTED = ["virtiofs", "fuse.grpcfuse", "fuse.rclone", "vboxsf", "fakeowner", "gpfs"]


@pytest.fixture
def mounted(home: Path, monkeypatch: pytest.MonkeyPatch) -> Any:
    """Says that the working directory is a mount of some kind."""

    def mount(kind: str) -> None:
        here = str(Path.cwd().resolve()).replace(" ", "\\040")
        table = f"/dev/vda / ext4 rw 0 0\nhost {here} {kind} rw 0 0\n"
        real = Path.read_text

        def read_text(self: Path, *args: Any, **more: Any) -> str:
            return table if str(self) == "/proc/self/mounts" else real(self, *args, **more)

        monkeypatch.setattr(Path, "read_text", read_text)
        monkeypatch.setattr(sys, "platform", "linux")

    return mount


@pytest.mark.parametrize("kind", ["nfs4", "9p", *MOUNTED])
def test_no_database_is_created_on_a_shared_file_system(mounted: Any, kind: str) -> None:
    mounted(kind)
    with pytest.raises(pyesdb.UnsafeFileSystem, match="PYESDB_FILE_SYSTEM=any"):
        pyesdb.open("data")
    assert os.listdir() == []


@pytest.mark.parametrize("kind", ["ext4", "overlay", "fuse.fuse-overlayfs", "fuseblk"])
def test_local_file_systems_are_accepted(mounted: Any, kind: str) -> None:
    mounted(kind)
    pyesdb.open("data").close()


def test_an_existing_database_on_a_shared_file_system_opens_with_a_warning(mounted: Any) -> None:
    make(Path("data"), "Old")
    mounted("virtiofs")
    with pytest.warns(RuntimeWarning, match="locks and fsync are not reliable"):
        assert first_type("data") == "Old"
    mounted("nfs")  # refused from the first release on
    with pytest.raises(pyesdb.UnsafeFileSystem):
        pyesdb.open("data")


@pytest.mark.parametrize("kind", ["virtiofs", "nfs"])
def test_a_setting_allows_any_file_system(
    mounted: Any, monkeypatch: pytest.MonkeyPatch, kind: str
) -> None:
    mounted(kind)
    pyesdb.open("data", config={"file_system": "any"}).close()
    monkeypatch.setenv("PYESDB_FILE_SYSTEM", "any")
    pyesdb.open("data").close()


def test_an_unknown_value_of_the_setting_is_refused() -> None:
    with pytest.raises(pyesdb.InvalidConfig, match='"local" or "any"'):
        pyesdb.open("data", config={"file_system": "nfs"})  # type: ignore[arg-type]


@pytest.mark.parametrize(("kind", "local"), [("apfs", True), ("smbfs", False), ("macfuse", False)])
def test_the_file_system_is_detected_on_macos(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, kind: str, local: bool
) -> None:
    class Library:
        """The C library of macOS, as far as it is asked."""

        def __init__(self, *_: Any, **__: Any) -> None: ...

        def statfs(self, path: bytes, answer: Any) -> int:
            assert os.path.exists(path)
            answer[64:68] = (0x1000 * local).to_bytes(4, sys.byteorder)
            answer[72 : 72 + len(kind)] = kind.encode()
            return 0

    monkeypatch.setattr(sys, "platform", "darwin")
    monkeypatch.setattr(mounts.ctypes, "CDLL", Library)
    found = mounts.find_file_system(tmp_path / "not" / "there")
    assert found == mounts.FileSystem(kind, not local)
