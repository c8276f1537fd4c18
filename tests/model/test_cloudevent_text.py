"""CloudEvents that a program passes as mappings can hold text that JSON cannot."""

import pytest

from pyesdb import InvalidEvent, NewEvent


@pytest.mark.parametrize("member", ["data", "pyesdbtags"])
def test_a_lone_surrogate_is_an_invalid_event(member: str) -> None:
    event = {"specversion": "1.0", "id": "1", "source": "s", "type": "T"}
    with pytest.raises(InvalidEvent):
        NewEvent.from_cloudevent(event | {"datacontenttype": "text/plain", member: "\ud800"})
