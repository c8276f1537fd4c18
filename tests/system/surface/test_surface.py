"""The package against api.pyi, sync and async."""

import inspect
from typing import get_type_hints

import pytest

import pyesdb
from tests.support.surface import compare
from tests.support.surface.spec import (
    TWINS,
    Class,
    load_errors,
    load_surface,
)

SURFACE = load_surface()
ERRORS = load_errors()

CLASSES = list(SURFACE.classes)
FUNCTIONS = list(SURFACE.functions)
ENUMS = [name for name in CLASSES if {"Enum", "StrEnum"} & set(SURFACE.classes[name].bases)]


def expected_class(name: str) -> Class:
    """A class of api.pyi; StoreConfig has an attribute for every setting."""
    found = SURFACE.classes[name]
    if name == "StoreConfig":
        settings = SURFACE.classes["StoreSettings"].attributes
        kept = dict.fromkeys(settings, "")
        found.attributes = {**kept, **found.attributes}
    return found


@pytest.mark.parametrize("name", CLASSES)
def test_each_class_matches_its_declaration(name: str) -> None:
    cls = getattr(pyesdb, name, None)
    assert isinstance(cls, type), f"pyesdb.{name} is missing"
    assert list(compare.sync_class(expected_class(name), cls)) == []


@pytest.mark.parametrize("name", TWINS)
def test_each_async_class_matches_its_sync_declaration(name: str) -> None:
    cls = getattr(pyesdb, f"Async{name}", None)
    assert isinstance(cls, type), f"pyesdb.Async{name} is missing"
    assert list(compare.async_class(SURFACE.classes[name], cls)) == []


@pytest.mark.parametrize("name", FUNCTIONS)
def test_each_function_matches_its_declaration(name: str) -> None:
    target = getattr(pyesdb, name)
    assert list(compare.parameters(name, SURFACE.functions[name], target)) == []


def test_open_async_has_the_parameters_of_open_and_is_awaited_or_entered() -> None:
    expected = SURFACE.functions["open"]
    assert list(compare.parameters("open", expected, pyesdb.open_async)) == []
    assert not inspect.iscoroutinefunction(pyesdb.open_async)
    opening = get_type_hints(pyesdb.open_async)["return"]
    for name in ("__await__", "__aenter__", "__aexit__"):
        assert hasattr(opening, name), name


@pytest.mark.parametrize("name", ENUMS)
def test_each_enum_has_its_declared_members(name: str) -> None:
    expected = SURFACE.classes[name].members
    actual = {member.name: member.value for member in getattr(pyesdb, name)}
    assert set(actual) == set(expected)
    fixed = {key: value for key, value in expected.items() if value is not ...}
    assert {key: actual[key] for key in fixed} == fixed


@pytest.mark.parametrize("name", ["Events", "AsyncEvents"])
def test_read_results_are_iterable(name: str) -> None:
    cls = getattr(pyesdb, name)
    assert hasattr(cls, "__aiter__" if name.startswith("Async") else "__iter__")


def test_each_declared_alias_exists() -> None:
    missing = [name for name in SURFACE.aliases if not hasattr(pyesdb, name)]
    assert missing == []


def test_every_public_name_is_declared() -> None:
    twins = {f"Async{name}" for name in TWINS}
    allowed = SURFACE.names() | set(ERRORS) | twins | {"open_async", "__version__"}
    assert set(pyesdb.__all__) - allowed == set()
    required = {*CLASSES, *FUNCTIONS, *SURFACE.aliases, *ERRORS, *twins, "open_async"}
    assert required - set(pyesdb.__all__) == set()
    public = {name for name in dir(pyesdb) if not name.startswith("_")
              and not inspect.ismodule(getattr(pyesdb, name))}  # fmt: skip
    assert public - set(pyesdb.__all__) == set(), "public in the namespace, not in __all__"


@pytest.mark.parametrize("name", TWINS)
def test_sync_and_async_classes_have_no_undeclared_public_members(name: str) -> None:
    expected = SURFACE.classes[name]
    allowed = {*expected.methods, *expected.attributes}
    assert compare.public_methods(getattr(pyesdb, name)) - allowed == set()
    assert compare.public_methods(getattr(pyesdb, f"Async{name}")) - allowed == set()
