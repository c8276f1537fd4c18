"""kill -9 of projectors, two that race, rebuilds under load: the totals are exactly right."""

import random
import secrets
import time
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support.options import chosen
from tests.support.projections.child import projection
from tests.support.projections.fixtures import marked
from tests.support.projections.killing import Scene
from tests.support.projections.kits import RARELY, needs_postgres
from tests.support.stress.tools import stress_seconds

pytestmark = pytest.mark.slow

SEED = chosen.seed
"""Read now: the variables of the library are not there any more while a test runs."""

GROUNDS = [marked(kind, {"sqlite"}) for kind in ("sqlite", "psycopg", *sorted(RARELY))]


@pytest.fixture(params=GROUNDS)
def scene(request: pytest.FixtureRequest, tmp_path: Path) -> Iterator[Scene]:
    target = str(tmp_path / "totals.db")
    if needs_postgres(request.param):
        server = request.getfixturevalue("postgres")
        target = server.url(server.schema())
    made = Scene(tmp_path, target, request.param, random.Random("projections"))
    yield made
    made.close()


def own_projection(scene: Scene) -> Any:
    """The projection for this process, which uses the plain driver."""
    return projection("psycopg" if needs_postgres(scene.kind) else "sqlite")


def finished(scene: Scene) -> None:
    """The rest is projected, and all of it is right."""
    head = own_projection(scene).catch_up(scene.store, scene.target).position
    assert scene.check() == head == scene.store.stats().position


@pytest.mark.smoke
def test_a_repeatedly_killed_projector_counts_correctly(scene: Scene) -> None:
    with scene.producing():
        for _ in range(6):
            with scene.child("run") as child:
                scene.kill_after(child, scene.chance.randrange(1, 150))
            scene.check()
    finished(scene)


def test_only_one_of_two_racing_projectors_runs_at_a_time(scene: Scene) -> None:
    """The other takes over when it is killed."""
    with scene.producing(), scene.child("run") as first:
        assert first.said() == "."
        with scene.child("run") as second:
            assert second.said() == "b"
            scene.kill_after(first, scene.chance.randrange(1, 100))
            scene.check()
            said = scene.kill_after(second, 50)
            assert said.strip("b") == "." * 50
            scene.check()
    finished(scene)


def test_a_killed_rebuild_leaves_the_previous_rows(scene: Scene) -> None:
    scene.append(150)
    finished(scene)
    for _ in range(4):
        before = scene.seen()
        handled = scene.chance.randrange(1, 100)
        with scene.child("rebuild", hold=handled) as child:
            assert scene.kill_after(child, handled) == "." * handled
        assert scene.seen() == before
        scene.append(5)
    own_projection(scene).rebuild(scene.store, scene.target)
    finished(scene)


def test_readers_see_only_complete_states_during_rebuilds(scene: Scene) -> None:
    """Readers see one complete state after the other, and never an older one."""
    made = own_projection(scene)
    scene.append(50)
    made.catch_up(scene.store, scene.target)
    last = scene.check()
    # on a busy machine, an ORM is slower than the usual producer, so each rebuild would be longer
    with scene.producing(0.1) if scene.kind in RARELY else scene.producing():
        for _ in range(2):
            with scene.child("rebuild") as child:
                said = ""
                while piece := child.said(100):
                    said += piece
                    position = scene.check()
                    assert position >= last
                    last = position
                assert said.endswith("!")
    finished(scene)


@pytest.mark.stress
@pytest.mark.parametrize(
    "scene", [marked(kind, {"sqlite", "psycopg"}) for kind in ("sqlite", "psycopg")], indirect=True
)
def test_projectors_that_are_killed_for_minutes_count_correctly(scene: Scene) -> None:
    """Two at a time, running or rebuilding; --seed repeats the plan."""
    seed = SEED or secrets.token_hex(4)
    print(f"\n--seed={seed}")
    scene.chance = random.Random(seed)
    end = time.monotonic() + stress_seconds(0.1)
    kills = 0
    with scene.producing():
        while time.monotonic() < end:
            with ExitStack() as stack:
                pair = [
                    stack.enter_context(
                        scene.child(scene.chance.choice(["run", "run", "run", "rebuild"]))
                    )
                    for _ in range(2)
                ]
                while pair:
                    scene.kill_one_of(pair, scene.chance.randrange(1, 150))
                    kills += 1
                    checked(scene)
    finished(scene)
    print(f"{kills} kills, {scene.store.stats().position} events")


def checked(scene: Scene) -> None:
    """The check, unless nothing was ever committed."""
    try:
        scene.check()
    except Exception as error:
        if "no such table" not in str(error) and "does not exist" not in str(error):
            raise
