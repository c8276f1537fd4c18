"""The pause between failed attempts."""

from pyesdb.runtime.concurrency.backoff import Backoff


def test_a_pause_doubles_up_to_its_maximum_until_a_reset() -> None:
    backoff, expected = Backoff(1.0, 5.0), [1.0, 2.0, 4.0, 5.0, 5.0]
    assert [backoff.take() for _ in expected] == expected
    assert [backoff.after(failures) for failures in (1, 2, 3, 4, 10_000)] == expected
    assert not backoff.is_first
    backoff.reset()
    assert (backoff.is_first, backoff.take()) == (True, 1.0)
