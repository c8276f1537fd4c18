"""Views of results."""

from typing import Any

import msgspec
import pytest

from pyesdb.model.views import View, view_of

DOC = msgspec.Meta(description="A text.")


class Result(msgspec.Struct):
    events: int
    size: int
    store_id: str


def test_the_store_and_the_chosen_fields_come_first() -> None:
    @view_of(Result, first=["size"])
    class Shown(View):
        store = DOC

    assert Shown.__struct_fields__ == ("store", "size", "events")


@pytest.mark.parametrize(
    ("options", "members"),
    [
        ({"omit": ["typo"]}, {}),
        ({"first": ["typo"]}, {}),
        ({"count": "typo"}, {}),
        ({}, {"typo": DOC}),
        ({"omit": ["size"]}, {"size": DOC}),
        ({}, {"total": property(lambda _: 0)}),
        ({}, {"__post_init__": lambda _: None}),
    ],
)
def test_a_view_refuses_what_it_would_drop(
    options: dict[str, Any], members: dict[str, Any]
) -> None:
    view: Any = msgspec.defstruct("Shown", [], bases=(View,), namespace=members)
    with pytest.raises(TypeError, match="cannot use"):
        view_of(Result, **options)(view)
