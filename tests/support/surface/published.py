"""What programs may rely on, as words of an owner, to be compared with what was published.

    pyesdb.transfer.export_events: store store@1 store! after after=0 ...
        a parameter by its name, by its place, without a default, with this one
    pyesdb.transfer.ExportResult: events bytes ...
    command append: --tag=VALUE --json stream! ...
    json append: position:integer ...

Words may come, and none may go. With those that end in ! it is the other way round: what can be
left out today can be left out for ever.
"""

import importlib
import inspect
import re
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator
from enum import Enum
from typing import Any

from tests.support.surface import compare
from tests.support.surface.spec import REQUIRED, Surface

Facts = Iterator[tuple[str, str]]
"""Of an owner each, and a word."""

MODULES = (
    "operations", "encryption", "transfer", "projections", "testing", "eventsourcing", "worker",
)  # fmt: skip


def lost(published: Iterable[tuple[str, str]], today: Iterable[tuple[str, str]]) -> list[str]:
    """What was promised and does not hold any more."""
    before, now = set(published), set(today)
    owners = {owner for owner, _ in before}
    now |= {(owner, "") for owner, _ in now}
    gone = {(owner, word) for owner, word in before - now if word[-1:] != "!"}
    come = {(owner, word) for owner, word in now - before if word[-1:] == "!" and owner in owners}
    return sorted(f"{owner}: {word}" for owner, word in gone | come)


def written(facts: Iterable[tuple[str, str]]) -> str:
    """One line for each owner."""
    lines: dict[str, list[str]] = defaultdict(list)
    for owner, word in facts:
        lines[owner] += [word] if word and word not in lines[owner] else []
    return "".join(f"{owner}: {' '.join(words)}".rstrip() + "\n" for owner, words in lines.items())


def read(text: str) -> Facts:
    """The facts of such lines."""
    for line in text.splitlines():
        owner, _, words = line.partition(":")
        yield owner, ""
        yield from ((owner, word) for word in words.split())


def _call(where: str, parameters: Iterable[tuple[str, str, object]]) -> Facts:
    """Of names, kinds and defaults (REQUIRED: none)."""
    yield where, ""
    for place, (name, kind, default) in enumerate(parameters, 1):
        if kind.startswith("VAR_"):
            yield where, kind
            continue
        if kind != "POSITIONAL_ONLY":
            yield where, name
        if kind != "KEYWORD_ONLY":
            yield where, f"{name}@{place}"
        yield where, f"{name}!" if default is REQUIRED else f"{name}={_default(default)}"


def _default(value: object) -> str:
    """As a word that is the same in every process."""
    if value is None or isinstance(value, bool | int | float | str | bytes | tuple):
        return repr(value).replace(" ", "")
    return value.name if isinstance(value, Enum) else "..."


def _function(where: str, target: Callable[..., Any]) -> Facts:
    given = compare.signature(target)
    defaults = [REQUIRED if each.default is each.empty else each.default for each in given]
    kinds = [(each.name, each.kind.name) for each in given]
    return _call(where, [(*kind, value) for kind, value in zip(kinds, defaults, strict=True)])


def of_interface(surface: Surface) -> Facts:
    """The facts of api.pyi, the package's own namespace; the Async half follows it."""
    for name in surface.aliases:
        yield name, ""
    for name, function in surface.functions.items():
        yield from _call(name, [(p.name, p.kind, p.default) for p in function.parameters])
    for cls in surface.classes.values():
        yield cls.name, ""
        yield from ((cls.name, name) for name in (*cls.attributes, *cls.members, *cls.methods))
        for name, method in cls.methods.items():
            parameters = [(p.name, p.kind, p.default) for p in method.parameters]
            yield from _call(f"{cls.name}.{name}", parameters)


def of_modules() -> Facts:
    """The other public modules."""
    for name in MODULES:
        module = importlib.import_module(f"pyesdb.{name}")
        for public in sorted(module.__all__):
            value, where = getattr(module, public), f"pyesdb.{name}.{public}"
            yield where, ""
            if isinstance(value, type):
                yield from _class(where, value)
            elif callable(value):
                yield from _function(where, value)


def _class(where: str, cls: type) -> Facts:
    """What a class adds to those of other libraries."""
    if not issubclass(cls, BaseException) and cls.__init__ is not object.__init__:
        yield from _function(where, cls)
    theirs = {base for base in cls.__mro__ if not base.__module__.startswith("pyesdb")}
    known = {name for base in theirs for name in vars(base)}
    for name in sorted(compare.attributes(cls) - known):
        if not name.startswith("_"):
            yield where, name
            value = inspect.getattr_static(cls, name, None)
            if inspect.isfunction(value) or isinstance(value, classmethod | staticmethod):
                yield from _function(f"{where}.{name}", getattr(cls, name))


def of_plugin() -> Facts:
    """The fixtures for pytest."""
    import pyesdb_pytest

    names = sorted(vars(pyesdb_pytest))
    yield from (("fixtures", name) for name in names if name.startswith("pyesdb_"))


def of_errors() -> Facts:
    """What an error is, how JSON names it, and the exit code that it ends in."""
    import pyesdb
    from pyesdb.cli import exits

    for name in sorted(pyesdb.__all__):
        error = getattr(pyesdb, name)
        if isinstance(error, type) and issubclass(error, pyesdb.PyesdbError):
            where = f"error {name}"
            yield where, f"code={error.code}"
            yield where, f"exit={exits.exit_code(error('said'))}"
            yield from ((where, base.__name__) for base in error.__mro__[1:-2])


def of_configuration() -> Facts:
    """Keys of a configuration, and variables."""
    from pyesdb.config import keys, load
    from pyesdb.config.settings import SETTINGS

    yield from (("settings", name) for name in SETTINGS)
    yield from (("settings encryption", name) for name in (*keys._SOURCES, "required"))
    yield from (
        ("variables", name) for name in (*load.OTHER_VARIABLES, *map(load.to_variable, SETTINGS))
    )


def of_views() -> Facts:
    """What people and tools read in the file of a store."""
    from pyesdb.engine.sqlite.statements import statement

    for name, columns in re.findall(r"CREATE VIEW (\w+) \(([^)]*)\)", statement("schema")):
        yield from ((f"view {name}", column.strip()) for column in columns.split(","))


def of_commands() -> Facts:
    """Commands, their arguments and options."""
    import click

    from pyesdb.cli.app import main

    def walk(path: str, command: click.Command) -> Facts:
        yield path, ""
        for given in command.params:
            flags = [*given.opts, *given.secondary_opts]
            if isinstance(given, click.Option):
                value = "" if given.is_flag else "=VALUE"
                yield from ((path, flag + value) for flag in flags)
            else:
                yield path, str(given.name)
            if isinstance(given.type, click.Choice):
                yield from ((path, f"{flags[0]}={choice}") for choice in given.type.choices)
            if given.required:
                yield path, f"{given.name}!"
        if isinstance(command, click.Group):
            for name, each in sorted(command.commands.items()):
                yield from walk(f"{path} {name}", each)

    yield from walk("command", main)


def of_answers() -> Facts:
    """The fields of what commands print under --json, and what may stand in them."""
    import msgspec

    from tests.support.cli.command_tree import ANSWERS

    for command, document in sorted(ANSWERS.items()):
        schema = msgspec.json.schema(document)
        yield from _fields(f"json {command}", "", schema, schema["$defs"])


def _fields(where: str, path: str, schema: dict[str, Any], every: dict[str, Any]) -> Facts:
    """Of an object in a JSON Schema and what is in it: `problems.what:string`."""
    for one in schema.get("anyOf", [schema]):
        described = every[one["$ref"].rpartition("/")[2]] if "$ref" in one else one
        if path:
            yield where, f"{path}:{described.get('type', 'anything')}"
        for name, field in described.get("properties", {}).items():
            yield from _fields(where, f"{path}.{name}".lstrip("."), field, every)
        for inner in ("items", "additionalProperties"):
            if isinstance(described.get(inner), dict):
                yield from _fields(where, f"{path}[]", described[inner], every)


def facts() -> Facts:
    """Everything but the package's own namespace, which api.pyi describes."""
    for source in (
        of_modules, of_plugin, of_errors, of_configuration, of_views, of_commands, of_answers,
    ):  # fmt: skip
        yield from source()
