"""A process with the pyesdb of its PYTHONPATH: runs lines of Python that it is sent.

Each line of stdin is a JSON text, an expression or statements. The answer is a line as well: the
value of the expression if that is a literal, or the error that was raised.
"""

import ast
import json
import sys


def answer(code: str, names: dict[str, object]) -> dict[str, str]:
    """The value, or what was raised."""
    try:
        try:
            expression = compile(code, "sent", "eval")
        except SyntaxError:
            exec(compile(code, "sent", "exec"), names)
            return {"value": "None"}
        return {"value": _literal(eval(expression, names))}
    except Exception as error:  # noqa: BLE001  the test that sent the line judges it
        return {"error": type(error).__name__, "said": str(error)}


def _literal(value: object) -> str:
    """Its text; "None" for what has no place in another process, as a store."""
    try:
        ast.literal_eval(repr(value))
    except SyntaxError, ValueError:
        return "None"
    return repr(value)


def main() -> None:
    """Until stdin ends."""
    import pyesdb

    names: dict[str, object] = {"pyesdb": pyesdb}
    exec("from pyesdb import *", names)
    for line in sys.stdin:
        print(json.dumps(answer(json.loads(line), names)), flush=True)


if __name__ == "__main__":
    main()
