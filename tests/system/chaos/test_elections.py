"""A pause passes only if nats-server has logged enough rounds for the store's group."""

from pathlib import Path

import pytest

from tests.support.chaos.elections import ELECTION_LOG, PERIOD_LOG, Elections
from tests.support.chaos.history import Broken, Pause

# These lines are from nats-server 2.15.
STREAM = (
    "1.000 [20788] 2027/01/06 06:03:57.731994 [DBG] "
    "Starting stream monitor for 'PYESDB > pyesdb-{key}' [S-R3F-{key}]\n"
)
REQUEST = (
    "{at:.3f} [21717] 2027/01/06 06:04:49.311153 [DBG] RAFT [va6veQtb - {group}] "
    "Sending out voteRequest {{term:{term} lastTerm:1 lastIndex:498 candidate:va6veQtb reply:}}\n"
)
CATALOG, SHOP, OTHER, SHARED, META = "S-R3F-0", "S-R3F-7", "S-R3F-8", "S-R3F-m1r3", "_meta_"
Request = tuple[float, str, int]
"""Its time, group and term."""


def check(
    folder: Path, seconds: float, requests: list[Request], moved_at: float = 1000, to: str = "m1r3"
) -> None:
    """Judge a pause from 100 on. At `moved_at`, the store moves, by default to a shared stream."""
    lines = [STREAM.format(key=key) for key in ("0", "7", "8", "m1r3")]
    lines += [REQUEST.format(at=at, group=group, term=term) for at, group, term in requests]
    (folder / ELECTION_LOG).write_text("".join(lines), "utf-8")
    (folder / PERIOD_LOG).write_text(f"{moved_at} 7 {to}\n2000 7 m1r3\n", "utf-8")
    pauses = [Pause(("other",), 0, 1), Pause(("shop",), 100, 100 + seconds)]
    Elections(folder, {"shop": 7, "other": 8}).check(pauses)


@pytest.mark.parametrize(
    ("seconds", "requests"),
    [
        pytest.param(5.5, [], id="a client changes its node"),
        pytest.param(10, [(108, SHOP, 2)], id="one round"),
        pytest.param(10, [(108, META, 2)], id="one round of the servers' group"),
        pytest.param(23, [(108, SHOP, 2), (115, SHOP, 3), (122, SHOP, 4)], id="split votes"),
    ],
)
def test_an_explained_pause_passes(tmp_path: Path, seconds: float, requests: list[Request]) -> None:
    check(tmp_path, seconds, requests)


@pytest.mark.parametrize(
    ("seconds", "requests", "rounds"),
    [
        pytest.param(8, [], 0, id="no election"),
        pytest.param(8, [(104, OTHER, 2), (104, SHARED, 2)], 0, id="other stores"),
        pytest.param(8, [(104, CATALOG, 2)], 0, id="a group that it does not need"),
        pytest.param(8, [(99, SHOP, 2), (109, SHOP, 3)], 0, id="other times"),
        pytest.param(10.5, [(108, SHOP, 2)], 1, id="one round"),
        pytest.param(15, [(108, SHOP, 2), (108.1, SHOP, 2)], 1, id="two candidates"),
        pytest.param(21, [(108, SHOP, 2), (115, SHOP, 3)], 2, id="two rounds"),
    ],
)
def test_a_longer_pause_fails(
    tmp_path: Path, seconds: float, requests: list[Request], rounds: int
) -> None:
    with pytest.raises(Broken, match=f"shop took no write for {seconds:.1f} s .*: {rounds} "):
        check(tmp_path, seconds, requests)


def test_the_group_of_a_store_changes_with_its_stream(tmp_path: Path) -> None:
    check(tmp_path, 9, [(104, SHARED, 2)], moved_at=50)
    with pytest.raises(Broken):
        check(tmp_path, 9, [(104, SHOP, 2)], moved_at=50)


def test_a_store_that_moves_may_wait_for_the_catalog(tmp_path: Path) -> None:
    check(tmp_path, 9, [(104, CATALOG, 2)], moved_at=108)


def test_a_store_that_is_still_waking_may_wait_for_the_catalog(tmp_path: Path) -> None:
    check(tmp_path, 9, [(104, CATALOG, 2)], moved_at=50, to="waking-5")
    with pytest.raises(Broken):
        check(tmp_path, 9, [(104, CATALOG, 2)], moved_at=50)


def test_simultaneous_elections_do_not_add_up(tmp_path: Path) -> None:
    with pytest.raises(Broken):
        check(tmp_path, 15, [(104, SHOP, 2), (104, CATALOG, 2), (104, META, 2)], moved_at=108)
