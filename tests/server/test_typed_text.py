"""What users type stays as it is, and a slip gets its remedy."""

import io
import json
from pathlib import Path

import pytest

import pyesdb
from pyesdb.cluster import members
from pyesdb.model.events import raw_metadata
from pyesdb.model.kurrent_events import to_original_metadata
from pyesdb.server.access.rights import Identity
from pyesdb.transfer import import_events
from tests.support.cli.fixtures import run_here
from tests.support.server.tools import serving

pytestmark = pytest.mark.slow


def test_a_tenant_reads_its_redaction_reasons_unmasked_in_the_audit(tmp_path: Path) -> None:
    tenant = Identity("tenant", ("shop",), frozenset(["read", "manage"]))
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        store = db.create_store("shop", allow_redaction=True)
        store.append("a", pyesdb.NewEvent("E", {"n": ""}))
        reasons = "request 4711 (GDPR art. 17)", "process 12 (a) and 3 (b)", f"see {tmp_path}/data"
        for reason in reasons:
            store.redact(1, data={"n": reason}, reason=reason)
        with serving(db, authenticate=lambda _: tenant) as server:
            audit = run_here("audit", "--json", "--url", f"pyesdb://127.0.0.1:{server.port}").out
    assert [reason for reason in reasons if reason not in audit] == []


@pytest.mark.parametrize("metadata", ['"till-3"', "7", "[1]", "true"])
def test_kurrentdbs_metadata_may_be_any_json(tmp_path: Path, metadata: str) -> None:
    line = {"streamId": "a", "eventType": "E", "eventNumber": 0, "data": {}, "metaData": metadata}
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        import_events(db.store(), io.BytesIO(json.dumps(line).encode()))
        assert to_original_metadata(raw_metadata(next(db.store().read("a")))) == metadata.encode()


@pytest.mark.parametrize("line", ["port = 1", 'host = "a"', "insecure = true"])
def test_an_option_outside_its_table_is_explained(tmp_path: Path, line: str) -> None:
    (tmp_path / "a.toml").write_text(f"{line}\n[serve]\n")
    with pytest.raises(pyesdb.InvalidConfig, match=r"below the line \[serve\]"):
        pyesdb.open(tmp_path / "data", config=tmp_path / "a.toml")


@pytest.mark.parametrize("host", ["::1", "::1:2115", "0:0:0:0:0:0:0:1"])
def test_an_ipv6_address_without_brackets_is_refused(host: str) -> None:
    with pytest.raises(pyesdb.InvalidTarget, match="in brackets"):
        pyesdb.open(f"pyesdb://{host}")
    with pytest.raises(pyesdb.RequestError, match="in brackets"):
        members._parse_member(f"a={host}")


def test_sql_works_with_a_sitecustomize_that_prints(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    program = "import atexit; print('a', flush=True); print('b'); atexit.register(print, 'c')"
    (tmp_path / "sitecustomize.py").write_text(program)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    with pyesdb.open(tmp_path / "data", durability="os") as db:
        assert db.store().sql("SELECT 7").rows == [(7,)]
