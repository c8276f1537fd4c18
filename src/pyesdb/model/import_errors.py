"""Explains why an optional library cannot be imported."""

from pyesdb.model.error_text import private


def explain_import_error(error: ImportError, library: str, if_missing: str) -> str:
    """Return `if_missing`, or the library's own message if the library is installed.

    Advice to install it again would not help if it lacks a shared library or a dependency.
    """
    if isinstance(error, ModuleNotFoundError) and (
        (error.name or "").partition(".")[0] == library.partition(".")[0]
    ):
        return if_missing
    cause = " ".join(str(error).split()).rstrip(".")
    return f"The library {library} is installed, but fails to load" + private(f": {cause}") + "."
