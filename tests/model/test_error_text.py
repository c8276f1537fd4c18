"""An error keeps its marks between processes, and each interface renders them."""

import copy
import pickle

import msgspec
import pytest

import pyesdb
from pyesdb.cli import failures
from pyesdb.model.error_text import advice, literal, private, to_message
from pyesdb.server.http.problems import to_problem
from pyesdb.wire import codec
from pyesdb.wire.errors import decode_error, encode_error
from pyesdb.wire.messages import Failed


def send(error: pyesdb.PyesdbError) -> pyesdb.PyesdbError:
    data = msgspec.msgpack.encode(encode_error(1, error))
    return decode_error(msgspec.msgpack.decode(data, type=Failed))


@pytest.mark.parametrize("kind", [pyesdb.StoreFailed, pyesdb.AccessDenied, pyesdb.DeadlineExceeded])
def test_the_marked_parts_of_a_message_survive_pickling_and_the_wire(
    kind: type[pyesdb.PyesdbError],
) -> None:
    error = kind("a " + private("b", "c", store="d") + advice(": e", "f"), retry_after=1.0)
    for other in (pickle.loads(pickle.dumps(error)), copy.deepcopy(error), send(error)):
        assert (type(other), type(str(other)), str(other)) == (kind, str, "a b: e")
        assert to_message(other).parts == to_message(error).parts
        assert vars(other) == {"retry_after": 1.0}


def test_each_interface_gives_its_own_advice(capsys: pytest.CaptureFixture[str]) -> None:
    error = pyesdb.StoreFrozen(literal(None) + advice(": any words", "thaw_store"))
    assert to_problem(error).detail.startswith("null: it is read-only until you POST /stores/")
    failures.report(error, as_json=False)
    assert capsys.readouterr().err.startswith("StoreFrozen: None. Next: `pyesdb store thaw`")


def test_only_advice_for_python_is_omitted() -> None:
    message = "a: f(x)" + advice(": wait") + advice(", or call g()", "unknown")
    assert message.render({}) == "a: f(x): wait"
    assert message.split_advice() == ("a: f(x)", "wait, or call g()")


def test_a_newer_client_learns_that_the_server_is_too_old() -> None:
    with pytest.raises(pyesdb.RequestError) as caught:
        codec.decode_query(msgspec.msgpack.encode({"type": "Later"}))
    error = send(pyesdb.RequestError(to_message(caught.value).map(str.upper)))
    assert isinstance(error, pyesdb.NewerFormat)
    assert "LATER" in str(error)


def test_the_marks_decide_the_class_of_an_error_and_not_its_text() -> None:
    text = "malformed command: Object contains unknown field `later`"
    assert type(send(pyesdb.RequestError(text))) is pyesdb.RequestError
