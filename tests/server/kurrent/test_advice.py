"""An error's advice for Python is replaced in KurrentDB's protocol."""

import pyesdb
from pyesdb.model.error_text import advice, literal
from tests.support.programs import library

library("google.protobuf")

from pyesdb.server.kurrent.status import to_failure  # noqa: E402


def test_the_error_for_a_frozen_store_names_the_command_that_thaws_it() -> None:
    error = pyesdb.StoreFrozen(literal(None) + advice(": any words", "thaw_store"))
    assert to_failure(error).text == "None: it is read-only until you run `pyesdb store thaw`"
