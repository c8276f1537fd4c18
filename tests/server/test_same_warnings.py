"""Every interface reports the same warnings for the same operation."""

import asyncio
import inspect
import json
import logging
from collections.abc import Callable, Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any, NamedTuple

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.api import empty_selections
from pyesdb.api.operation_warnings import collect_warnings
from pyesdb.server.http.routes import reading
from tests.support.cli.fixtures import run_here
from tests.support.operation_examples import EXAMPLES, Example
from tests.support.server.console import Page, browser, fields_of
from tests.support.server.http import http_client
from tests.support.server.route_examples import BY_NAME
from tests.support.server.tools import serving

FAR = 20_300_131


class Case(NamedTuple):
    """An operation, a part of each of its warnings, and its form in the console, if it has one."""

    example: Example
    warns: tuple[str, ...] = ()
    form: tuple[str, dict[str, str]] | None = None


def in_store(method: str, *values: Any, **options: Any) -> Callable[[Any, str, Path], Any]:
    return lambda find, store, _: getattr(find(store), method)(*values, **options)


def copy(target: str, flags: str = "", **options: Any) -> Example:
    return Example(
        "copy_store", f"store copy STORE {target} {flags}", "copy_store",
        {"json": {"to": target, **options}},
        lambda run, store, _: run(store, target.replace("ID", store), **options),
    )  # fmt: skip


def of_store(route: str, command: str, call: Any, store: str = "ID", **http: Any) -> Example:
    return Example("store", command, route, http, call, store)


BY_METHOD = {example.method: example for example in EXAMPLES}
COPIES = "Store ID-a shares", "Store ID-b shares", "Store ID-c shares"
_NAME = {"name": "mail"}
CASES = (
    Case(BY_METHOD["backup_store"]),
    Case(BY_METHOD["restore_backup"], (), ("/restore", {"id": "STORE", "frozen": ""})),
    Case(
        copy("ID-a", "--no-frozen", frozen=False), (),
        ("/stores/ID/copy", {"id": "ID-a", "frozen": ""}),
    ),
    Case(copy("ID-b", "--frozen", frozen=True), (), ("/stores/ID/copy", {"id": "ID-b"})),
    Case(
        copy("ID-c", "--frozen --as-of 3", frozen=True, as_of=3), (),
        ("/stores/ID/copy", {"id": "ID-c", "as_of": "3"}),
    ),
    Case(
        of_store(
            "recover_stream", "stream recover s --store STORE", in_store("recover_stream", "s"),
            "ID-a", params={"stream": "s"},
        ),
        ("lost 1 snapshot",),
        ("/stores/STORE/stream/recover?name=s", {}),
    ),
    Case(
        of_store("scavenge_store", "store scavenge STORE", in_store("scavenge")),
        ("still need hidden events: mail", "Store ID-restored shares", *COPIES),
        ("/stores/STORE/scavenge", {}),
    ),
    Case(BY_METHOD["remove_store"]._replace(store="ID-restored")),
    Case(
        of_store("scavenge_store", "store scavenge STORE", in_store("scavenge")),
        ("still need hidden events", "pyesdb store erase ID-restored", *COPIES),
        ("/stores/STORE/scavenge", {}),
    ),
    Case(
        of_store(
            "reset_subscription", f"sub reset mail --after {FAR} --store STORE",
            in_store("reset_subscription", "mail", after=FAR), params=_NAME, json={"after": FAR},
        ),
        ("far past the end",),
    ),
    Case(
        of_store("read_store", f"read --all --after {FAR} --store STORE",
            lambda find, store, _: find(store).read_all(after=FAR).to_list(),
            params={"after": FAR},
        ),
        ("far past the end",),
    ),
    Case(
        Example(
            "list_stores", "store list --prefix ID*", "list_stores", {"params": {"prefix": "ID*"}},
            lambda run, store, _: run(prefix=f"{store}*"),
        ),
        ("no wildcards",),
    ),
    Case(
        Example(
            "restore_backup", "store restore {file} --replace", "restore_backup",
            {"params": {"replace": "true"}},
            lambda run, _, folder: run(folder / "example.backup", replace=True),
        ),
        (),
        ("/restore", {"id": "STORE", "frozen": "", "replace": "on"}),
    ),
)  # fmt: skip
"""In this order, on a store that `prepare` has created."""


def prepare(db: pyesdb.Database, store_id: str) -> None:
    db.save_template(f"{store_id}-plan", max_count=9)
    store = db.create_store(store_id, template=f"{store_id}-plan")
    store.append("s", [NewEvent("T") for _ in range(3)])
    store.record_snapshot("Order", "s", 2, {})
    store.save_subscription("mail", select.everything)
    store.delete_stream("s")


class Interfaces:
    """Runs an example on a store with the interface's name, and returns its warnings."""

    def __init__(self, stack: ExitStack, folder: Path, caplog: pytest.LogCaptureFixture) -> None:
        self.db = stack.enter_context(pyesdb.open(folder / "data", durability="os"))
        token = operations.add_token(self.db, "admin", stores=["*"], may=["admin"])
        port = stack.enter_context(serving(self.db)).port
        self.url, self._caplog, self._folder = f"pyesdb://{token}@127.0.0.1:{port}", caplog, folder
        self.client = stack.enter_context(http_client(port, token))
        self.user = stack.enter_context(browser(port, token))

    def _file(self, own: str) -> Path:
        (self._folder / own).mkdir(exist_ok=True)
        return self._folder / own / "example.backup"

    def _logged_and_returned(self, result: object) -> list[str]:
        records = [each for each in self._caplog.records if each.levelno >= logging.WARNING]
        records = [each for each in records if "server" not in Path(each.pathname).parts[-3:]]
        return [*(each.getMessage() for each in records), *getattr(result, "warnings", ())]

    def sync(self, case: Case, own: str) -> list[str]:
        store_id = case.example.fill("STORE", own)
        result = case.example.run(self.db, store_id, self._file(own).parent)
        return self._logged_and_returned(result)

    def aio(self, case: Case, own: str) -> list[str]:
        async def run() -> object:
            async with pyesdb.open_async(self.url) as db:
                if case.example.method == "audit":  # the example iterates synchronously
                    return [entry async for entry in db.audit(store_id=own)]
                result = case.example.run(
                    db, case.example.fill("STORE", own), self._file(own).parent
                )
                return await result if inspect.isawaitable(result) else result

        return self._logged_and_returned(asyncio.run(run()))

    def cli(self, case: Case, own: str) -> list[str]:
        words = case.example.fill(case.example.command, own).split()
        words = [str(self._file(own)) if word == "{file}" else word for word in words]
        answer = run_here(*words, "--url", self.url, "--json")
        is_mistyped = "ID*" in case.example.command  # a prefix without stores fails a command
        assert answer.code == (2 if is_mistyped else 0), answer
        return [json.loads(line)["message"] for line in answer.err.splitlines()]

    def http(self, case: Case, own: str) -> list[str]:
        example, route = case.example, BY_NAME[case.example.route]
        arguments = json.loads(example.fill(json.dumps(example.http or {}), own))
        if route.name == "restore_backup":
            arguments["content"] = self._file(own).read_bytes()
        path = route.path.format(store=example.fill("STORE", own))
        response = self.client.request(route.method, path, **arguments)
        assert response.is_success, response.text
        if route.name == "download_backup":
            self._file(own).write_bytes(response.content)
        elif "warnings" in response.headers:
            assert "Warnings" in route.answer_headers
            return json.loads(response.headers["warnings"])
        elif response.content:
            return response.json().get("warnings", [])
        return []

    def console(self, case: Case, own: str) -> list[str]:
        if case.form is None:
            return self.http(case, own)
        address, values = json.loads(case.example.fill(json.dumps(case.form), own))
        if address == "/restore":
            fields = fields_of(self.user.get(address).one(".sheet")) | values
            files, origin = {"file": self._file(own).read_bytes()}, {"origin": self.user.origin}
            page = Page(self.user.client.post(address, data=fields, files=files, headers=origin))
        else:
            page = self.user.act(address, **values)
        assert page.errors == []
        return [each.text for sheet in page.all(".sheet") for each in sheet.all(".banner")]

    def run(self, name: str, case: Case, own: str) -> list[str]:
        """The warnings without what depends on the interface: ids, their prefixes, and markup."""
        self._caplog.clear()
        empty_selections.warn_once.cache_clear()
        texts = [text.replace(own, "ID") for text in getattr(self, name)(case, own)]
        if name not in ("sync", "aio"):
            assert self._logged_and_returned(None) == []
        texts = [text.removeprefix("ID: ") for text in texts]
        return sorted(text.replace("`", "") for text in texts)


@pytest.fixture
def interfaces(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> Iterator[Interfaces]:
    with ExitStack() as stack:
        yield Interfaces(stack, tmp_path, caplog)


@pytest.mark.slow
def test_every_operation_has_the_same_warnings_in_every_interface(interfaces: Interfaces) -> None:
    names = "sync", "aio", "cli", "http", "console"
    for name in names:
        prepare(interfaces.db, f"x-{name}")
    for prefix, cases in ("new", map(Case, EXAMPLES)), ("x", CASES):
        for case in cases:
            texts = {name: interfaces.run(name, case, f"{prefix}-{name}") for name in names}
            assert texts == dict.fromkeys(names, texts["sync"]), case.example.command
            assert len(texts["sync"]) == len(case.warns), texts["sync"]
            assert all(part in " ".join(texts["sync"]) for part in case.warns), texts["sync"]


def test_every_interface_warns_of_a_token_that_expires_soon(interfaces: Interfaces) -> None:
    operations.add_token(interfaces.db, "shop", stores=["*"], may=["read"], expires=3600)
    with collect_warnings() as warnings:
        operations.tokens(interfaces.db)
    (warning,) = warnings
    assert warning.startswith("The token shop expires at")
    assert run_here("access", "list", "--url", interfaces.url, "--json").error["message"] == warning
    assert interfaces.client.get("/tokens").json()["warnings"] == [warning]
    shown = warning.replace("`", "").replace("Z.", "+00:00.")  # in the browser's zone
    assert interfaces.user.get("/access").one("#expiries").text == shown


@pytest.mark.parametrize("interface", ["sync", "aio", "cli", "http"])
def test_a_copy_is_frozen_by_default_in_every_interface(
    interfaces: Interfaces, interface: str
) -> None:
    prepare(interfaces.db, "shop")
    live = copy("ID-live", "--no-frozen", frozen=False)
    for example in BY_METHOD["backup_store"], BY_METHOD["restore_backup"], copy("ID-copy"), live:
        assert interfaces.run(interface, Case(example), "shop") == []
    ids = "shop-restored", "shop-copy", "shop-live"
    assert list(map(interfaces.db.get_store_status, ids)) == ["frozen", "frozen", "running"]


def test_a_write_to_a_frozen_copy_names_both_ways_out(interfaces: Interfaces) -> None:
    prepare(interfaces.db, "shop")
    assert "is frozen" in run_here("store", "copy", "shop", "debug", "--url", interfaces.url).out
    answer = run_here("sub", "remove", "mail", "--yes", "--store", "debug", "--url", interfaces.url)
    assert "--no-frozen" in answer.err
    assert "store thaw" in answer.err
    response = interfaces.client.delete("/stores/debug/subscription", params=_NAME)
    assert "frozen=false" in response.json()["detail"]


def test_the_console_refuses_to_copy_as_of_a_year(interfaces: Interfaces) -> None:
    prepare(interfaces.db, "shop")
    (error,) = interfaces.user.act("/stores/shop/copy", id="past", as_of="2024").errors
    assert "2024-01-01" in error


def test_a_read_asks_for_the_head_only_far_past_it(
    interfaces: Interfaces, monkeypatch: pytest.MonkeyPatch
) -> None:
    prepare(interfaces.db, "shop")
    starts: list[int] = []
    monkeypatch.setattr(reading, "FAR", 1)
    monkeypatch.setattr(reading, "check_read_start", lambda _, after, __: starts.append(after))
    for after in 2, 99:
        assert interfaces.client.get("/stores/shop/events", params={"after": after}).is_success
    assert starts == [99]


def test_http_refuses_a_unix_time_as_a_position(interfaces: Interfaces) -> None:
    prepare(interfaces.db, "shop")
    client, time = interfaces.client, 1_798_000_000
    names = "after", "before", "as_of"
    answers = [client.get("/stores/shop/events", params={name: time}) for name in names]
    path, body = "/stores/shop/subscription", {"after": time}
    answers.append(client.put(path, params={"name": "other"}, json=body))
    answers.append(client.post(f"{path}/reset", params={"name": "mail"}, json=body))
    assert {(one.status_code, "Unix time" in one.text) for one in answers} == {(400, True)}


def test_a_scavenge_names_a_selective_copy(interfaces: Interfaces) -> None:
    interfaces.db.create_store("shop").append("s", pyesdb.NewEvent("E"))
    interfaces.db.copy_store("shop", "part", select=pyesdb.select.stream("s"))
    response = interfaces.client.post("/stores/shop/scavenge")
    (warning,) = response.json()["warnings"]
    assert "Store part shares events" in warning
