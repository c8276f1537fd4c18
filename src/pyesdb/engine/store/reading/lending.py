"""Lends the write connection of a quiet store to a brief read.

A second connection would nearly double the store's memory, and lose its cache at each commit.

Invariant: the read runs as the write queue's leader, so no transaction is open before or after it.
"""

from collections.abc import Callable
from pathlib import Path
from typing import TypeVar

from pyesdb.engine.sqlite.errors import FAILURES, translate
from pyesdb.engine.sqlite.forking import in_sqlite
from pyesdb.engine.store.reader import Reader
from pyesdb.engine.store.writing.applier import Applier
from pyesdb.engine.store.writing.group_commit import WriteQueue
from pyesdb.engine.store.writing.proposer import Proposer
from pyesdb.model.errors import PyesdbError

T = TypeVar("T")


def read_with_writer(
    queue: WriteQueue | Proposer, applier: Applier, path: Path, question: Callable[[Reader], T]
) -> list[T]:
    """Return [answer], or [] if the write connection is in use. Commands wait for the answer."""
    answers: list[T] = []
    errors: list[BaseException] = []

    def read() -> None:
        with in_sqlite():
            if (reader := applier.file.as_reader()) is None:
                return
            applier.file.must_reopen = True  # stays set after a signal or a defect
            try:
                answers.append(question(reader))
            except (*FAILURES, PyesdbError) as error:  # raising here would start a new leader
                errors.append(error)
            applier.file.must_reopen = bool(reader.connection.txn_state())

    queue.run_if_idle(read)
    if not errors:
        return answers
    if isinstance(errors[0], PyesdbError):
        raise errors.pop()
    raise translate(errors[0], path) from errors.pop()
