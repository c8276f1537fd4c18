"""Finds the tables that a statement reads, or in SQLite writes to, by its text.

An authorizer would be exact, but would replace one that the application has set on its connections.
PostgreSQL's locks do not show whether a handler or a trigger has read a table.
"""

import re
from functools import lru_cache

from pyesdb.projections.read_models.interface import Write

_NAME = r"""(?:"[^"]*")+|`[^`]*`|\[[^]]*]|\w+"""
_WRITE = re.compile(
    r"""\b(?:(INTO)|(?<!DO )UPDATE(?:\s+OR\s+\w+)?|DELETE\s+FROM)\s+(?:"?main"?\.)?"""
    rf"(?:({_NAME})\.)?({_NAME})",
    re.IGNORECASE,
)

_TEXT = re.compile(r"""("[^"]*")|'[^']*'|--.*|/\*(?s:.*?)\*/|\$(\w*)\$(?s:.*?)\$\2\$""")
"""Matches a string or a comment. A quoted name is the first group, and may contain their signs."""
_TOKEN = re.compile(
    rf"\b(?:DISTINCT|DELETE)\s+FROM\b|(?:({_NAME})\.)?({_NAME})|[(),]", re.IGNORECASE
)
_COMMON_TABLE = re.compile(
    rf"({_NAME})\s*(?:\([^()]*\)\s*)?\bAS\s*(?:(?:NOT\s+)?MATERIALIZED\s*)?\(", re.IGNORECASE
)
_DELETION = re.compile(r"\s*DELETE\b", re.IGNORECASE)
_CLAUSES = {"select", "set", "where", "group", "order", "window", "returning", "values", "conflict"}
"""Each of these words ends a list of tables, and shows that a FROM belongs to no function."""
Name = tuple[str, str]
"""A schema or "", and a table. Neither is quoted."""


@lru_cache(maxsize=256)
def find_written(statement: str) -> tuple[Write, ...]:
    """Return the names without quotes, and with any schema but main. Others may be included."""
    return tuple(
        (".".join(_unquote(part) for part in parts if part), bool(into))
        for into, *parts in _WRITE.findall(statement)
    )


@lru_cache(maxsize=1024)
def find_read(statement: str) -> frozenset[Name]:
    """Return the tables and views in the statement's FROM clauses. Other names may be included."""
    if not any(word in statement.lower() for word in ("from", "using")):
        return frozenset()
    text = _TEXT.sub(lambda match: match[1] or " ", statement)
    names: set[Name] = set()
    clauses = ["select"]  # the current clause in each pair of parentheses
    expects_table = False
    for token in _TOKEN.finditer(text):
        word = token[0].lower()
        if word == "(":
            clauses.append("from" if expects_table else "")
        elif word == ")":
            clauses = clauses[:-1] or [""]
            expects_table = False
        elif word in _CLAUSES:
            clauses[-1] = word
            expects_table = False
        elif word in ("from", "join", "using") and clauses[-1]:
            clauses[-1] = "from"
            expects_table = word != "using" or not text[token.end() :].lstrip().startswith("(")
        elif word == ",":
            expects_table = clauses[-1] == "from"
        elif expects_table and token[2] and word != "only":
            names.add((_fold(token[1] or ""), _fold(token[2])))
            expects_table = False
    if "with" in text.lower():
        names -= {("", name) for name in find_common_tables(text)}
    return frozenset(names)


def find_common_tables(statement: str) -> set[str]:
    """Return the names of the statement's common table expressions. Others may be included."""
    return {_fold(name) for name in _COMMON_TABLE.findall(statement)}


def is_deletion(statement: str) -> bool:
    """Whether a statement begins with DELETE."""
    return bool(_DELETION.match(statement))


def _fold(name: str) -> str:
    return _unquote(name) if name.startswith(('"', "`", "[")) else name.lower()


def _unquote(name: str) -> str:
    if name[0] == '"':
        return name[1:-1].replace('""', '"')
    return name[1:-1] if name[0] in "`[" else name
