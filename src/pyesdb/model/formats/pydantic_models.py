"""Converts pydantic models to JSON and back, without importing pydantic.

Models are stored by field names, and read by names and aliases. Invariant: values are never mixed
up when one field's alias equals another field's name.
"""

import inspect
import re
from collections.abc import Callable, Iterator, Mapping
from functools import lru_cache
from typing import Any, cast


@lru_cache(maxsize=4096)
def is_model(cls: object) -> bool:
    """Whether a class is a pydantic model, or behaves like one."""
    return hasattr(cls, "model_validate_json") and hasattr(cls, "model_dump")


def dump(model: Any) -> object:
    """Encode a model in pydantic's own JSON forms, which it can validate (bytes are text there).

    If a field contains an object of a subclass, only the fields of the annotated class are stored.
    This keeps out a field, such as a password, that only the subclass has.
    """
    return model.model_dump(**_choose_dump_options(model.__class__))


def dump_json(model: Any) -> str:
    """Return a model's JSON text. Unlike `dump`, this keeps keys that collide in JSON."""
    return model.model_dump_json() if hasattr(model, "model_dump_json") else "null"


def get_field_values(model: object) -> list[object]:
    """The values of a model's fields and its extra fields, without running its serializers."""
    return [*getattr(model, "__dict__", {}).values(), getattr(model, "model_extra", None)]


def dump_with_subclasses(model: Any) -> Any:
    """Like `dump`, but nested objects include the fields of their subclasses."""
    cls = model.__class__
    return model.model_dump(**_choose_dump_options(cls), **_choose_subclass_options(cls))


@lru_cache(maxsize=1024)
def _choose_subclass_options(cls: Any) -> dict[str, object]:
    name = "polymorphic_serialization"
    is_supported = name in inspect.signature(cls.model_dump).parameters
    return {name if is_supported else "serialize_as_any": True}  # the name in older versions


def supports_by_name(cls: Any) -> bool:
    """Whether this version of pydantic can read field names in addition to aliases."""
    return "by_name" in inspect.signature(cls.model_validate_json).parameters


@lru_cache(maxsize=1024)
def build_decoder(cls: Any) -> Callable[[bytes], Any]:
    """Return a function that decodes JSON into the model. pydantic's errors propagate."""
    validate = cls.model_validate_json
    if not supports_by_name(cls):
        return validate
    names, aliases, has_clash = _collect_names(cls)
    if not has_clash and validate.__qualname__ == "BaseModel.model_validate_json":
        # unless a class overrides it, the method only calls the validator, and adds 50 % to that
        return lambda data: cls.__pydantic_validator__.validate_json(
            data, by_alias=True, by_name=True
        )
    if not has_clash:
        return lambda data: validate(data, by_alias=True, by_name=True)
    alias_patterns = [re.escape(alias) for alias in sorted(aliases - names)]
    if not alias_patterns:
        return lambda data: validate(data, by_alias=False, by_name=True)
    # these aliases are not field names, so data that contains an alias was written by alias
    by_alias = re.compile(f'"({"|".join(alias_patterns)})"\\s*:'.encode())
    return lambda data: validate(data, by_alias=bool(by_alias.search(data)), by_name=True)


@lru_cache(maxsize=1024)
def _choose_dump_options(cls: Any) -> dict[str, object]:
    """Choose a model's dump options. Use field names if pydantic cannot read its aliases back."""
    options: dict[str, object] = {"mode": "json"}
    parameters = inspect.signature(cls.model_dump).parameters
    if "by_alias" in parameters and (_collect_names(cls)[2] or any(_find_write_only_aliases(cls))):
        options["by_alias"] = False
    return options


def _collect_names(cls: object) -> tuple[set[str], set[str], bool]:
    """Return the names and aliases of all fields, also of nested models, and whether any clash."""
    names: set[str] = set()
    aliases: set[str] = set()
    has_clash = False
    for fields in _iter_fields(cls):
        names |= set(fields)
        for name, field in fields.items():
            field_aliases = _get_validation_keys(field)
            aliases |= field_aliases
            has_clash = has_clash or bool((field_aliases - {name}) & set(fields))
    return names, aliases, has_clash


def _find_write_only_aliases(cls: object) -> Iterator[str]:
    for fields in _iter_fields(cls):
        for name, field in fields.items():
            alias = field.get("serialization_alias")
            if alias and alias not in {name, *_get_validation_keys(field)}:
                yield alias


def _get_validation_keys(field: Mapping[str, Any]) -> set[str]:
    """The top-level keys of a field's validation alias, which is a key, a path or several paths."""
    alias: Any = field.get("validation_alias")
    if isinstance(alias, str):
        return {alias}
    paths: list[Any] = alias or []
    if paths and isinstance(paths[0], str):
        return {paths[0]}
    return {path[0] for path in paths if path and isinstance(path[0], str)}


@lru_cache(maxsize=1024)
def is_discriminated(cls: object) -> bool:
    """False if a field accepts several models without a discriminator, so JSON is ambiguous."""
    for node in _walk_schema(cls):
        if node.get("type") == "union":
            choices: list[Any] = node["choices"]  # each may have a label
            kinds: list[str] = [
                (cast("Any", part)[0] if isinstance(part, tuple) else part)["type"]
                for part in choices
            ]
            if sum(kind in ("model", "definition-ref") for kind in kinds) > 1:
                return False
    return True


@lru_cache(maxsize=1024)
def has_dataclasses(cls: object) -> bool:
    """Whether a model, or a model inside it, has fields for dataclasses."""
    return any(node.get("type") == "dataclass" for node in _walk_schema(cls))


def _iter_fields(cls: object) -> Iterator[Mapping[str, Any]]:
    return (node["fields"] for node in _walk_schema(cls) if node.get("type") == "model-fields")


def _walk_schema(cls: object) -> Iterator[Mapping[str, Any]]:
    stack: list[object] = [getattr(cls, "__pydantic_core_schema__", None)]
    while stack:
        node = stack.pop()
        if isinstance(node, (list, tuple)):
            stack += cast("list[object]", node)
        elif isinstance(node, Mapping):
            mapping = cast("Mapping[str, Any]", node)
            yield mapping
            stack += [part for name, part in mapping.items() if name != "metadata"]
