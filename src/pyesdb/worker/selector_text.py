"""Formats a selector for a message, as the Python expression that creates it."""

from pyesdb.model.formats.encoding import scalar_of_key
from pyesdb.model.selectors import Clause, Selector


def format_selector(selector: Selector) -> str:
    """Return a text such as `select.event_type('Paid') & select.tags('eu')`."""
    return " | ".join(map(_format_clause, selector.clauses)) or "(no events)"


def _format_clause(clause: Clause) -> str:
    parts: list[str] = []
    if clause.streams:
        streams = " | ".join(f"select.stream({stream!r})" for stream in clause.streams)
        parts.append(f"({streams})" if len(clause.streams) > 1 else streams)
    for function, names in ("event_type", clause.types), ("tags", clause.tags):
        if names:
            parts.append(f"select.{function}({', '.join(map(repr, names))})")
    parts += [f"select.pattern(stream={pattern!r})" for pattern in clause.stream_patterns]
    parts += [f"select.pattern(type={pattern!r})" for pattern in clause.type_patterns]
    parts += [f"select.payload({ {path: scalar_of_key(key)} })" for path, key in clause.payload]
    return " & ".join(parts) or "select.everything"
