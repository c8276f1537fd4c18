"""Digests of an application's source: its modules, and everything that they import.

Imports come from the source text, so a digest does not depend on what a process has loaded. They
include imports inside functions, and imported constants, which do not name their module.

Invariant: a loaded module's file is read only once, because a deploy may replace the file under a
running program.
"""

import ast
import re
import sys
from collections.abc import Collection, Iterable, Iterator
from contextlib import suppress
from functools import cache, cached_property
from hashlib import blake2b
from importlib.machinery import EXTENSION_SUFFIXES
from importlib.util import find_spec, resolve_name
from pathlib import Path
from typing import NamedTuple
from uuid import uuid4

_IMPORT = re.compile(r"import\b(?=([ \t]*\((?:#.*|[^)#])*+\)|[^\n#;]*))")
"""Finds the keyword and the names after it. Parsing a whole file would take far longer."""
_BEFORE_IMPORT = re.compile(r"(?:^|[:;])\s*(?:lazy\s+)?(from\b[\w.\s]+)?$")


class _Module:
    """A name that may be a module, and its file."""

    def __init__(self, name: str) -> None:
        self.loaded = sys.modules.get(name)
        self._name = name
        self._spec = getattr(self.loaded, "__spec__", None)
        file = getattr(self.loaded, "__file__", None)
        self.path = Path(file) if file else _find_file(name)
        self.is_package = self.path is not None and self.path.stem == "__init__"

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
        depth = self._name.count(".") + self.is_package
        entries = [self.path, *self.path.parents]
        return _digest_installed(entries[depth]) if depth < len(entries) else None

    @cached_property
    def source(self) -> tuple[str, set[str]] | None:
        """A digest of the file, and the names that it imports. None if there is no file."""
        if self.path is None:
            return None
        content = None
        if self.path.suffix != ".pyc":  # its imports are unknown
            with suppress(OSError):
                content = self.path.read_bytes()
        if content is None:  # the loaded code can change only by a reload
            return uuid4().hex, set()
        digest = blake2b(content).hexdigest()
        if self.path.name.endswith(tuple(EXTENSION_SUFFIXES)):
            return digest, set()
        package = self._name if self.is_package else self._name.rpartition(".")[0]
        package = getattr(self.loaded, "__package__", None) or package  # `python -m` sets it
        return digest, set(_iter_imports(content.decode("utf-8-sig", "replace"), package))


class _Description(NamedTuple):
    """A result of `describe_modules`, and the modules whose source it covers."""

    text: str
    modules: list[_Module]


_modules: dict[str, _Module] = {}
_descriptions: dict[frozenset[str], _Description] = {}
"""A program may create a decider per call."""


def _get_module(name: str) -> _Module:
    module = _modules.get(name)
    if module is None or not module.is_current:
        module = _modules[name] = _Module(name)
    return module


def describe_modules(names: Collection[str]) -> str:
    """Describe these modules and their imports, except for the standard library and PyESDB.

    The imports of an installed package are followed only if it has one of `names`. If a module has
    no file, as in a notebook, the description matches no other.
    """
    key = frozenset(names)
    known = _descriptions.get(key)
    if known is not None and all(module.is_current for module in known.modules):
        return known.text
    own_packages = {name.partition(".")[0] for name in names}
    digests: set[str] = set()
    visited: set[str] = set()
    modules: list[_Module] = []
    pending = list(names)
    while pending:
        name = pending.pop()
        package = name.partition(".")[0]
        if name in visited or package in sys.stdlib_module_names or package == "pyesdb":
            continue
        visited.add(name)
        if package not in own_packages and (installation := _find_installation(name)):
            digests.add(installation)
            continue
        module = _get_module(name)
        if module.source:
            digest, imports = module.source
            digests.add(f"{name} {digest}")
            modules.append(module)
            pending += imports
        elif name in names:  # other names are attributes, or absent modules
            return uuid4().hex
    description = blake2b(" ".join(sorted(digests)).encode()).hexdigest()
    _descriptions[key] = _Description(description, modules)
    return description


def is_library(package: str) -> bool:
    """Whether a top-level package is the standard library's, PyESDB, or installed."""
    if package in sys.stdlib_module_names or package == "pyesdb":
        return True
    return _find_installation(package) is not None


def _find_installation(name: str) -> str | None:
    """Return the digest of a module's library. A namespace package has no file to go by."""
    package = _get_module(name.partition(".")[0])
    return (package if package.path else _get_module(name)).installation


def read_modules(names: Iterable[str]) -> None:
    """Read the sources of these modules and their imports now, unless that has been done."""
    for name in names:
        if name not in _modules or not _modules[name].is_current:
            _get_module(name)
            describe_modules([name])


def _find_file(name: str) -> Path | None:
    """Return the file of a module without importing it, or its parent packages."""
    package, *parts = name.split(".")
    parent = _get_module(name.rpartition(".")[0]) if parts else None
    if parent is not None and parent.path is not None and not parent.is_package:
        return None  # most imported names are attributes of a module
    try:
        spec = find_spec(package)
    except ImportError, ValueError:  # a module that no import has created has no spec
        return None
    if spec is None:
        return None
    if not parts:
        return Path(spec.origin) if spec.has_location and spec.origin else None
    for folder in spec.submodule_search_locations or ():
        stem = Path(folder, *parts)
        files = [Path(f"{stem}{suffix}") for suffix in (*EXTENSION_SUFFIXES, ".py")]
        for path in stem / "__init__.py", *files:
            if path.is_file():
                return path
    return None


def _iter_imports(text: str, package: str) -> Iterator[str]:
    """Yield each imported name that may be a module, and its parent packages."""
    for statement in _iter_import_statements(text):
        if isinstance(statement, ast.Import):
            for alias in statement.names:
                yield from _iter_with_parents(alias.name)
        elif isinstance(statement, ast.ImportFrom):
            with suppress(ImportError):  # a relative import that this module cannot run
                base = resolve_name("." * statement.level + (statement.module or ""), package)
                for alias in statement.names:
                    yield from _iter_with_parents(f"{base}.{alias.name}")


def _iter_import_statements(text: str) -> Iterator[ast.stmt]:
    """Yield all import statements. A line of a docstring may count too, which does no harm."""
    text = text.replace("\r\n", "\n")
    joined_text = text.replace("\\\n", " ")
    for variant in {text, joined_text}:  # a backslash in a comment joins no lines
        for match in _IMPORT.finditer(variant):
            line_start = variant.rfind("\n", 0, match.start()) + 1
            if before := _BEFORE_IMPORT.search(variant[line_start : match.start()]):
                with suppress(SyntaxError, ValueError):
                    yield from ast.parse(f"{before[1] or ''}import{match[1]}").body


def _iter_with_parents(name: str) -> Iterator[str]:
    while name:
        yield name
        name = name.rpartition(".")[0]


@cache
def _digest_installed(entry: Path) -> str | None:
    """Return a digest of a top-level package or module, from the hashes that pip has recorded."""
    prefixes = f"{entry.name}/", f"{entry.name},"
    main_files = f"{entry.name}/__init__.py,", f"{entry.name},"
    records = _list_records(entry.parent)
    namesakes = [
        path for path in records if path.parent.name.lower().startswith(entry.stem.lower())
    ]
    lines: list[str] = []
    for record in dict.fromkeys([*namesakes, *records]):
        with suppress(OSError):
            text = record.read_text("utf-8", "replace")
            if any(prefix in text for prefix in prefixes):
                lines += [line for line in text.splitlines() if line.startswith(prefixes)]
                if any(line.startswith(main_files) for line in lines):
                    break  # only a namespace package has several distributions
    hashed_lines = sorted(line for line in lines if not line.endswith(",,"))  # not compiled files
    return blake2b("\n".join(hashed_lines).encode()).hexdigest() if hashed_lines else None


@cache
def _list_records(folder: Path) -> list[Path]:
    return [distribution / "RECORD" for distribution in sorted(folder.glob("*.dist-info"))]
