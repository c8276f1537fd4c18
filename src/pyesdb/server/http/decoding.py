"""Decodes query parameters, headers and JSON bodies, and refuses unknown and repeated names."""

import re
from collections.abc import Iterable, Iterator
from datetime import datetime
from difflib import get_close_matches
from functools import cache
from typing import Any, NamedTuple, cast
from urllib.parse import parse_qsl

import msgspec
from msgspec import inspect
from msgspec.structs import astuple

from pyesdb.model import limits
from pyesdb.model.errors import LimitExceeded, RequestError
from pyesdb.model.formats.encoding import is_deeper_than
from pyesdb.model.formats.json_text import explain_malformed
from pyesdb.model.versions import Cursor
from pyesdb.server.gateway.throttling import in_steps
from pyesdb.server.http.events import Time
from pyesdb.server.http.fields import CURSOR_PATTERN, NULL

_PARAMETERS_MAX = 1000
_INTEGER = re.compile(r"-?[0-9]{1,30}")
_FLOAT = re.compile(r"-?[0-9]+(\.[0-9]+)?([eE][-+]?[0-9]+)?")
_MESSAGE_MAX = 300
_PYTHON_TYPE_NAMES = re.compile(r"\b(str|int|float|bool|bytes|datetime)\b(?=[^`]*`)")
_JSON_TYPE_NAMES = {
    "str": "string",
    "int": "integer",
    "float": "number",
    "bool": "boolean",
    "bytes": "base64",
    "datetime": "time",
}


def _iter_members(kind: inspect.Type) -> Iterator[inspect.Type]:
    """Yield the alternatives of a type, without their annotations."""
    if isinstance(kind, inspect.Metadata):
        yield from _iter_members(kind.type)
    elif isinstance(kind, inspect.UnionType):
        for member in kind.types:
            yield from _iter_members(member)
    else:
        yield kind


def _explain_error(error: Exception) -> str:
    """Return msgspec's message with the type names of JSON. The message may quote a long input."""
    message, separator, location = str(error).removesuffix(" - at `key` in `$`").partition(" - at ")
    if message.startswith("Expected"):
        message = _PYTHON_TYPE_NAMES.sub(lambda match: _JSON_TYPE_NAMES[match[0]], message)
    return f"{message[:_MESSAGE_MAX]}{' at ' if separator else ''}{location[:_MESSAGE_MAX]}"


# -- parameters and headers


class _Parameter(NamedTuple):
    """Converts the text of a parameter to its declared type."""

    hint: object
    kinds: frozenset[type[inspect.Type]]
    is_list: bool
    pattern: str | None

    def convert(self, texts: list[str], label: str) -> object:
        if len(texts) > 1 and not self.is_list:
            raise RequestError(f"The {label} is repeated. Send it once.")
        values = [self._parse_value(text) for text in texts]
        try:
            return msgspec.convert(values if self.is_list else values[0], self.hint)
        except msgspec.ValidationError as error:
            reason = self._explain(error, texts[0])
            raise RequestError(f"The {label} is invalid: {reason}.") from None

    def _explain(self, error: Exception, text: str) -> str:
        """Explain an invalid value. msgspec's "got `string`" is useless, as all values are text."""
        message = _explain_error(error)
        if inspect.BoolType in self.kinds:
            return f"Send `true` or `false`, not {text[:80]!r}"
        if inspect.DateTimeType in self.kinds and "RFC3339" in message:
            return f"{text[:80]!r} is not a time like 2030-01-31T12:00:00Z. Write a + as %2B"
        if "matching regex" in message:
            return f"{'A value' if self.is_list else repr(text[:80])} does not match {self.pattern}"
        return message.replace("got `string`", f"got {text[:80]!r}")

    def _parse_value(self, text: str) -> object:
        if inspect.IntType in self.kinds and _INTEGER.fullmatch(text):
            return int(text)
        if inspect.FloatType in self.kinds and _FLOAT.fullmatch(text):
            return float(text)
        if inspect.BoolType in self.kinds and text in ("true", "false"):
            return text == "true"
        return text


@cache
def _build_parameter(hint: object) -> _Parameter:
    members = list(_iter_members(inspect.type_info(hint)))
    items = [member.item_type for member in members if isinstance(member, inspect.CollectionType)]
    members = list(_iter_members(items[0])) if items else members
    pattern = next((m.pattern for m in members if isinstance(m, inspect.StrType)), None)
    return _Parameter(hint, frozenset(map(type, members)), bool(items), pattern)


@cache
def _get_parameters(
    kind: type[msgspec.Struct],
) -> dict[str, tuple[msgspec.structs.FieldInfo, _Parameter]]:
    fields = msgspec.structs.fields(kind)
    return {field.encode_name: (field, _build_parameter(field.type)) for field in fields}


def _decode_struct[T](kind: type[T], pairs: Iterable[tuple[str, str]], noun: str) -> T:
    fields, values = _get_parameters(kind), dict[str, object]()
    texts_by_name: dict[str, list[str]] = {}
    for name, text in pairs:
        if name not in fields:
            names = get_close_matches(name[:80], fields, 1)
            hint = f"Did you mean {names[0]!r}?" if names else f"Known are: {', '.join(fields)}."
            raise RequestError(f"This route has no {noun} {name[:80]!r}. {hint}")
        texts_by_name.setdefault(name, []).append(text)
    for name, (field, parameter) in fields.items():
        if name in texts_by_name:
            values[field.name] = parameter.convert(texts_by_name[name], f"{noun} {name!r}")
        elif field.required:
            raise RequestError(f"The {noun} {name!r} is required.")
    return kind(**values)


def decode_query[T](kind: type[T], query: bytes) -> T:
    """Decode a query string. Only list parameters may be repeated. Raises RequestError."""
    try:
        pairs = parse_qsl(
            query.decode(), keep_blank_values=True, errors="strict", max_num_fields=_PARAMETERS_MAX
        )
    except ValueError:
        raise RequestError(
            f"The query must be percent-encoded UTF-8 with at most {_PARAMETERS_MAX:,} parameters."
        ) from None
    return _decode_struct(kind, pairs, "parameter")


def decode_headers[T](kind: type[T], headers: Iterable[tuple[bytes, bytes]]) -> T:
    """Decode the headers that are fields of `kind`. Raises RequestError."""
    names = {name.lower().encode(): name for name in _get_parameters(kind)}
    pairs = [(names[name], decode_header(value)) for name, value in headers if name in names]
    return _decode_struct(kind, pairs, "header")


def decode_header(value: bytes) -> str:
    """Decode a header. curl sends UTF-8, and browsers send Latin-1."""
    try:
        return value.decode()
    except UnicodeDecodeError:
        return value.decode("latin-1")


def decode_segment(hint: object, name: str, text: str) -> object:
    """Decode a parameter in the path. Raises RequestError."""
    return _build_parameter(hint).convert([text], f"{name} in the path")


def decode_start(text: str) -> Cursor | datetime:
    """Decode the parameter `after` as a cursor or a time. Raises RequestError."""
    if re.fullmatch(CURSOR_PATTERN, text):
        return Cursor.parse(text)
    if not text[:4].isdigit():
        raise RequestError(
            f"The parameter 'after' is invalid: {text[:80]!r} is not a position, cursor or time."
        )
    return cast(datetime, _build_parameter(Time).convert([text], "parameter 'after'"))


# -- bodies


ITEMS = "items in a body"
"""The `setting` of the LimitExceeded for a body with too many items."""
ITEMS_MAX = limits.APPEND_EVENTS_MAX
"""The maximum number of items in one array or object."""
_OBJECTS_MAX = 25_000
"""Maximum objects per body. An append needs one per stream, event and selector alternative."""
_DEPTH_MAX = 1000
"""Maximum JSON nesting. Without it, the limit would depend on the size of the thread's stack."""
_NOT_STRUCTURE = bytes(byte for byte in range(256) if byte not in b'[]{}"')


class _JsonShape(NamedTuple):
    """The nesting of objects and arrays in a type. User-supplied JSON (`Raw`) is opaque."""

    fields: dict[str, _JsonShape | None] | None
    """The shapes of the object's fields. None if the value cannot be an object."""
    is_array: bool
    item: _JsonShape | None
    omissible: frozenset[str]
    """The optional fields for which null is treated as omitted."""


def _is_omissible(field: inspect.Field) -> bool:
    nullable = inspect.NoneType, inspect.RawType, inspect.AnyType
    return not (
        field.required or any(isinstance(kind, nullable) for kind in _iter_members(field.type))
    )


def _build_shape(kind: inspect.Type) -> _JsonShape | None:
    fields, is_array, item, omissible = None, False, None, frozenset[str]()
    for member in _iter_members(kind):
        if isinstance(member, inspect.StructType | inspect.TypedDictType):
            fields = {field.encode_name: _build_shape(field.type) for field in member.fields}
            omissible = frozenset(f.encode_name for f in member.fields if _is_omissible(f))
        elif isinstance(member, inspect.DictType):
            fields = dict[str, _JsonShape | None]()
        elif isinstance(member, inspect.CollectionType):
            is_array, item = True, _build_shape(member.item_type)
    return _JsonShape(fields, is_array, item, omissible) if is_array or fields is not None else None


class _ObjectKey(str):
    """A JSON object key. Subclassing `str` makes msgspec pass each key to `dec_hook`."""

    __slots__ = ()


_decode_array = msgspec.json.Decoder(list[msgspec.Raw]).decode
_decode_fields = msgspec.json.Decoder(dict[str, msgspec.Raw]).decode


@cache
def _get_array_decoder() -> msgspec.json.Decoder[Any]:
    """Return a decoder that keeps the first ITEMS_MAX + 1 items, and skips the rest."""
    fields = [(f"item{number}", msgspec.Raw, None) for number in range(ITEMS_MAX + 1)]
    return msgspec.json.Decoder(msgspec.defstruct("Items", fields, array_like=True))


def _too_many_error(what: str, limit: int) -> LimitExceeded:
    return LimitExceeded(
        f"The body has more than {limit:,} {what}. Nothing was stored. Split the request.",
        setting=ITEMS,
        limit=limit,
        value=limit + 1,
    )


class _BodyChecker:
    """Rejects duplicate keys and oversized collections before a body is decoded.

    msgspec would use the last of two equal keys. It would also build millions of objects from a
    body of 8 MiB, and block all other threads meanwhile.
    """

    def __init__(self) -> None:
        self._objects = 0
        self._names: set[str] = set()
        self._path = ""
        self._decode_object = msgspec.json.Decoder(
            dict[_ObjectKey, msgspec.Raw], dec_hook=self._check_name
        ).decode

    def _check_name(self, _: type, name: str) -> _ObjectKey:
        """Check a key. msgspec converts a ValueError into its ValidationError."""
        if name in self._names:
            raise ValueError(f"The field {name[:80]!r} is repeated in `{self._path}`")
        if len(self._names) == ITEMS_MAX:
            raise ValueError(f"There are more than {ITEMS_MAX:,} fields in `{self._path}`")
        self._names.add(name)
        return _ObjectKey(name)

    def check(self, shape: _JsonShape, text: bytes | msgspec.Raw, path: str) -> None:
        first_byte = bytes(memoryview(text)[:1])
        if first_byte == b"[" and shape.is_array:
            is_long = len(text) > 2 * ITEMS_MAX
            if is_long and astuple(_get_array_decoder().decode(text))[-1] is not None:
                raise _too_many_error(f"items in `{path}`", ITEMS_MAX)
            if shape.item is not None:
                for index, item in enumerate(in_steps(_decode_array(text))):
                    self.check(shape.item, item, f"{path}[{index}]")
        elif first_byte == b"{" and shape.fields is not None:
            self._objects += 1
            if self._objects > _OBJECTS_MAX:
                raise _too_many_error("objects, not counting those in data", _OBJECTS_MAX)
            self._names, self._path = set(), path
            for name, value in self._decode_object(text).items():
                if inner := shape.fields.get(name):
                    self.check(inner, value, f"{path}.{name}")


@cache
def _get_decoder(kind: Any) -> tuple[msgspec.json.Decoder[Any], _JsonShape | None]:
    return msgspec.json.Decoder(kind), _build_shape(inspect.type_info(kind))


def _is_too_deep(body: bytes) -> bool:
    """Return True if valid JSON nests too deeply. Brackets in strings do not count."""
    if body.count(b"[") + body.count(b"{") <= _DEPTH_MAX:
        return False
    structure = body.replace(b"\\\\", b"").replace(b'\\"', b"").translate(None, _NOT_STRUCTURE)
    return is_deeper_than(b"".join(structure.replace(b'""', b"").split(b'"')[::2]), _DEPTH_MAX)


def _drop_nulls(shape: _JsonShape | None, text: msgspec.Raw) -> object:
    """Drop the optional fields that are null from validated JSON. Users' JSON is unchanged."""
    first_byte = bytes(memoryview(text)[:1])
    if shape is not None and first_byte == b"[" and shape.item is not None:
        return [_drop_nulls(shape.item, item) for item in in_steps(_decode_array(text))]
    if shape is not None and first_byte == b"{" and shape.fields:
        return {
            name: _drop_nulls(shape.fields.get(name), value)
            for name, value in _decode_fields(text).items()
            if name not in shape.omissible or value != NULL
        }
    return text


def _list_known_fields(shape: _JsonShape | None, message: str) -> str:
    """For msgspec's message about an unknown field, list the fields of the object that it names."""
    if not message.startswith("Object contains unknown field"):
        return ""
    _, separator, location = message.rpartition("` - at `$")
    for name in re.findall(r"\.(\w+)|\[", location[:_MESSAGE_MAX] if separator else ""):
        shape = shape and ((shape.fields or {}).get(name) if name else shape.item)
    return f" Known are: {', '.join(shape.fields)}." if shape and shape.fields else ""


def decode_body[T](kind: type[T], body: bytes, *, is_patch: bool = False) -> T:
    """Decode a JSON body. Raises RequestError.

    Many serializers write null for an unset field, so null counts as omitted. In a patch, null
    resets a field, and is refused if the field cannot be reset. Nulls are removed only after
    decoding has failed, so other bodies cost nothing extra.
    """
    if not body:
        raise RequestError("The body is empty, but this route needs JSON.")
    (decoder, shape), body = _get_decoder(kind), body.lstrip(b" \t\r\n")
    try:
        if shape is not None:
            _BodyChecker().check(shape, body, "$")
        try:
            decoded = decoder.decode(body)
        except msgspec.ValidationError:
            if is_patch or b"null" not in body:
                raise
            decoded = decoder.decode(msgspec.json.encode(_drop_nulls(shape, msgspec.Raw(body))))
        if not _is_too_deep(body):
            return decoded
    except msgspec.ValidationError as error:
        hint = _list_known_fields(shape, str(error))
        raise RequestError(f"The body is invalid: {_explain_error(error)}.{hint}") from None
    except (msgspec.DecodeError, UnicodeDecodeError) as error:
        cause = explain_malformed(body, error)
        raise RequestError(f"The body is not JSON in UTF-8: {cause}.") from None
    except RecursionError:
        pass
    raise RequestError("The JSON of the body is nested too deeply.")
