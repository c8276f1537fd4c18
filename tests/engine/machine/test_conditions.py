"""Conditions in the machine: what they find, up to the head before them, and how far they look."""

import pytest

from pyesdb import Selector, select
from pyesdb.model import limits
from pyesdb.model.calls.outcomes import Refused
from pyesdb.model.commands import RaiseMachine
from pyesdb.model.versions import ANY
from tests.support.machine.lab import Lab, event, events, refused, stored


@pytest.fixture
def filled(lab: Lab) -> Lab:
    lab.append("a", [event("A", tags=["x"]), event("B", tags=["x", "y"])])  # 1, 2
    lab.append("b", [event("A", tags=["y"]), event("C")])  # 3, 4
    return lab


CASES = {
    "tag": (select.tags("y"), 0, 2),
    "tag behind": (select.tags("y"), 2, 3),
    "tag, nothing behind": (select.tags("y"), 3, None),
    "both tags": (select.tags("x", "y"), 0, 2),
    "tag and type": (select.tags("y") & select.event_type("A"), 0, 3),
    "tag and stream": (select.tags("y") & select.stream("b"), 0, 3),
    "type": (select.event_type("C", "B"), 0, (2, 4)),
    "stream": (select.stream("b"), 2, (3, 4)),
    "stream and type": (select.stream("b") & select.event_type("C"), 0, 4),
    "or": (select.tags("none") | select.event_type("C"), 0, 4),
    "everything": (select.everything, 3, 4),
    "unknown tag": (select.tags("x", "none"), 0, None),
    "unknown type": (select.event_type("none"), 0, None),
    "unknown stream": (select.stream("none"), 0, None),
    "at the head": (select.everything, 4, None),
    "beyond the head": (select.everything, 99, None),
}


@pytest.mark.parametrize("name", CASES)
@pytest.mark.parametrize("known", ["remembered", "reopened"])
def test_a_condition_finds_the_matching_events(filled: Lab, name: str, known: str) -> None:
    selector, after, wanted = CASES[name]
    if known == "reopened":
        filled.reopen()
    outcome = filled.append("c", 1, condition=selector, after=after)
    if wanted is None:
        assert stored(outcome)[0] == 1
    else:
        assert refused(outcome) == "condition_failed"
        assert isinstance(outcome, Refused)
        found = wanted if isinstance(wanted, tuple) else (wanted,)
        assert outcome.fields["position"] in found


def test_a_condition_ignores_the_events_of_its_own_command(filled: Lab) -> None:
    new = [event("New", tags=["z"])]
    assert stored(filled.append("c", new, condition=select.event_type("New")))[0] == 1


@pytest.mark.usefixtures("unrecorded")
@pytest.mark.parametrize(
    ("what", "selector"),
    [
        ("tags", select.tags("even", "odd")),
        ("tag and type", select.tags("even") & select.event_type("Rare")),
        ("stream", select.stream("s") & select.event_type("Rare")),
    ],
)
def test_a_condition_that_scans_too_much_is_refused_deterministically(
    lab: Lab, monkeypatch: pytest.MonkeyPatch, what: str, selector: Selector
) -> None:
    monkeypatch.setattr(limits, "CONDITION_SCAN_MAX", 2000)
    rare = event("Rare", tags=["even", "odd"])  # found, if one looked that far
    lab.append("s" if what == "stream" else "t", [rare] if what == "stream" else [event()])
    for _ in range(5):
        lab.append("s", [event(tags=["odd" if n % 2 else "even"]) for n in range(1000)])
    lab.append("t", [rare])
    before = lab.content()
    first = lab.append("new", 1, condition=selector)
    lab.reopen()
    second = lab.append("new", 1, condition=selector)
    assert isinstance(first, Refused)
    assert refused(first) == "limit_exceeded"
    assert first == second
    assert first.fields["setting"] == "condition_scan"
    assert lab.content() == before
    if what != "stream":
        near = lab.append("new", 1, condition=selector, after=4000)
        assert refused(near) == "condition_failed"


def test_the_scan_limit_is_200_000() -> None:
    assert limits.CONDITION_SCAN_MAX == 200_000


@pytest.mark.usefixtures("unrecorded")
def test_all_clauses_share_one_scan_budget(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(limits, "CONDITION_SCAN_MAX", 1500)
    lab.append("s", events(1000, "Common", tags=["a"]))
    lab.append("s", events(1000, "Common", tags=["b"]))
    lab.append("t", [event("Rare", tags=["c"])])
    rare = select.event_type("Rare")
    assert stored(lab.append("u", 1, condition=select.tags("a") & rare))[0] == 1
    both = (select.tags("a") & rare) | (select.tags("b") & rare)
    assert refused(lab.append("u", 1, condition=both)) == "limit_exceeded"


def test_a_condition_skips_scavenged_events(lab: Lab) -> None:
    from pyesdb.model import commands as c

    lab.append("s", [event("A", tags=["x"]), event("A")])
    rule = select.tags("x")
    lab.do(c.TruncateStream, "s", 1)
    assert refused(lab.append("t", 1, ANY, condition=rule)) == "condition_failed"  # hidden, there
    lab.do(c.Scavenge, 0, 10)
    assert stored(lab.append("t", 1, ANY, condition=rule))[0] == 1


@pytest.fixture
def crowded(lab: Lab, monkeypatch: pytest.MonkeyPatch) -> Lab:
    """Two tags with 1000 events each, of which a condition may examine 1500, and a rare one."""
    monkeypatch.setattr(limits, "CONDITION_SCAN_MAX", 1500)
    lab.append("s", [event("Other", tags=["a"]), event("Other", tags=["rare"])])
    lab.append("s", events(1000, "Common", tags=["a", "b"]))
    return lab


COSTLY = (select.tags("a", "b") | select.tags("a", "rare")) & select.event_type("Other")
"""The first alternative uses up most of what may be examined."""


@pytest.mark.usefixtures("unrecorded")
def test_a_condition_on_a_tag_without_later_events_needs_no_scan(crowded: Lab) -> None:
    assert stored(crowded.append("t", 1, condition=COSTLY, after=2))[0] == 1
    assert refused(crowded.append("t", 1, condition=COSTLY, after=1)) == "limit_exceeded"


@pytest.mark.usefixtures("unrecorded")
@pytest.mark.parametrize("known", ["remembered", "reopened"])
def test_a_condition_on_a_scavenged_tag_needs_no_scan_with_or_without_the_cache(
    crowded: Lab, known: str
) -> None:
    from pyesdb.model import commands as c

    crowded.append("gone", [event("Common", tags=["rare"])])
    crowded.do(c.DeleteStream, "gone", ANY)
    crowded.do(c.Scavenge, 0, 10)
    if known == "reopened":
        crowded.reopen()
    assert stored(crowded.append("t", 1, condition=COSTLY, after=2))[0] == 1


@pytest.mark.usefixtures("unrecorded")
@pytest.mark.parametrize("common", [select.tags("b"), select.stream("s")], ids=["tag", "stream"])
def test_a_rare_type_keeps_a_condition_within_its_limit_from_version_6_on(
    crowded: Lab, common: Selector
) -> None:
    crowded.append("s", events(1000, "Common", tags=["b"]))
    crowded.append("t", events(1200, "Rarer"))
    condition = common & select.event_type("Rarer")
    crowded.do(RaiseMachine, 5)
    assert refused(crowded.append("u", 1, condition=condition)) == "limit_exceeded"
    crowded.do(RaiseMachine, 6)
    assert stored(crowded.append("u", 1, condition=condition))[0] == 1
    crowded.append("t", events(400, "Rarer"))
    assert refused(crowded.append("u", 1, condition=condition)) == "limit_exceeded"
    assert (
        refused(crowded.append("u", 1, condition=common & select.event_type("Common")))
        == "condition_failed"
    )
