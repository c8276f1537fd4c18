"""Runs the checks that the fields of a request declare; see `model.calls.administration`."""

from collections.abc import Callable, Mapping
from functools import cache
from typing import Any, Union, get_args, get_origin, get_type_hints

from msgspec import Meta
from msgspec.structs import replace

from pyesdb.config.settings import check_settings
from pyesdb.model.calls.administration import Request
from pyesdb.model.names import check_template_name


def validate[R: Request[Any]](request: R) -> R:
    """Return the request with its fields in their stored form. Raises a RequestError."""
    values = {
        name: check(value)
        for name, check, is_optional in _list_checks(type(request))
        if (value := getattr(request, name)) is not None or not is_optional
    }
    return replace(request, **values)


@cache
def _list_checks(kind: type) -> list[tuple[str, Callable[[Any], Any], bool]]:
    return [
        (name, _NAMED_CHECKS.get(check, check), type(None) in get_args(hint))
        for name, hint in get_type_hints(kind, include_extras=True).items()
        for member in (get_args(hint) if get_origin(hint) is Union else [hint])
        for check in getattr(member, "__metadata__", ())
        if not isinstance(check, Meta)  # the decoder checks these
    ]


def _check_changes(settings: Mapping[str, Any]) -> dict[str, Any]:
    if (template := settings.get("template")) is not None:
        check_template_name(template)
    changes = {name: value for name, value in settings.items() if name != "template"}
    return {**settings, **check_settings(changes, clearing=True)}


_NAMED_CHECKS: dict[Any, Any] = {"settings": check_settings, "setting changes": _check_changes}
