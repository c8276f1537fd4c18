"""The options of these tests. `pytest --help` shows them.

They are read before any conftest.py is imported, so modules may use `chosen` when they load.
Programs that are not run by pytest get the defaults.
"""

from collections.abc import Sequence
from dataclasses import dataclass, field, fields
from typing import Any, NoReturn

import pytest

TARGETS = (
    *("sync", "async", "remote", "remote-async"),
    *("processes", "processes-forwarded"),
    *("cluster", "cluster-async", "cluster-elsewhere"),
)
KINDS = "default", "created", "recovered", "restored", "copied", "idle", "replicated", "restarted"
OPTIONAL = (
    *("libraries", "nats", "postgresql", "redis", "history"),
    *("encryption", "web", "s3", "deploy", "java"),
)


def _option(default: Any, help: str, **parsing: Any) -> Any:
    return field(default=default, metadata={"help": help, **parsing})


def _repeated(choices: tuple[str, ...], help: str) -> Any:
    parsing = {"help": f"{help}; may be repeated", "choices": choices, "action": "append"}
    return field(default=(), metadata=parsing)


@dataclass
class Options:
    """One field for each option."""

    target: Sequence[str] = _repeated(TARGETS, "run the contract through this interface (sync)")
    kind: Sequence[str] = _repeated(KINDS, "run the contract on this kind of store (default)")
    replicated: bool = _option(
        False, "send the writes of all stores through a simulated log", action="store_true"
    )
    sleeping: bool = _option(
        False, "let the stores of in-process nodes sleep and wake all the time", action="store_true"
    )
    sharing: bool = _option(
        False, "let the stores of in-process nodes share their streams", action="store_true"
    )
    encrypted: bool = _option(
        False,
        "encrypt all stores of in-process nodes; needs `make encryption`",
        action="store_true",
    )
    processes: int = _option(1, "how many processes the servers of the tests have (1)", type=int)
    server: str = _option("", "the folder with the server's package, for the targets `processes*`")
    seaweedfs: bool = _option(
        False, "test buckets against SeaweedFS instead of MinIO", action="store_true"
    )
    require: Sequence[str] = _repeated(OPTIONAL, "fail, and do not skip, if the machine lacks this")
    seed: str = _option("", "repeat the random choices of the run that printed this seed")
    minutes: float = _option(10.0, "how long the tests marked `stress` run (10)", type=float)
    stores: int = _option(3000, "how many stores the stress test of a fleet has (3000)", type=int)
    rows: int = _option(3000, "how many events the tests move out of PostgreSQL (3000)", type=int)
    shrink: bool = _option(
        False, "let hypothesis shorten a failing example, which takes minutes", action="store_true"
    )
    replay: int = _option(16, "replay the log of one in so many stores (16); 0: none", type=int)
    picture: str = _option("", "the file to which the test of the console's picture writes it")


chosen = Options()


def absent(what: str, why: str) -> NoReturn:
    """Skip a test that needs something optional, or fail it if that is required."""
    __tracebackhide__ = True
    if what in chosen.require:
        pytest.fail(f"--require={what}: {why}")
    pytest.skip(why, allow_module_level=True)


def pytest_addoption(parser: pytest.Parser) -> None:
    group = parser.getgroup("pyesdb-tests", "the tests of PyESDB")
    for option in fields(Options):
        group.addoption(f"--{option.name}", default=None, **option.metadata)


@pytest.hookimpl(tryfirst=True)
def pytest_load_initial_conftests(early_config: pytest.Config) -> None:
    for option in fields(Options):
        if (value := getattr(early_config.known_args_namespace, option.name)) is not None:
            setattr(chosen, option.name, value)
