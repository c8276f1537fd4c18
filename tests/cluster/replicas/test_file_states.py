"""The cache of the last entries of closed replicas."""

from pathlib import Path

from pyesdb.engine.node.cluster.file_states import FILE, FileState, FileStates

CLOSED = FileState((4096, 1_000, 0, 0), 7, b"chain", is_clean=True)
WITH_LOG = FileState((4096, 1_000, 8272, 2_000), 9, b"other", is_clean=True)


def saved(base: Path, states: dict[int, FileState]) -> FileStates:
    cache = FileStates(base)
    for incarnation, state in states.items():
        cache.put(incarnation, state)
    cache.save()
    return cache


def loaded(base: Path) -> FileStates:
    cache = FileStates(base)
    cache.load()
    return cache


def test_a_cached_state_is_valid_only_while_its_file_stamp_matches(tmp_path: Path) -> None:
    saved(tmp_path, {1: CLOSED})
    cache = loaded(tmp_path)
    assert cache.get(1, CLOSED.stamp) == CLOSED
    assert cache.get(1, (4096, 1_001, 0, 0)) is None
    assert cache.get(2, CLOSED.stamp) is None


def test_states_of_removed_stores_and_of_files_with_a_wal_are_not_saved(tmp_path: Path) -> None:
    cache = saved(tmp_path, {1: CLOSED, 2: WITH_LOG})
    assert cache.get(2, WITH_LOG.stamp) == WITH_LOG
    cache.forget(1)
    cache.save()
    cache = loaded(tmp_path)
    assert [cache.get(1, CLOSED.stamp), cache.get(2, WITH_LOG.stamp)] == [None, None]


def test_a_damaged_cache_file_is_discarded_and_never_yields_a_wrong_state(tmp_path: Path) -> None:
    saved(tmp_path, {1: CLOSED})
    whole = (tmp_path / FILE).read_bytes()
    for place in range(len(whole)):
        flipped = whole[:place] + bytes([whole[place] ^ 1]) + whole[place + 1 :]
        for damaged in whole[:place], flipped:
            (tmp_path / FILE).write_bytes(damaged)
            assert loaded(tmp_path).get(1, CLOSED.stamp) is None


def test_a_failed_save_is_repeated(tmp_path: Path) -> None:
    (tmp_path / FILE).mkdir()
    cache = saved(tmp_path, {1: CLOSED})
    assert loaded(tmp_path).get(1, CLOSED.stamp) is None
    (tmp_path / FILE).rmdir()
    cache.save()
    assert loaded(tmp_path).get(1, CLOSED.stamp) == CLOSED
