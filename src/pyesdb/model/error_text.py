"""Error messages with markup for advice, named values and private values.

    StreamNotFound(f"no stream {stream!r}" + advice(": pass missing_ok=True", "missing_ok"))

Interfaces act on the marks, never on the wording. `+` keeps the marks, and an f-string drops them.
"""

import re
from collections.abc import Callable, Iterable, Mapping
from enum import Enum
from typing import Self

import msgspec


class Part(msgspec.Struct, frozen=True, omit_defaults=True):
    """A part of a message, worded for Python. Its fields and names are in the wire protocol."""

    text: str
    name: str = ""
    """The name of a value, or the code of advice."""
    is_advice: bool = False
    public: str | None = None
    """For a private value: the text that replaces the value."""
    store: str = ""
    """Clients with access to this store may see the private value; if "", only administrators."""


class Message(str):
    """An error message with its marked parts. Convert it with `str` before encoding it."""

    __slots__ = ("parts",)
    parts: tuple[Part, ...]

    def __new__(cls, parts: Iterable[Part]) -> Self:
        """Join parts."""
        parts = tuple(parts)
        message = super().__new__(cls, "".join([part.text for part in parts]))
        message.parts = parts
        return message

    def __reduce__(self) -> tuple[object, ...]:
        return Message, (self.parts,)

    def __add__(self, other: str) -> Message:
        return Message(self.parts + _to_parts(other))

    def __radd__(self, other: str) -> Message:
        return Message(_to_parts(other) + self.parts)

    def get(self, name: str) -> str:
        """Return the text of a named value or of an advice code; "" if there is none."""
        return next((part.text for part in self.parts if part.name == name), "")

    def map(self, change: Callable[[str], str]) -> Message:
        """Change the text of each part, and keep the marks."""
        return Message(msgspec.structs.replace(part, text=change(part.text)) for part in self.parts)

    def render(self, terms: Mapping[str, str]) -> str:
        """Return the text in an interface's terms. Python advice without a term is omitted."""
        return "".join(
            terms.get(part.name, "" if part.is_advice and part.name else part.text)
            for part in self.parts
        )

    def with_options(self) -> Message:
        """Replace each `argument` with its option."""
        return Message(Part(p.name) if p.name.startswith("--") else p for p in self.parts)

    def split_advice(self) -> tuple[str, str]:
        """Split the message into the problem and the advice."""
        problem = "".join(part.text for part in self.parts if not part.is_advice)
        return problem, "".join(part.text for part in self.parts if part.is_advice).lstrip(":;,. ")


def _to_parts(text: str) -> tuple[Part, ...]:
    return text.parts if isinstance(text, Message) else (Part(text),)


def to_message(error: BaseException | str) -> Message:
    """Return `str(error)` with its marks."""
    text = error.args[0] if isinstance(error, BaseException) and error.args else error
    return text if isinstance(text, Message) else Message([Part(str(error))])


def advice(text: str, code: str = "") -> Message:
    """Mark advice, including the punctuation before it. Python-specific advice needs a code."""
    return Message([Part(text, code, is_advice=True)])


def named(name: str, text: str) -> Message:
    """Mark a value that an interface may extract, or replace with its own term."""
    return Message([Part(text, name)])


def argument(text: str, option: str) -> Message:
    """Mark a Python argument or call, and name it after the option that does the same."""
    return named(option, text)


def literal(value: object) -> str:
    """Return the `repr` of a value. None and enum members are marked with that name."""
    text = repr(value)
    return named(text, text) if value is None or isinstance(value, Enum) else text


def private(text: str, public: str = "", *, store: str = "") -> Message:
    """Mark a value that a server hides from tenants. See `Part`."""
    return Message([Part(text, public=public, store=store)])


def process(pid: int, command: str) -> str:
    """Describe a process for an error message, marking its command line as private."""
    return str(pid) + private(f" ({command})")


def mark_group(match: re.Match[str], replacement: Message) -> Message:
    """Return the text of a match, with `replacement` in place of its first group."""
    return to_message(match.string[: match.start(1)] + replacement + match.string[match.end(1) :])


RECORDED = "recorded"
"""Marks a text that was stored without its marks. A server searches it for private values."""
AN_INT = named("int", "an int")
A_STR = named("str", "a str")
THE_CALL = named("call", "the call")
UNSTORED = "unstored"
"""Marks the claim that nothing was stored. It is false after the first step of a job."""
NOTHING_STORED = named(UNSTORED, " Nothing was stored.")
SEE_ERRORS = "See docs/reference/errors.md."
"""Ends a message that has further remedies."""
UPGRADE = advice(": upgrade pyesdb")
