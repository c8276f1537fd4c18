"""Digests of an application's source: its modules, and everything that they import.

Imports come from the source text, so a digest does not depend on what a process has loaded. They
include those inside functions, and those of constants, which no object could reveal.

Invariant: a loaded module's file is read only once, because a deploy may replace the file under a
running program.
"""

import ast
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import cache, cached_property
from hashlib import blake2b
from importlib.util import find_spec, resolve_name
from pathlib import Path
from uuid import uuid4

_LIBRARY_FOLDERS = "site-packages", "dist-packages"


class _Module:
    """A name that may be a module, and its file."""

    def __init__(self, name: str) -> None:
        self.loaded = sys.modules.get(name)
        self._name = name
        self._spec = getattr(self.loaded, "__spec__", None)
        file = getattr(self.loaded, "__file__", None)
        self.path = Path(file) if file else _find_file(name)

    @property
    def is_current(self) -> bool:
        """False if the module was imported or reloaded after this object was created."""
        loaded = sys.modules.get(self._name)
        return loaded is self.loaded and getattr(loaded, "__spec__", None) is self._spec

    @cached_property
    def installation(self) -> str | None:
        """A digest of the installed package that has this module, if there is one."""
        if self.path is None:
            return None
        for entry in self.path, *self.path.parents:
            if entry.parent.name in _LIBRARY_FOLDERS:
                return _read_records(entry.parent).get(entry.name)
        return None

    @cached_property
    def source(self) -> tuple[str, list[str]] | None:
        """A digest of the file, and the names that it imports. None if it is not Python source."""
        if self.path is None:
            return None
        try:
            text = self.path.read_bytes()
            tree = ast.parse(text)
        except (OSError, SyntaxError, ValueError):
            return None
        is_package = self.path.stem == "__init__"
        package = self._name if is_package else self._name.rpartition(".")[0]
        package = getattr(self.loaded, "__package__", None) or package  # `python -m` sets it
        return blake2b(text).hexdigest(), list(_iter_imports(tree, package))


_modules: dict[str, _Module] = {}


def _get_module(name: str) -> _Module:
    module = _modules.get(name)
    if module is None or not module.is_current:
        module = _modules[name] = _Module(name)
    return module


def describe_modules(names: Collection[str]) -> str:
    """Describe these modules and their imports, except for the standard library and PyESDB.

    The imports of an installed package are followed only if it has one of `names`. If a source is
    missing, as in a notebook, the description matches no other.
    """
    own_packages = {name.partition(".")[0] for name in names}
    digests: set[str] = set()
    visited: set[str] = set()
    pending = list(names)
    while pending:
        name = pending.pop()
        package = name.partition(".")[0]
        if name in visited or package in sys.stdlib_module_names or package == "pyesdb":
            continue
        visited.add(name)
        module = _get_module(name)
        if package not in own_packages and module.installation:
            digests.add(module.installation)
        elif module.source:
            digest, imports = module.source
            digests.add(f"{name} {digest}")
            pending += imports
        elif module.path or name in names:  # other names are attributes, or absent modules
            digests.add(uuid4().hex)
    return " ".join(sorted(digests))


def read_modules(names: Iterable[str]) -> None:
    """Read the sources of these modules and their imports now, unless that has been done."""
    for name in names:
        if name not in _modules or not _modules[name].is_current:
            _get_module(name)
            describe_modules([name])


def _find_file(name: str) -> Path | None:
    """Return the file of a module without importing it, or its parent packages."""
    package, *parts = name.split(".")
    try:
        spec = find_spec(package)
    except (ImportError, ValueError):  # a module that no import has created has no spec
        return None
    if spec is None:
        return None
    if not parts:
        return Path(spec.origin) if spec.has_location and spec.origin else None
    for folder in spec.submodule_search_locations or ():
        stem = Path(folder, *parts)
        for path in stem / "__init__.py", stem.with_suffix(".py"):
            if path.is_file():
                return path
    return None


def _iter_imports(node: ast.AST, package: str) -> Iterator[str]:
    """Yield each imported name that may be a module, and its parent packages."""
    for child in ast.iter_child_nodes(node):
        if isinstance(child, ast.Import):
            for alias in child.names:
                yield from _iter_with_parents(alias.name)
        elif isinstance(child, ast.ImportFrom):
            with suppress(ImportError):  # a relative import that this module cannot run
                base = resolve_name("." * child.level + (child.module or ""), package)
                for alias in child.names:
                    yield from _iter_with_parents(f"{base}.{alias.name}")
        elif not isinstance(child, ast.expr):
            yield from _iter_imports(child, package)


def _iter_with_parents(name: str) -> Iterator[str]:
    while name:
        yield name
        name = name.rpartition(".")[0]


@cache
def _read_records(folder: Path) -> dict[str, str]:
    """Return a digest of each entry of a folder of libraries, from the hashes that pip records."""
    lines_by_entry: dict[str, list[str]] = {}
    for record in sorted(folder.glob("*.dist-info/RECORD")):
        with suppress(OSError):
            for line in record.read_text("utf-8", "replace").splitlines():
                if not line.endswith(",,"):  # a compiled file has no hash
                    entry = line.partition(",")[0].partition("/")[0]
                    lines_by_entry.setdefault(entry, []).append(line)
    return {
        entry: blake2b("\n".join(sorted(lines)).encode()).hexdigest()
        for entry, lines in lines_by_entry.items()
    }
