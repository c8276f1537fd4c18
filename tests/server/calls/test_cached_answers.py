"""How long a server keeps the answers to requests, for clients that repeat them."""

import pytest

from pyesdb.server.calls import requests
from pyesdb.server.calls.requests import RecentRequests, RunningRequest


def answered(kept: RecentRequests, number: int) -> RunningRequest:
    request, _ = kept.get("client", b"%d" % number)
    request.finish(b"")
    return request


def is_known(kept: RecentRequests, number: int) -> bool:
    return ("client", b"%d" % number) in kept._by_id


def test_the_oldest_answers_are_evicted_and_running_requests_stay(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(requests, "KEPT_MAX", 4)
    kept = RecentRequests()
    kept.get("client", b"0")
    for number in range(1, 10):
        answered(kept, number)
    assert [number for number in range(10) if is_known(kept, number)] == [0, 7, 8, 9]


def test_expired_answers_are_forgotten() -> None:
    kept = RecentRequests()
    for request in [answered(kept, number) for number in range(3)][:2]:
        request.answered_at -= requests.KEPT_S + 1
    answered(kept, 3)
    assert [number for number in range(4) if is_known(kept, number)] == [2, 3]
