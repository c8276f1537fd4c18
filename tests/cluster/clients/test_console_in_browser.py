"""The console in Chromium, behind a load balancer that sends each request to another node."""

import re
from zoneinfo import ZoneInfo

import pytest

import pyesdb
from pyesdb import operations
from tests.support.cluster.fixtures import SECRET
from tests.support.cluster.serving import Cluster
from tests.support.server.chromium import chromium, tab
from tests.support.server.reverse_proxy import proxy

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]


@pytest.mark.long
def test_a_form_keeps_its_input_and_its_zone_on_every_node(cluster: Cluster) -> None:
    cluster.start()
    ports = [member.port for member in cluster.members.values()]
    with (
        pyesdb.open(cluster.url("a").replace("//", f"//{SECRET}@"), timeout=60) as db,
        proxy(*ports) as root,
        chromium() as browser,
        tab(browser, root, timezone_id="Asia/Tokyo") as user,
    ):
        store = db.create_store("acme")
        token = operations.add_token(db, "operator", stores=["*"], may=["manage"])
        user.log_in(token)
        user.open("/stores/acme")
        user.press("Append")
        user.see("dialog .sheet")
        user.fill("Stream", "order-1")
        user.fill("Type", "Placed")
        user.page.context.clear_cookies(name=re.compile("session"))
        user.press("Append")
        user.see(".sheet .error", "nothing was stored")
        user.fill("Access token", token)
        user.press("Log in")
        user.see(".sheet .error", "Send the form again")
        assert store.stats().events == 0
        user.press("Append")
        user.see("#event-1", "Placed")
        [event] = store.read("order-1")

        local = event.created.astimezone(ZoneInfo("Asia/Tokyo"))
        store.append("order-1", pyesdb.NewEvent("Paid"))
        user.see("#event-2", "Paid")
        user.press("As of now")
        user.fill("Show the store as it was at", f"{local:%Y-%m-%d %H:%M:%S.%f}")
        user.press("Show")
        user.page.wait_for_url("**as_of=*%2B09:00*")
        user.page.locator("#event-2").wait_for(state="detached")
        user.see("#event-1", f"{local:%H:%M}")
