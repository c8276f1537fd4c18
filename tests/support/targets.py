"""The faces and kinds of stores that `--target` and `--kind` choose, and the mark `not_on`."""

from typing import Any

import pytest

from pyesdb.platform import IS_WINDOWS
from tests.support.options import chosen

REMOTE = "remote", "remote-async"
"""The sync and the async client, with a server in this process."""

PROCESSES = "processes", "processes-forwarded"
"""The sync client with `pyesdb serve --processes 3`. It connects to each process, or only to
process 0, which forwards its calls."""

CLUSTER = "cluster", "cluster-async", "cluster-elsewhere"
"""A client of three nodes. The last one connects through another node, which has no stores."""

FACES = tuple(chosen.target) or ("sync",)
LOCAL = tuple(face for face in ("sync", "async") if face in FACES)

_FACES_OF_KINDS = {
    "default": FACES,
    "created": LOCAL[:1],
    "recovered": LOCAL[:1],
    "restored": LOCAL[:1],
    "copied": LOCAL[-1:],
    "idle": LOCAL[-1:],
    "replicated": LOCAL,
    "restarted": tuple(face for face in FACES if face in LOCAL + REMOTE + PROCESSES),
}
"""The sync and the async API share the code that creates a store, so one is enough for most kinds.
To a client, all kinds are alike. An idle store closes its files before each call. The writes of a
replicated one go through a simulated log (tests/support/replicated/nodes.py). A created one has the
small caches of a quiet store among many, and reads with its write connection. A restarted one
(tests/support/restarted.py) also runs on a single server, which has state of its own."""

KINDS = tuple(chosen.kind) or ("default",)
TARGETS = [(kind, face) for kind in KINDS for face in _FACES_OF_KINDS[kind]]

REPLICATED = chosen.replicated
"""Whether all databases of this run are replicated, `$system` included."""


def check_options() -> None:
    """Refuse options that would drop the tests that they ask for."""
    if kinds := [kind for kind in KINDS if not _FACES_OF_KINDS[kind]]:
        raise pytest.UsageError(f"--kind={kinds[0]} needs --target=sync or --target=async")
    if REPLICATED and set(FACES) != set(LOCAL):
        raise pytest.UsageError("--replicated works only with --target=sync and --target=async")


def describe_setup(face: str) -> dict[str, bool]:
    """Each name that `not_on` accepts, and whether it applies to this face in this run."""
    return {
        "server": face in REMOTE + PROCESSES + CLUSTER,
        "processes": face in PROCESSES,
        "cluster": face in CLUSTER,
        "cluster-elsewhere": face == "cluster-elsewhere",
        "replicated": face in CLUSTER or REPLICATED,
        "sleeping": face in CLUSTER and chosen.sleeping,
        "encrypted": face in CLUSTER and chosen.encrypted,
        "siblings": chosen.processes > 1,
        "windows": IS_WINDOWS,
    }


def is_wanted(item: pytest.Item) -> bool:
    """Whether a test runs on its pair of kind and face. Only the contract runs through a server."""
    face, kind = _face_of(item), _params(item).get("store")
    if face in REMOTE + PROCESSES and item.path.parent.name != "contract":
        return False
    return not face or kind not in KINDS or (kind, face) in TARGETS


def mark(item: pytest.Item) -> None:
    """Mark a test that depends on its target, and skip it where it does not apply."""
    if face := _face_of(item):
        item.add_marker("backend")
    for not_on in item.iter_markers("not_on"):
        setup = describe_setup(face)
        if unknown := set(not_on.args) - setup.keys():
            raise pytest.UsageError(f"{item.nodeid}: `not_on` takes {[*setup]}, not {unknown}")
        if any(setup[name] for name in not_on.args):
            item.add_marker(pytest.mark.skip(reason=not_on.kwargs["reason"]))
    if face in CLUSTER and "clock" in getattr(item, "fixturenames", ()):
        item.add_marker(pytest.mark.skip(reason="the time of an entry comes from the shared log"))


def _params(item: pytest.Item) -> dict[str, Any]:
    callspec = getattr(item, "callspec", None)
    return callspec.params if callspec else {}


def _face_of(item: pytest.Item) -> str:
    params = _params(item)
    return params.get("face") or params.get("kept_own") or params.get("kept_store", ("", ""))[1]
