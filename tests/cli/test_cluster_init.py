"""`pyesdb cluster init`: what it writes, and what a later run changes."""

import codecs
import shutil
import stat
import sys
from datetime import UTC, datetime, timedelta
from pathlib import Path
from typing import Any

import msgspec
import pytest

from pyesdb.client.address import parse
from pyesdb.cluster import node_folders
from pyesdb.cluster.certificates import Tls, check_tls
from pyesdb.cluster.members import parse_members
from pyesdb.config.load import load
from tests.support.cli.command_tree import ANSWERS
from tests.support.cli.fixtures import run_here
from tests.support.cluster.authority import Authority
from tests.support.cluster.folders import NODE_FILES, check_node, init, read_files

THREE = "a=A.example.com,b=192.0.2.2:3115:3116,c=[2001:db8::3]"
FIVE = f"{THREE},d=d.example.com,e=e_1"


@pytest.fixture
def shop(tmp_path: Path) -> Path:
    init(tmp_path / "shop", "--nodes", THREE)
    return tmp_path / "shop"


def changes(folder: Path, *options: str) -> set[str]:
    """Run the command, and return the files that differ afterwards."""
    before = read_files(folder)
    (document,) = init(folder, *options).documents
    after = read_files(folder)
    changed = {name for name in {*before, *after} if before.get(name) != after.get(name)}
    reported = {f"{node['name']}/{name}" for node in document["nodes"] for name in node["written"]}
    assert reported == {name for name in changed if "/" in name}
    return changed


def refusal(folder: Path, *options: str) -> str:
    """Run the command, which must change nothing, and return its error message."""
    before = read_files(folder.parent)
    message = init(folder, *options, code=2).error["message"]
    assert read_files(folder.parent) == before
    return message


def test_a_node_folder_is_self_contained_and_can_be_moved(shop: Path, tmp_path: Path) -> None:
    secret = (shop / "cluster.secret").read_text()
    moved = [shutil.move(shop / node, tmp_path / f"machine {node}") for node in "abc"]
    shutil.rmtree(shop)
    for folder in map(Path, moved):
        assert sorted(read_files(folder)) == NODE_FILES
        assert check_node(folder) > datetime.now(UTC) + timedelta(days=364)
        table = load(folder / "pyesdb.toml", {}).serve
        assert Path(table["cluster_secret_file"]).read_text() == secret
        assert (table["cluster"], Path(table["data"])) == ("shop", folder / "data")


def test_each_private_key_is_stored_in_exactly_one_file(shop: Path) -> None:
    files = read_files(shop)
    keys = {name: content for name, content in files.items() if b"PRIVATE KEY" in content}
    assert sorted(keys) == ["a/node.key", "b/node.key", "c/node.key", "ca.key"]
    assert len(set(keys.values())) == 4


@pytest.mark.skipif(sys.platform == "win32", reason="Windows has no file modes")
def test_only_the_owner_can_read_the_files(shop: Path) -> None:
    modes = {
        (path.is_dir(), stat.S_IMODE(path.stat().st_mode)) for path in [shop, *shop.rglob("*")]
    }
    assert modes == {(True, 0o700), (False, 0o600)}


def test_the_printed_address_lists_all_nodes_and_the_certificate_authority(tmp_path: Path) -> None:
    folder = tmp_path / "a & b@c+d?é"
    answer = init(folder, "--nodes", THREE, "--cluster", "shop")
    (document,) = answer.documents
    msgspec.convert(document, ANSWERS["cluster init"])
    address = parse(document["url"])
    assert address.hosts == (("a.example.com", 2115), ("192.0.2.2", 3115), ("2001:db8::3", 2115))
    assert address.tls_ca == str(folder / "ca.pem")
    assert Path(document["token_file"]).read_text().strip() not in answer.out


def test_a_repeated_run_changes_nothing_and_needs_no_key(shop: Path) -> None:
    assert changes(shop, "--nodes", THREE) == set()
    (shop / "ca.key").unlink()
    assert changes(shop) == set()
    assert "no certificate can be signed" in refusal(shop, "--renew")


@pytest.mark.slow
@pytest.mark.parametrize("options", [("--nodes", THREE), ("--nodes", FIVE, "--renew")])
def test_a_run_that_was_interrupted_at_any_file_is_completed(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, options: tuple[str, ...]
) -> None:
    write, remaining = node_folders.write_private, [0]

    def write_some(path: Path, *arguments: Any, **keywords: Any) -> None:
        if remaining[0] == 0:
            path.with_name(f".pyesdb.{path.name}.0").write_text("half")
            raise KeyboardInterrupt
        remaining[0] -= 1
        write(path, *arguments, **keywords)

    for count in range(100):
        folder, remaining[0] = tmp_path / str(count) / "shop", count
        if "--renew" in options:
            init(folder, "--nodes", THREE)
        with monkeypatch.context() as patch:
            patch.setattr(node_folders, "write_private", write_some)
            if run_here("cluster", "init", str(folder), *options).code == 0:
                break
        replaced = set(read_files(folder)) & changes(folder, *options)
        assert not [name for name in replaced if name.endswith((".key", ".secret"))]
        for member in parse_members(options[1]):
            check_node(folder / member.name, ca=folder / "ca.pem")
    assert 15 < count < 99


def test_a_secret_that_another_run_has_just_written_is_kept(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    write, secret = node_folders.write_private, tmp_path / "shop" / "cluster.secret"

    def write_second(path: Path, *arguments: Any, **keywords: Any) -> None:
        if path == secret:
            path.write_text("the secret of the other run")
        write(path, *arguments, **keywords)

    with monkeypatch.context() as patch:
        patch.setattr(node_folders, "write_private", write_second)
        init(secret.parent, "--nodes", THREE, code=2)
    init(secret.parent)
    assert (secret.parent / "a" / "cluster.secret").read_text() == "the secret of the other run\n"


def test_added_nodes_get_folders_and_edited_settings_stay(shop: Path) -> None:
    settings = shop / "a" / "pyesdb.toml"
    edited = f'max_stores = 7\n{settings.read_text()}zone = "rack-1"  # by the door\n'
    settings.write_bytes(codecs.BOM_UTF8 + edited.replace("\n", "\r\n").encode())
    assert changes(shop) == set()
    assert changes(shop, "--nodes", FIVE) == {
        "cluster.json",
        *[f"{node}/pyesdb.toml" for node in "abc"],
        *[f"{node}/{name}" for node in "de" for name in NODE_FILES],
    }
    loaded = load(settings, {})
    assert (loaded.get("max_stores"), loaded.serve["zone"]) == (7, "rack-1")
    assert parse_members(loaded.serve["nodes"]) == parse_members(FIVE)
    assert "# by the door" in settings.read_text()
    check_node(shop / "e", ca=shop / "a" / "ca.pem")


def test_the_folders_of_removed_nodes_stay(shop: Path) -> None:
    init(shop, "--nodes", FIVE)
    assert init(shop, "--nodes", THREE).err.count("is not in the list of nodes") == 2
    assert sorted(read_files(shop / "d")) == NODE_FILES


def test_a_list_with_other_names_causes_a_warning_that_names_the_commands(tmp_path: Path) -> None:
    advice = "run `pyesdb cluster add` or `pyesdb cluster remove`"
    shop = tmp_path / "shop"
    assert advice not in init(shop, "--nodes", THREE).err
    assert advice not in init(shop, "--nodes", THREE.replace("3115", "4115")).err
    assert advice in init(shop, "--nodes", FIVE).err
    assert advice in init(shop, "--nodes", THREE).err


def test_a_new_address_gets_a_certificate(shop: Path) -> None:
    changed = changes(shop, "--nodes", THREE.replace("192.0.2.2", "b.example.com"))
    assert changed == {"cluster.json", "b/node.pem", *[f"{node}/pyesdb.toml" for node in "abc"]}
    check_node(shop / "b", host="b.example.com")


def test_additional_host_names_survive_a_certificate_renewal(shop: Path) -> None:
    init(shop, "--name", "events.example.com", "--name", "2001:db8::9")
    init(shop, "--renew")
    for host in ("", "events.example.com", "2001:db8::9"):
        check_node(shop / "b", host=host)


def test_a_host_name_that_is_dropped_from_the_certificates_is_reported(shop: Path) -> None:
    assert init(shop, "--name", "old.example.com").err == ""
    assert init(shop, "--name", "OLD.example.com", "--name", "new.example.com").err == ""
    warnings = init(shop, "--name", "new.example.com").err
    assert "no longer name OLD.example.com" in warnings
    assert "new.example.com" not in warnings


def test_renewal_replaces_only_the_certificates(tmp_path: Path) -> None:
    shop = tmp_path / "shop"
    init(shop, "--nodes", THREE, "--valid-for", "2d")
    assert init(shop).err.count("--renew replaces it") == 3
    assert changes(shop, "--renew") == {f"{node}/node.pem" for node in "abc"}
    assert check_node(shop / "a") > datetime.now(UTC) + timedelta(days=364)
    assert init(shop).err == ""


def test_old_and_renewed_certificates_are_valid_under_both_versions_of_the_authority(
    shop: Path, tmp_path: Path
) -> None:
    old = shutil.copytree(shop, tmp_path / "old")
    assert "to all clients" in init(shop, "--renew", "--valid-for", "4000d").err
    assert check_node(shop / "a") > datetime.now(UTC) + timedelta(days=3999)
    check_node(shop / "a", ca=old / "ca.pem")
    check_node(old / "a", ca=shop / "ca.pem")


def test_a_deleted_key_or_secret_is_generated_again(shop: Path) -> None:
    (shop / "a" / "node.key").unlink()
    assert changes(shop) == {"a/node.key", "a/node.pem"}
    check_node(shop / "a")
    copies, former = list(shop.rglob("cluster.secret")), (shop / "cluster.secret").read_text()
    for path in copies:
        path.unlink()
    init(shop)
    (secret,) = {path.read_text() for path in copies}
    assert secret != former


@pytest.mark.slow
def test_an_authority_from_openssl_is_adopted_and_gets_its_key_usage(tmp_path: Path) -> None:
    authority = Authority(tmp_path / "shop", has_key_usage=False)
    shop, former = authority.ca.parent, authority.sign("former", "DNS:former.example.com")
    (shop / "cluster.secret").write_text("the secret that the cluster has")
    changed = changes(shop, "--nodes", THREE)
    assert changed & {"ca.key", "ca.pem", "cluster.secret"} == {"ca.pem"}
    check_node(shop / "a")
    assert not check_tls(Tls(*former, shop / "a" / "ca.pem"), "former.example.com").warnings


@pytest.mark.parametrize(
    ("name", "content", "reason"),
    [
        ("cluster.secret", None, "would not match the nodes"),
        ("cluster.secret", b"short", "at least 16"),
        ("cluster.secret", b"\xff\xfd", "not text"),
        ("b/cluster.secret", b"the secret of another cluster", "differs from"),
        ("ca.pem", None, "would not trust"),
        ("ca.pem", b"", "one self-signed certificate"),
        ("ca.pem", "a/node.pem", "one self-signed certificate"),
        ("ca.key", b"damaged", "not an EC or RSA key"),
        ("ca.key", "a/node.key", "is not the key of"),
        ("c/node.key", b"", "not an EC or RSA key"),
        ("c/pyesdb.toml", b"[serve", "not valid TOML"),
        ("c/pyesdb.toml", b"serve = 1", "lacks the line"),
        ("c/pyesdb.toml", b"[serve]", "lacks the line"),
        ("cluster.json", b"[]", "is damaged"),
    ],
)
def test_a_missing_or_damaged_file_stops_the_run(
    shop: Path, name: str, content: bytes | str | None, reason: str
) -> None:
    if content is None:
        (shop / name).unlink()
    elif isinstance(content, str):
        shutil.copy(shop / content, shop / name)
    else:
        (shop / name).write_bytes(content)
    assert reason in refusal(shop, "--nodes", FIVE)


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        ((), "List its nodes"),
        (("--nodes", ""), "not a valid node"),
        (("--nodes", "a=x,b=y"), "use 1 or 3 nodes"),
        (("--nodes", "../a=x"), "must match"),
        (("--nodes", "a=localhost,b=y,c=z"), "only from the same machine"),
        (("--nodes", "a=x.example.com."), "cannot name"),
        (("--nodes", "a=192.0.2.256"), "cannot name"),
        (("--nodes", "a=[fe80::1%eth0]"), "cannot name"),
        (("--nodes", "a=x", "--name", "bücher.example"), "cannot name"),
        (("--nodes", "a=x", "--name", "x:443"), "cannot name"),
        (("--nodes", "a=x", "--cluster", "My Shop"), "must match"),
        (("--nodes", "a=x", "--cluster", ""), "is empty"),
        (("--nodes", "a=x", "--valid-for", "365"), "has no unit"),
        (("--nodes", "a=x", "--valid-for", "12m"), "minutes or months"),
    ],
)
def test_bad_options_create_nothing(tmp_path: Path, options: tuple[str, ...], reason: str) -> None:
    assert reason in refusal(tmp_path / "shop", *options)
    assert not (tmp_path / "shop").exists()


def test_the_wrong_folder_or_list_is_refused(shop: Path) -> None:
    assert "cannot be renamed" in refusal(shop, "--cluster", "other")
    assert "omits most nodes" in refusal(shop, "--nodes", "a=moved.example.com")
    assert "has other files" in refusal(shop / "a", "--nodes", THREE)
    assert "is not a folder" in refusal(shop / "ca.pem", "--nodes", THREE)


def test_the_error_for_a_missing_package_names_the_extra(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setitem(sys.modules, "cryptography", None)
    assert "pyesdb[cluster-init]" in refusal(tmp_path / "shop", "--nodes", THREE)


@pytest.mark.parametrize(
    ("options", "restart", "reload"),
    [
        ((THREE.replace("192.0.2.2", "192.0.2.9"),), False, False),
        ((THREE.replace("3115", "4115"),), False, False),
        ((THREE.replace("192.0.2.2", "192.0.2.9"), "--renew"), False, True),
        ((THREE.replace("192.0.2.2", "192.0.2.9").replace("::3", "::9"),), True, False),
        ((FIVE,), True, False),
    ],
)
def test_the_other_nodes_need_no_restart_for_the_new_address_of_a_minority(
    shop: Path, options: tuple[str, ...], restart: bool, reload: bool
) -> None:
    output = run_here("cluster", "init", str(shop), "--nodes", *options).out
    assert ("restart these nodes" in output, "SIGHUP" in output) == (restart, reload)
    assert ("folder of node b" in output and "need no restart" in output) != restart
