"""The versions in a file decide whether its order is right."""

from __future__ import annotations

import io
from pathlib import Path

import pytest

import pyesdb
from pyesdb.transfer import InvalidExport, import_events, order
from tests.support.transfer.fixtures import lines


def table(*versions: int) -> bytes:
    return ("stream,type,version\n" + "".join(f"s,T,{n}\n" for n in versions)).encode()


@pytest.mark.parametrize("versions", [(1, 3, 2), (2, 3, 1), (10, 30, 20)])
@pytest.mark.parametrize("form", ["CSV", "JSON"])
def test_a_falling_version_is_refused_before_anything_is_stored(
    store: pyesdb.Store, tmp_path: Path, form: str, versions: tuple[int, ...]
) -> None:
    rows = [{"stream": "s", "type": "T", "version": n} for n in versions]
    file = lines(tmp_path / "x", {"stream": "first", "type": "T"}, *rows)
    if form == "CSV":
        file.write_bytes(table(*versions))
    with pytest.raises(InvalidExport, match=r"line 4: .+\(line 3\).+ORDER BY stream, version"):
        import_events(store, file)
    assert store.stats().events == 0


def test_a_pipe_is_checked_against_the_rows_that_it_skips(store: pyesdb.Store) -> None:
    import_events(store, io.BytesIO(table(1, 3)))
    with pytest.raises(InvalidExport, match="version 2 comes after 3"):
        import_events(store, io.BytesIO(table(1, 3, 2)))
    assert store.stats().events == 2


@pytest.mark.parametrize("versions", [(1, 1, 1), (1, 2, 3, 1, 2), (10, 20, 10, 20), (1, 2, 3, 2)])
def test_repeated_numbering_warns_once(store: pyesdb.Store, versions: tuple[int, ...]) -> None:
    with pytest.warns(UserWarning, match="repeats versions") as caught:
        assert import_events(store, io.BytesIO(table(*versions))).events == len(versions)
    assert len(caught) == 1


def test_global_numbers_do_not_matter_if_the_versions_increase(store: pyesdb.Store) -> None:
    text = b"stream_name,type,data,position,global_position\ns,T,1,0,51\ns,T,2,1,2\nt,T,3,0,1\n"
    assert import_events(store, io.BytesIO(text)).events == 3


def test_an_ignored_tenant_column_does_not_mix_tenants(store: pyesdb.Store) -> None:
    text = b"tenant_id,stream,type\na,s,T\nb,t,T\nb,s,T\n"
    with pytest.raises(InvalidExport, match=r"line 4: .+'b', and of 'a' in line 2"):
        import_events(store, io.BytesIO(text), ignore_columns=["tenant_id"])
    assert store.stats().events == 2


def test_streams_that_have_left_the_memory_are_still_checked(
    store: pyesdb.Store, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(order, "_STREAMS_IN_MEMORY", 3)
    rows = [{"stream": f"s-{n % 10}", "type": "T", "version": n} for n in range(30)]
    with pytest.raises(InvalidExport, match="15 comes after 20"):
        import_events(store, lines(tmp_path / "x", *rows, rows[0] | {"version": 15}))
    assert import_events(store, lines(tmp_path / "x", *rows)).events == 30
