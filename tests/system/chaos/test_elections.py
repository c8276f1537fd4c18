"""A pause passes only if nats-server has logged enough rounds for the store's group."""

from collections.abc import Sequence
from pathlib import Path

import pytest

from tests.support.chaos.elections import CONFIRMATION_LOG, ELECTION_LOG, PERIOD_LOG, Elections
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
RECEIVED = (
    "{at:.3f} [21718] 2027/01/06 06:04:49.311420 [DBG] RAFT [cnrtt3eg - _meta_] "
    "Received a voteRequest &{{term:{term} lastTerm:1 lastIndex:498 candidate:va6veQtb reply:}}\n"
)
WIN = (
    "{at:.3f} [21717] 2027/01/06 06:04:49.312007 [DBG] RAFT [va6veQtb - _meta_] "
    "Switching to leader state\n"
)
CATALOG, SHOP, OTHER, SHARED, META = "S-R3F-0", "S-R3F-7", "S-R3F-8", "S-R3F-m1r3", "_meta_"
Request = tuple[float, str, int]
"""Its time, group and term."""


def check(
    folder: Path,
    seconds: float,
    requests: list[Request],
    moved_at: float = 1000,
    to: str = "m1r3",
    *,
    finally_to: str = "m1r3",
    meta: Sequence[str] = (),
    confirmation: str = "",
) -> None:
    """Judge a pause from 100 on. At `moved_at`, the store moves, by default to a shared stream."""
    lines = [STREAM.format(key=key) for key in ("0", "7", "8", "m1r3")]
    lines += [REQUEST.format(at=at, group=group, term=term) for at, group, term in requests]
    (folder / ELECTION_LOG).write_text("".join([*lines, *meta]), "utf-8")
    (folder / CONFIRMATION_LOG).write_text(confirmation, "utf-8")
    (folder / PERIOD_LOG).write_text(f"{moved_at} 7 {to}\n2000 7 {finally_to}\n", "utf-8")
    pauses = [Pause(("other",), 0, 1), Pause(("shop",), 100, 100 + seconds)]
    Elections(folder, {"shop": 7, "other": 8}).check(pauses)


@pytest.mark.parametrize(
    ("seconds", "requests"),
    [
        pytest.param(5.5, [], id="a client changes its node"),
        pytest.param(10, [(108, SHOP, 2)], id="one round"),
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
        pytest.param(8, [(104, CATALOG, 2), (104, META, 2)], 0, id="groups that it does not need"),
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


def test_only_a_store_that_needs_a_stream_of_its_own_may_wait_for_a_round_of_the_servers_group(
    tmp_path: Path,
) -> None:
    check(tmp_path, 9, [(108, META, 2)], moved_at=101, to="waking-5", finally_to="7x5")
    with pytest.raises(Broken):
        check(tmp_path, 9, [(108, META, 2)], moved_at=101, to="waking-5")
    with pytest.raises(Broken):
        check(tmp_path, 9, [(108, META, 2)], moved_at=1000, to="waking-5", finally_to="7x5")


SPLIT_VOTE = RECEIVED.format(at=104, term=3), RECEIVED.format(at=108.9, term=4), WIN.format(at=109)


def test_a_confirmation_may_wait_from_the_first_request_to_the_win(tmp_path: Path) -> None:
    check(tmp_path, 12, [], meta=SPLIT_VOTE, confirmation="105 106 7")
    with pytest.raises(Broken, match=r"\(and 5.0 s for the servers' group\)"):
        check(tmp_path, 12.5, [], meta=SPLIT_VOTE, confirmation="105 106 7")


@pytest.mark.parametrize(
    ("meta", "confirmation"),
    [
        pytest.param(SPLIT_VOTE, "", id="no confirmation"),
        pytest.param(SPLIT_VOTE, "105 106 8", id="another store's"),
        pytest.param(SPLIT_VOTE, "101 103 7\n109.5 110 7", id="before and after"),
        pytest.param(SPLIT_VOTE[:2], "105 106 7", id="no win"),
        pytest.param(
            [REQUEST.format(at=101, group=META, term=2), *SPLIT_VOTE[1:]],
            "100 110 7",
            id="a request of a server that is cut off",
        ),
        pytest.param(
            [RECEIVED.format(at=95, term=2), WIN.format(at=100.5), *SPLIT_VOTE[1:]],
            "90 110 7",
            id="between two elections",
        ),
        pytest.param(
            [
                *(RECEIVED.format(at=99, term=2), WIN.format(at=99.1)),
                *(RECEIVED.format(at=100, term=2), *SPLIT_VOTE[1:]),
            ],
            "100 110 7",
            id="a late request of a decided term",
        ),
        pytest.param(
            [RECEIVED.format(at=98, term=2), *SPLIT_VOTE[1:]],
            "100 110 7",
            id="a request that began no election",
        ),
    ],
)
def test_no_other_time_of_the_servers_group_is_excused(
    tmp_path: Path, meta: Sequence[str], confirmation: str
) -> None:
    with pytest.raises(Broken):
        check(tmp_path, 10, [], meta=meta, confirmation=confirmation)


def test_simultaneous_elections_do_not_add_up(tmp_path: Path) -> None:
    with pytest.raises(Broken):
        check(tmp_path, 15, [(104, SHOP, 2), (104, CATALOG, 2), (104, META, 2)], moved_at=108)
