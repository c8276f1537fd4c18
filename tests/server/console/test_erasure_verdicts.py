"""Python, the command line, HTTP and the console give the same verdict on an erasure."""

from collections.abc import Callable
from contextlib import closing
from typing import NamedTuple

import httpx
import pytest

import pyesdb
from pyesdb import operations
from pyesdb.engine.node import staging
from pyesdb.server.calls.shared import ServiceOptions
from tests.support.cli.fixtures import run_here
from tests.support.server.console import browser
from tests.support.server.tools import Serving
from tests.support.shipping import Site, bucket_content, empty_site, files_in

pytestmark = pytest.mark.slow

__all__ = ["empty_site"]
DONE, UNCONFIRMED, REFUSED = "done", "unconfirmed", "refused"
CALLS = "purge", "erase", "keep backups"


class Access(NamedTuple):
    site: Site
    port: int
    token: str


def call_python(access: Access, call: str) -> str:
    try:
        if call == "purge":
            access.site.db.remove_store("acme", purge=True)
        else:
            access.site.db.erase_from_trash("acme", keep_backups=call == "keep backups")
    except pyesdb.ErasureUnconfirmed:
        return UNCONFIRMED
    except pyesdb.ConflictError:
        return REFUSED
    return DONE


def call_command(access: Access, call: str) -> str:
    words = {
        "purge": ["remove", "acme", "--purge"],
        "erase": ["erase", "acme"],
        "keep backups": ["erase", "acme", "--keep-backups"],
    }
    answer = run_here("store", *words[call], "--yes", "--data", str(access.site.data))
    assert ("not confirmed" in answer.out) == (answer.code == 1)
    return {0: DONE, 1: UNCONFIRMED, 4: REFUSED}[answer.code]


def call_http(access: Access, call: str) -> str:
    paths = {
        "purge": "stores/acme?purge=true",
        "erase": "trash/acme",
        "keep backups": "trash/acme?keep_backups=true",
    }
    answer = httpx.delete(
        f"http://127.0.0.1:{access.port}/api/v1/{paths[call]}",
        headers={"Authorization": f"Bearer {access.token}"},
        trust_env=False,
        timeout=60,
    )
    return {204: DONE, 504: UNCONFIRMED, 409: REFUSED}[answer.status_code]


def call_console(access: Access, call: str) -> str:
    address = "/trash/purge?id=acme" if call == "purge" else "/trash/erase?id=acme"
    checked = {"keep_backups": "on"} if call == "keep backups" else {}
    with browser(access.port, access.token) as user:
        page = user.act(address, typed_name="acme", **checked)
    if page.errors:
        return REFUSED
    if "is not finished" in page.text:
        return UNCONFIRMED
    assert ("Purged acme" if call == "purge" else "Erased the store acme") in page.text
    return DONE


def prepare(site: Site, state: str, patch: pytest.MonkeyPatch) -> None:
    """Put the store "acme" into the trash. No shipper runs, so each call ships by itself."""
    site.write("acme", "needle")
    if state == "copy":
        site.db.copy_store("acme", "ticket")
    site.db.remove_store("acme")
    site.shipper.ship()
    site.shipper.close()
    if state == "bucket away":
        site.bucket.rename(site.bucket.with_name("away"))
        site.bucket.touch()
    elif state == "earlier folder":
        operations.stop_shipping(site.db)
    elif state == "node silent":
        patch.setattr(staging, "wait_for_drafts", lambda *_: False)


VERDICTS = {
    "all reachable": (DONE, DONE, DONE),
    "copy": (REFUSED, DONE, DONE),
    "bucket away": (UNCONFIRMED, UNCONFIRMED, DONE),
    "earlier folder": (UNCONFIRMED, UNCONFIRMED, DONE),
    "node silent": (UNCONFIRMED, UNCONFIRMED, UNCONFIRMED),
}
"""For each state, the verdicts of `CALLS`."""


@pytest.mark.parametrize("interface", [call_python, call_command, call_http, call_console])
@pytest.mark.parametrize("call", CALLS)
@pytest.mark.parametrize("state", VERDICTS)
def test_each_interface_gives_the_same_verdict(
    empty_site: Site,
    monkeypatch: pytest.MonkeyPatch,
    state: str,
    call: str,
    interface: Callable[[Access, str], str],
) -> None:
    site = empty_site
    token = operations.add_token(site.db, "ops", stores=["*"], may=["admin"])
    prepare(site, state, monkeypatch)
    with closing(Serving(site.db, ServiceOptions({}))) as server:
        verdict = interface(Access(site, server.port, token), call)
    assert verdict == VERDICTS[state][CALLS.index(call)]
    assert bool(site.db.trash()) == (verdict == REFUSED)
    if verdict == DONE and state == "all reachable":
        assert not any(b"needle" in data for data in files_in(site.data).values())
        assert (b"needle" in bucket_content(site.bucket)) == (call == "keep backups")
