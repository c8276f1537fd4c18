"""Frameworks and editors can evaluate the annotations of the public interface."""

import inspect
from collections.abc import Iterator
from functools import cached_property
from importlib import import_module
from typing import get_type_hints

import pytest

from tests.support.programs import library
from tests.support.surface.published import MODULES

LIBRARIES = {"pyesdb.eventsourcing": "eventsourcing", "pyesdb.django": "django"}


def list_annotated(name: str, value: object) -> Iterator[tuple[str, object]]:
    """Yield a function, or a class with its public methods and properties."""
    if inspect.isfunction(value):
        yield name, value
    if not inspect.isclass(value):
        return
    yield name, value
    for attribute, member in inspect.getmembers_static(value):
        if attribute.startswith("_") and not attribute.endswith("__"):
            continue
        match member:
            case property(fget=function) | cached_property(func=function):
                pass
            case classmethod(__func__=function) | staticmethod(__func__=function):
                pass
            case function:
                pass
        if inspect.isfunction(function) and function.__module__.startswith("pyesdb"):
            yield f"{name}.{attribute}", function


@pytest.mark.parametrize(
    "module_name", ["pyesdb", *(f"pyesdb.{name}" for name in (*MODULES, "server", "django"))]
)
def test_get_type_hints_works_on_every_public_class_and_method(module_name: str) -> None:
    if module_name in LIBRARIES:
        library(LIBRARIES[module_name])
    module = import_module(module_name)
    annotated = [
        each for name in module.__all__ for each in list_annotated(name, getattr(module, name))
    ]
    problems: list[str] = []
    for name, value in annotated:
        try:
            get_type_hints(value)
        except (NameError, TypeError, AttributeError) as error:
            problems.append(f"{name}: {error!r}")
    assert annotated
    assert problems == []
