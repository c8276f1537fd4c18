"""Finds the texts that a package's source builds, each in its longest form.

A value that is only known at run time counts as one word. A name, a condition or a call stands
for the longest text that the source can give it.
"""

import ast
from collections import defaultdict
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass, field
from pathlib import Path

WORDS_MAX = 40
_VALUE = "…"
_MARKED_ARGUMENT = {"advice": 0, "argument": 0, "private": 0, "named": 1}
"""The place of the text in each function of `error_text`."""

type Arguments = Mapping[str, str]


def count_words(text: str) -> int:
    return len(text.split())


def _choose_longest(texts: Iterable[str]) -> str:
    return max(texts, key=lambda text: (count_words(text), len(text)), default=_VALUE)


@dataclass(eq=False)
class Scope:
    """A module or a function."""

    module: Module
    parameters: list[str] = field(default_factory=list)
    values: dict[str, list[ast.expr]] = field(default_factory=lambda: defaultdict(list))
    additions: dict[str, list[ast.expr]] = field(default_factory=lambda: defaultdict(list))
    results: list[ast.expr] = field(default_factory=list)
    errors: list[ast.expr] = field(default_factory=list)
    expressions: list[ast.expr] = field(default_factory=list)
    """All expressions that may build a text."""


class Module:
    """The scopes of a module, and the names that it imports."""

    def __init__(self, source: str) -> None:
        self.functions: dict[str, list[Scope]] = defaultdict(list)
        self.imports: dict[str, str] = {}
        self.top = Scope(self)
        self.scopes = [self.top]
        self._visit(ast.parse(source), self.top)

    def _visit(self, node: ast.AST, scope: Scope) -> None:
        match node:
            case ast.Expr(ast.Constant()) | ast.keyword("help"):  # documentation
                return
            case ast.Constant(str()) | ast.JoinedStr() | ast.BinOp(op=ast.Add()) | ast.Call():
                scope.expressions.append(node)
            case ast.FunctionDef(name, arguments) | ast.AsyncFunctionDef(name, arguments):
                scope = Scope(self, [one.arg for one in arguments.args if one.arg != "self"])
                self.functions[name].append(scope)
                self.scopes.append(scope)
            case ast.ImportFrom(str(origin), names):
                self.imports |= {alias.name: origin for alias in names}
            case ast.Assign([ast.Name(name)], value) | ast.NamedExpr(ast.Name(name), value):
                scope.values[name].append(value)
            case ast.AnnAssign(ast.Name(name), _, ast.expr() as value):
                scope.values[name].append(value)
            case ast.AugAssign(ast.Name(name), ast.Add(), value):
                scope.additions[name].append(value)
            case ast.Return(ast.expr() as value):
                scope.results.append(value)
            case ast.Raise(ast.expr() as value):
                scope.errors.append(value)
            case _:
                pass
        for child in ast.iter_child_nodes(node):
            self._visit(child, scope)


class Texts:
    """The texts of a package."""

    def __init__(self, package: Path) -> None:
        self._package = package
        self._modules: dict[Path, Module] = {}
        self._expanding: set[tuple[Scope, str]] = set()

    def read(self, path: Path) -> Iterator[tuple[int, str]]:
        """Yield the texts of a module, each with its line."""
        for scope in self._load(path).scopes:
            for node in scope.expressions:
                if not isinstance(node, ast.Call) or self._has_text_argument(node, scope):
                    yield node.lineno, self._expand(node, scope, {})

    def _has_text_argument(self, call: ast.Call, scope: Scope) -> bool:
        return any(" " in self._expand(value, scope, {}) for value in call.args)

    def _load(self, path: Path) -> Module:
        if path not in self._modules:
            self._modules[path] = Module(path.read_text("utf-8"))
        return self._modules[path]

    def _find_home(self, name: str, module: Module) -> Module:
        """Return the module that defines a global name."""
        package, _, origin = module.imports.get(name, "").partition(".")
        if package != self._package.name:
            return module
        path = self._package / f"{origin.replace('.', '/')}.py"
        if path not in self._modules and not path.is_file():
            return module
        return self._find_home(name, self._load(path))

    def _expand(self, node: ast.expr, scope: Scope, arguments: Arguments) -> str:  # noqa: PLR0911
        def expand(*parts: ast.expr) -> list[str]:
            return [self._expand(part, scope, arguments) for part in parts]

        match node:
            case ast.Constant(str(text)):
                return text
            case ast.Name():
                return self._expand_name(node, scope, arguments)
            case ast.JoinedStr(parts):
                return "".join(expand(*parts))
            case ast.BinOp(left, ast.Add(), right):
                return "".join(expand(left, right))
            case ast.IfExp(_, body, orelse):
                return _choose_longest(expand(body, orelse))
            case ast.BoolOp(_, values) | ast.Dict(_, values):
                return _choose_longest(expand(*values))
            case (
                ast.FormattedValue(value, conversion=-1)
                | ast.Await(value)
                | ast.Subscript(value)
                | ast.Call(ast.Attribute(value, "format" | "strip" | "rstrip"))
            ):
                return self._expand(value, scope, arguments)
            case ast.Call(ast.Name(name), values) if name in _MARKED_ARGUMENT:
                return expand(*values)[_MARKED_ARGUMENT[name]]
            case ast.Call(ast.Name(name) | ast.Attribute(_, name), [text, *_]) if name[0].isupper():
                return self._expand(text, scope, arguments)  # an error's class
            case ast.Call(ast.Name(name) | ast.Attribute(ast.Name("self"), name), values):
                functions = self._find_home(name, scope.module).functions.get(name, [])
                return _choose_longest(self._call(one, expand(*values)) for one in functions)
            case _:
                return _VALUE

    def _expand_name(self, node: ast.Name, scope: Scope, arguments: Arguments) -> str:
        name = node.id
        is_local = name in scope.values or name in scope.parameters
        if not is_local:
            scope = self._find_home(name, scope.module).top
            arguments = {}
        if (scope, name) in self._expanding:
            return arguments.get(name, _VALUE)

        def expand(values: list[ast.expr]) -> list[str]:
            if is_local:  # only the assignments before this use
                values = [value for value in values if (value.end_lineno or 0) < node.lineno]
            return [self._expand(value, scope, arguments) for value in values]

        self._expanding.add((scope, name))
        texts = expand(scope.values.get(name, []))
        if name in arguments:
            texts.append(arguments[name])
        added = expand(scope.additions.get(name, []))
        self._expanding.remove((scope, name))
        return _choose_longest(texts) + "".join(added)

    def _call(self, function: Scope, values: list[str]) -> str:
        if (function, "") in self._expanding:
            return _VALUE
        self._expanding.add((function, ""))
        arguments = dict(zip(function.parameters, values, strict=False))
        outcomes = function.results or function.errors
        texts = [self._expand(outcome, function, arguments) for outcome in outcomes]
        self._expanding.remove((function, ""))
        return _choose_longest(texts)
