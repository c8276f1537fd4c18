"""A wait for a count continues below it, ends at it, and fails above it."""

import pytest

from tests.support.waiting import reaches


@pytest.mark.parametrize(
    ("below", "expected", "above"),
    [
        (2, 3, 4),
        ((1, [0, 2]), (1, [2, 2]), (0, [0, 3])),
        ([5], [0, 5], [0, 5, 0]),
        (None, {"a": (3, 2)}, {"a": (6, 4)}),
        ({}, {"a": 1}, {"b": 1}),
    ],
)
def test_only_a_count_that_is_too_high_fails(
    below: object, expected: object, above: object
) -> None:
    assert not reaches(below, expected)
    assert reaches(expected, expected)
    with pytest.raises(AssertionError, match="but expected"):
        reaches(above, expected)
