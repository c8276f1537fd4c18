"""The upcasters of a class that has several names.

Each name has its own version, and a stored event does not say how the versions of two names
correspond. So an upcaster serves another name only if both are registered at the same version, and
never replaces that name's own upcaster. An upcaster that skips an earlier name causes a warning.
"""

import logging
from functools import partial
from typing import Any, NamedTuple

from pyesdb.types.codecs import Upcaster, function_name

logger = logging.getLogger("pyesdb")


class Name(NamedTuple):
    """A name of a class, its version, and the upcasters that are registered for it, by version."""

    name: str
    version: int
    upcasters: dict[int, Upcaster]


def complete_chain(name: Name, names: list[Name]) -> dict[int, Upcaster]:
    """Return the upcasters of a name, with those that the other `names` of its class provide."""
    chain = dict(name.upcasters)
    first_own = min(chain, default=name.version)
    for other in (other for other in names if other.version == name.version):
        for start, upcaster in other.upcasters.items():
            if name is not names[0]:
                chain.setdefault(start, upcaster)
            elif start < first_own:
                # The new name should have no such events. If it has, it may count from its own 1.
                chain.setdefault(start, partial(_refuse, name.name, other.name, start))
    return chain


def _refuse(name: str, earlier_name: str, start: int, _: dict[str, Any]) -> dict[str, Any]:
    raise LookupError(
        f"the upcaster from version {start} is registered only for the earlier name "
        f"{earlier_name!r}, not for {name!r}"
    )


def warn_of_skipped_names(names: list[Name]) -> None:
    """Log a warning for each name whose events are read without an upcaster of a newer name."""
    for index, old in enumerate(names):
        applied = complete_chain(old, names).values()
        skipped = [
            (new, start)
            for new in names[:index]
            for start, upcaster in sorted(new.upcasters.items())
            if upcaster not in applied
        ]
        if not skipped:
            continue
        new, start = skipped[0]
        advice = f"register {old.name!r} with version={new.version}, too"
        if start < old.version:  # the two names count their versions differently
            advice = (
                f"register {old.name!r} with version={old.version + 1}, and decorate the same "
                f"function with upcast({old.name!r}, from_version={old.version}), too"
            )
        logger.warning(
            "Events of type %r are read without the upcaster %s of %r from version %d, although "
            "both are names of one class. Their values may be wrong. To convert them, %s.",
            old.name,
            function_name(new.upcasters[start]),
            new.name,
            start,
            advice,
        )
