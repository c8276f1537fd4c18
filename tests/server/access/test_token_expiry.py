"""Servers enforce the expiry of tokens, and operators see it coming."""

import json
import shutil
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from datetime import UTC, datetime, timedelta
from pathlib import Path
from threading import Event
from typing import Any

import pytest

import pyesdb
from pyesdb import NewEvent, operations, select
from pyesdb.api.sync.database import backend_of
from pyesdb.model.access import digest_of
from pyesdb.model.calls import administration as a
from pyesdb.server.access.rights import Identity
from pyesdb.server.access.tokens import Authenticator
from pyesdb.server.calls import caller, service, visible
from pyesdb.server.calls.caller import Caller
from pyesdb.worker import Worker
from tests.support.cli.fixtures import Answer, run_here
from tests.support.clock import Clock
from tests.support.server.guarded import is_open
from tests.support.server.http import http_client
from tests.support.server.tools import Serving, events, serving
from tests.support.waiting import until

DAY = timedelta(days=1)
PATIENCE_S = 20
METRIC = "pyesdb_token_expiry_timestamp_seconds"


@pytest.fixture
def database(clock: Clock, tmp_path: Path) -> Iterator[Any]:
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        yield db


@pytest.fixture
def no_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    """The periodic check of connections ends none."""
    monkeypatch.setattr(Caller, "check", lambda _: None)


@pytest.fixture
def quick_checks(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(service, "_CHECK_S", 0.02)


def add(db: Any, name: str = "shop", expires: Any = DAY, may: str = "manage") -> str:
    return operations.add_token(db, name, stores=["*"], may=[may], expires=expires)


def expiries(db: Any) -> dict[str, datetime | None]:
    return {token.name: token.expires for token in operations.tokens(db)}


def access(db: Any, *words: str) -> Answer:
    return run_here("access", *words, "--data", str(backend_of(db)))


def wait_for_end(session: Any) -> bool:
    """Wait until the server ends a connection. False if it does not."""
    deadline = time.monotonic() + PATIENCE_S
    until(lambda: session.caller.ended.done() or time.monotonic() > deadline)
    return session.caller.ended.done()


# -- connections


def test_a_token_is_refused_from_the_moment_of_its_expiry(
    clock: Clock, database: Any, server: Serving
) -> None:
    url = server.url(add(database))
    clock.move(days=1, seconds=-1)
    with pyesdb.open(url) as db:
        assert list(db.list_stores()) == ["default"]
    until(lambda: not server.sessions)
    clock.move(seconds=1)
    words = r"refused the connection: The token 'shop' expired at 2100-01-02T00:00:00Z\. Ask an"
    with pytest.raises(pyesdb.Unauthenticated, match=words):
        pyesdb.open(url)
    until(lambda: events(database, "AccessRefused"))
    (refusal,) = events(database, "AccessRefused")
    assert (refusal.stream, refusal.json()["hosts"]) == ("$refused-shop", {"127.0.0.1": 1})
    assert "expired at" in next(iter(refusal.json()["reasons"]))


@pytest.mark.usefixtures("no_checks")
def test_an_idle_connection_ends_at_the_expiry(
    clock: Clock, database: Any, server: Serving
) -> None:
    token, other = (
        add(database, expires=clock.now + timedelta(seconds=0.05)),
        add(database, "other"),
    )
    with pyesdb.open(server.url(token)) as db, pyesdb.open(server.url(other)) as untouched:
        follower = db.store().follow()
        assert follower.get(0.2) is None
        (session,) = [one for one in server.sessions if one.caller.client.identity.name == "shop"]
        clock.move(seconds=1)
        assert wait_for_end(session)
        with pytest.raises(pyesdb.Unauthenticated, match="expired"):
            follower.get(PATIENCE_S)
        with pytest.raises(pyesdb.Unauthenticated, match="expired"):
            db.list_stores()
        assert untouched.store().stats().events == 0
    until(lambda: events(database, "AccessRefused"))


@pytest.mark.usefixtures("no_checks")
def test_no_call_begins_after_the_expiry(clock: Clock, database: Any, server: Serving) -> None:
    with pyesdb.open(server.url(add(database))) as db:
        store = db.store()
        store.append("s", NewEvent("E"))
        clock.move(days=1)
        with pytest.raises((pyesdb.Unauthenticated, pyesdb.OutcomeUnknown), match="expired"):
            store.append("s", NewEvent("E"))
    assert database.store().version("s") == 0


@pytest.mark.usefixtures("quick_checks")
def test_a_jump_of_the_clock_ends_a_connection(
    clock: Clock, database: Any, server: Serving
) -> None:
    with pyesdb.open(server.url(add(database))):
        (session,) = server.sessions
        clock.move(days=1)
        assert wait_for_end(session)


def test_a_connection_ends_although_the_tokens_cannot_be_read(
    clock: Clock, database: Any, server: Serving, monkeypatch: pytest.MonkeyPatch
) -> None:
    def fail(_: object) -> None:
        raise pyesdb.Corrupt("The catalog is damaged.")

    with pyesdb.open(server.url(add(database, expires=clock.now + timedelta(seconds=0.05)))):
        monkeypatch.setattr(Authenticator, "_read_catalog", fail)
        clock.move(seconds=1)
        until(lambda: not server.sessions)


@pytest.mark.usefixtures("quick_checks")
def test_a_client_switches_to_the_new_token_in_its_token_file_when_the_old_one_expires(
    clock: Clock, database: Any, server: Serving, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    file = tmp_path / "token"
    file.write_text(add(database))
    monkeypatch.setenv("PYESDB_TOKEN_FILE", str(file))
    with pyesdb.open(server.url(), timeout=60) as db:
        store = db.store()
        follower = store.follow()
        for _ in range(60):  # enough for the blocking connection
            store.append("s", NewEvent("E"))
            next(follower)
        file.write_text(add(database, "successor", 2 * DAY))
        clock.move(days=1)
        assert store.append("s", NewEvent("E")).version == 60
        assert next(follower).version == 60
        clock.move(days=1)
        with pytest.raises(pyesdb.Unauthenticated, match="'successor' expired"):
            follower.get(PATIENCE_S)


@pytest.mark.usefixtures("quick_checks")
def test_a_worker_fails_with_a_clear_error_when_its_token_expires(
    clock: Clock, database: Any, server: Serving
) -> None:
    database.store().append("s", NewEvent("E"))
    worker = Worker(server.url(add(database)))
    worker.consumer("notes", select.everything)(lambda *_: clock.move(days=1))
    with pytest.raises(pyesdb.Unauthenticated, match="expired"):
        worker.run()


def test_the_identity_from_an_application_can_expire(clock: Clock, database: Any) -> None:
    identity = Identity("ada", expires=clock.now + DAY)
    with serving(database, authenticate=lambda _: identity) as server:
        with pyesdb.open(server.url()) as db:
            clock.move(days=1)
            with pytest.raises(pyesdb.Unauthenticated, match="expired"):
                db.list_stores()
        with pytest.raises(pyesdb.Unauthenticated, match="expired"):
            pyesdb.open(server.url())


# -- administration


def test_a_repeated_request_does_not_move_the_expiry(clock: Clock, database: Any) -> None:
    """Nor does it fail because its time has passed meanwhile."""
    token = a.AddToken("shop", digest_of("first"), ("*",), ("read",))
    for request in (
        a.AddExpiringToken(token, 60.0),
        a.RenewToken("shop", digest_of("second"), 60.0),
        a.RenewToken("shop", digest_of("third"), clock.now + 2 * DAY + timedelta(seconds=60)),
    ):
        expected = {"shop": clock.now + timedelta(seconds=60)}
        for _ in range(2):
            backend_of(database).administer(request)
            assert expiries(database) == expected
            clock.move(hours=12)


@pytest.mark.parametrize("expires", [float("nan"), -1.0, 1e300, datetime(2400, 1, 1)])  # noqa: DTZ001
def test_the_server_validates_the_expiry_of_a_new_token(
    database: Any, server: Serving, expires: Any
) -> None:
    token = a.AddToken("shop", digest_of("secret"), ("*",), ("read",))
    with pyesdb.open(server.url(add(database, "ops", may="admin"))) as db:
        for request in a.AddExpiringToken(token, expires), a.RenewToken("ops", bytes(32), expires):
            with pytest.raises(pyesdb.RequestError):
                backend_of(db).administer(request)
        assert list(expiries(db)) == ["ops"]


def test_an_expiring_administrator_can_issue_a_later_token_and_the_audit_shows_it(
    clock: Clock, database: Any, server: Serving
) -> None:
    with pyesdb.open(server.url(add(database, "ops", may="admin"))) as db:
        successor = add(db, "successor", 90 * DAY, "admin")
    added = events(database, "TokenAdded")[-1]
    assert added.metadata["actor"]["user"] == "ops"
    assert added.json()["expires"] == "2100-04-01T00:00:00+00:00"
    clock.move(days=1)
    with pyesdb.open(server.url(successor)) as db:
        operations.remove_token(db, "ops")


@pytest.mark.parametrize("is_first", [False, True])
def test_a_client_gets_its_new_secret_before_the_old_connection_ends(
    database: Any, monkeypatch: pytest.MonkeyPatch, is_first: bool
) -> None:
    """An administrator renews its own token, or a client of an open server adds the first one."""
    administer, may_answer = visible.administer, Event()

    def answer_late(*arguments: Any) -> Any:
        answer = administer(*arguments)
        may_answer.wait()
        return answer

    monkeypatch.setattr(caller, "_SECRET_ANSWER_S", 600)
    own = "" if is_first else add(database, "ops", may="admin")
    with (
        serving(database, open_to_all=is_first) as server,
        pyesdb.open(server.url(own), timeout=60) as db,
        ThreadPoolExecutor() as pool,
    ):
        store, (session,) = db.store(), server.sessions
        store.append("s", NewEvent("E"))
        monkeypatch.setattr(visible, "administer", answer_late)
        if is_first:
            secret = pool.submit(add, db, "ops", DAY, "admin")
        else:
            secret = pool.submit(operations.rotate_token, db, "ops", expires=90 * DAY)
        try:
            until(lambda: session.caller._is_revoked)
            with pytest.raises(pyesdb.PyesdbError):
                store.append("s", NewEvent("E"), timeout=0.05)
        finally:
            may_answer.set()
        pyesdb.open(server.url(secret.result())).close()
        assert wait_for_end(session)
    assert database.store().version("s") == 0


def test_a_server_whose_tokens_have_all_expired_needs_one_renewed_locally(
    clock: Clock, database: Any
) -> None:
    add(database, "ops", may="admin")
    clock.move(days=1)
    assert not is_open(database)
    (problem,) = [
        f for f in operations.doctor(str(backend_of(database))).findings if f.area == "access"
    ]
    assert (problem.level, "access rotate NAME --expires" in problem.advice) == ("problem", True)
    refused = access(database, "rotate", "ops")
    assert (refused.code != 0, refused.out, "--expires 90d" in refused.err) == (True, "", True)
    with serving(database, open_to_all=True) as server:
        renewed = access(database, "rotate", "ops", "--expires", "90d").out.strip()
        with pyesdb.open(server.url(renewed)) as db:
            assert expiries(db) == {"ops": clock.now + 90 * DAY}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("90d", "2100-04-01T00:00:00+00:00"),
        (" 1h 30min ", "2100-01-01T01:30:00+00:00"),
        ("P2W", "2100-01-15T00:00:00+00:00"),
        ("2100-02-03T00:00Z", "2100-02-03T00:00:00+00:00"),
        ("2100-02-03 12:00+02:00", "2100-02-03T10:00:00+00:00"),
        ("Never", None),
    ],
)
def test_the_command_takes_durations_and_times(database: Any, text: str, expected: Any) -> None:
    assert access(database, "add", "ops", "--may", "admin", "--expires", text).code == 0
    listed = json.loads(access(database, "list", "--json").out)["expires"]
    assert (listed and datetime.fromisoformat(listed).isoformat()) == expected


@pytest.mark.parametrize(
    ("text", "words"),
    [
        ("90", "no unit"),
        ("21000203", "no unit"),
        ("6m", "minutes or months"),
        ("0d", "more than 0"),
        ("9999d", "at most 3,660 days"),
        ("2099-12-31", "has passed"),
        ("2100-02-30", "does not exist"),
        ("9999-12-31T23:00-07:00", "years 1 to 9999"),
        *[(text, "not an expiry") for text in ("", "-1d", "1y", "P1M", "\udcff")],
    ],
)
def test_the_command_refuses_a_bad_expiry(database: Any, text: str, words: str) -> None:
    answer = access(database, "add", "ops", "--may", "admin", f"--expires={text}")
    assert (answer.code, answer.out, words in answer.err) == (2, "", True), answer
    assert expiries(database) == {}


def test_the_list_and_doctor_warn_two_weeks_before(clock: Clock, database: Any) -> None:
    def findings() -> list[tuple[str, str]]:
        diagnosis = operations.doctor(str(backend_of(database)))
        return [(f.level, f.what) for f in diagnosis.findings if f.area == "access"]

    add(database, "ops", None)
    assert findings() == []
    add(database, "shop", 15 * DAY)
    upcoming = "ok", "The next token to expire is shop, at 2100-01-16T00:00:00Z."
    listed = access(database, "list")
    assert (findings(), listed.err) == ([upcoming], "")
    assert [line.split()[-1] for line in listed.lines] == ["EXPIRES", "never", "00:00:00Z"]
    clock.move(days=1)
    soon = "The token shop expires at 2100-01-16T00:00:00Z."
    assert findings() == [("hint", soon), upcoming]
    assert soon in access(database, "list").err
    assert soon in json.loads(access(database, "list", "--json").err)["message"]
    clock.move(days=14)
    for number in range(7):
        add(database, f"t{number}")
    assert findings()[:2] == [
        ("hint", "The token shop expired at 2100-01-16T00:00:00Z."),
        ("hint", "7 tokens expire within 14 days: t0, t1, t2, t3, t4 and 2 more."),
    ]


def test_the_metric_has_the_next_expiry(clock: Clock, database: Any, server: Serving) -> None:
    def metric(token: str) -> list[datetime]:
        with http_client(server.port, token, "") as client:
            lines = client.get("/metrics").raise_for_status().text.splitlines()
        values = [float(line.split()[1]) for line in lines if line.startswith(METRIC)]
        return [datetime.fromtimestamp(value, UTC) for value in values]

    scraper, start = add(database, "prometheus", None, "read"), clock.now
    assert metric(scraper) == []
    tenant = operations.add_token(database, "a", stores=["a"], may=["read"], expires=2 * DAY)
    expiring = add(database, "b")
    assert (metric(scraper), metric(tenant)) == ([start + DAY], [])
    clock.move(days=1)
    assert metric(scraper) == [start + 2 * DAY]
    with http_client(server.port, expiring, "") as client:
        assert client.get("/metrics").status_code == 401


# -- backups


@pytest.mark.parametrize("way", ["directory", "server", "rebuilt catalog"])
def test_the_expiry_survives_backup_and_restore(
    clock: Clock, database: Any, tmp_path: Path, way: str
) -> None:
    folder, target = tmp_path / "backups", tmp_path / "new"
    secrets = [add(database, "a"), add(database, "b", 9 * DAY), add(database, "c", None)]
    before = expiries(database)
    with serving(database, local="own") as server, pyesdb.open(server.url("own")) as remote:
        operations.back_up(remote if way == "server" else database, folder)
    clock.move(days=2)
    if way == "rebuilt catalog":
        database.close()
        shutil.rmtree((target := tmp_path / "data") / "stores" / "$system")
        operations.rebuild_catalog(target)
    with pyesdb.open(target, durability="os") as new, serving(new, local="own") as server:
        assert expiries(new) == {}
        where = ("--url", server.url("own")) if way == "server" else ("--data", str(target))
        answer = run_here("store", "restore", "--from", str(folder), *where)
        assert "may manage on *, until 2100-01-10 00:00:00Z\n" in answer.out, answer
        assert expiries(new) == before
        with pytest.raises(pyesdb.Unauthenticated, match="expired"):
            pyesdb.open(server.url(secrets[0]))
        for secret in secrets[1:]:
            pyesdb.open(server.url(secret)).close()


def test_the_expiry_survives_continuous_backup(clock: Clock, database: Any, tmp_path: Path) -> None:
    url = (tmp_path / "bucket").as_uri()
    add(database)
    operations.ship(database, url)
    operations.rotate_token(database, "shop", expires=2 * DAY)
    operations.ship(database, url)
    clock.move(days=2)
    with pyesdb.open(tmp_path / "new", durability="os") as new:
        (warning,) = operations.restore_database(new, url).catalog.warnings
        assert expiries(new) == {"shop": clock.now}
        assert warning.startswith("All access tokens have expired")
        assert not is_open(new)
