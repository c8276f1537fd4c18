"""Generates the Python, `pyesdb` and curl snippets that reproduce a console page."""

import json
import shlex
from collections.abc import Mapping
from datetime import datetime

import msgspec

from pyesdb.client.address import LOOPBACK
from pyesdb.server.access.tokens import host_name, uses_tls
from pyesdb.server.console import filter_line
from pyesdb.server.console.filter_line import Term
from pyesdb.server.console.visit import PAGE_ROWS, Visit

Options = list[tuple[str, str]]
BEARER = '-H "Authorization: Bearer $PYESDB_TOKEN"'
NEXT_LINE = " \\\n  "
_FUNCTIONS = {"type": "event_type", "stream": "stream", "tag": "tags"}


def _has_tls(visit: Visit) -> bool:
    return uses_tls(dict(visit.request.scope["headers"]), visit.request.scope["scheme"])


def api_address(visit: Visit) -> str:
    """Return the address of the HTTP API, as the user's browser would reach it."""
    scheme, host = "https" if _has_tls(visit) else "http", visit.request.headers.get("host", "")
    return f"{scheme}://{host}{visit.url('/api/v1')}"


def _build_urls(visit: Visit) -> tuple[str, str]:
    """Return the server's address for Python clients, and the store's address in the HTTP API."""
    has_tls, host = _has_tls(visit), visit.request.headers.get("host", "")
    port = "" if host.rpartition(":")[2].isdigit() else ":443" if has_tls else ":80"
    options = [f"path={visit.root}"] if visit.root else []
    if has_tls == (host_name(host) in LOOPBACK):  # not the default
        options.append(f"tls={'on' if has_tls else 'off'}")
    native = f"pyesdb://{host}{port}{'?' if options else ''}{'&'.join(options)}"
    return native, f"{api_address(visit)}/stores/{visit.store_id}"


def _wrap_python(visit: Visit, imports: str, body: str) -> str:
    opening = f"with pyesdb.open({_to_literal(_build_urls(visit)[0])}) as db:"
    store = f"    store = db.store({_to_literal(visit.store_id)})"
    return f"{imports}\n\n{opening}\n{store}\n{body}"


def _wrap_command(visit: Visit, words: str) -> str:
    target = shlex.join(["--url", _build_urls(visit)[0], "--store", visit.store_id])
    return f"pyesdb {words}{NEXT_LINE}{target}"


def _to_literal(value: object) -> str:
    if isinstance(value, datetime):
        return f'datetime.fromisoformat("{value.isoformat()}")'
    is_plain = isinstance(value, str) and value.isprintable()
    return json.dumps(value, ensure_ascii=False) if is_plain else repr(value)


def append_snippets(visit: Visit) -> dict[str, str]:
    """Return snippets that append an event with Python, the command line and curl."""
    event = 'pyesdb.NewEvent("OrderPlaced", {"total": 42})'
    body = '{"events": [{"type": "OrderPlaced", "data": {"total": 42}}]}'
    address = shlex.quote(f"{_build_urls(visit)[1]}/stream/events?stream=order-1")
    return {
        "Python": _wrap_python(visit, "import pyesdb", f'    store.append("order-1", {event})'),
        "Command line": _wrap_command(visit, """append order-1 OrderPlaced '{"total": 42}'"""),
        "curl": NEXT_LINE.join([f"curl {address}", BEARER, f"--json {shlex.quote(body)}"]),
    }


def read_snippets(visit: Visit) -> dict[str, str]:
    """Return snippets that read this page's events. The URL parameter `name` selects a stream."""
    terms = filter_line.selector_terms(filter_line.parse(visit.trimmed("q")))
    stream = visit.text("name")
    parameters = {
        "before": visit.number("before"),
        "to": visit.number("to"),
        "as_of": visit.position_or_time("as_of"),
        "limit": PAGE_ROWS,
    }
    if stream and terms:  # only `read_all` takes a selector
        terms, stream = [filter_line.Term("stream", stream), *terms], ""
    parameters.pop("before" if stream else "to")
    shows_hidden = visit.text("show") == "all" and not stream
    bounds = {name: value for name, value in parameters.items() if value is not None}
    bound_options = [
        (name, value.isoformat() if isinstance(value, datetime) else str(value))
        for name, value in bounds.items()
    ]
    options = _to_filter_options(terms)
    arguments = {**bounds, "hidden": True} if shows_hidden else bounds
    snippets = {"Python": _build_python_read(visit, stream, terms, arguments)}
    if options is not None:
        words = [f"--{n.replace('_', '-')}={shlex.quote(v)}" for n, v in [*options, *bound_options]]
        if shows_hidden:
            words.append("--hidden")
        source = "--all" if not stream else shlex.quote(stream)
        command = _wrap_command(visit, NEXT_LINE.join([f"read {source} --backwards", *words]))
        if stream.startswith("-"):
            command = command.replace(f"read {source}", "read", 1) + f" -- {source}"
        snippets["Command line"] = command
    if shows_hidden:
        bound_options.append(("hidden", "true"))
    snippets["curl"] = _build_curl_read(visit, stream, terms, options, bound_options)
    return snippets


def _build_python_read(
    visit: Visit, stream: str, terms: list[Term], bounds: Mapping[str, object]
) -> str:
    imports = "import pyesdb\nfrom pyesdb import select" if terms else "import pyesdb"
    if any(isinstance(value, datetime) for value in bounds.values()):
        imports = f"from datetime import datetime\n\n{imports}"
    groups = [" | ".join(map(_format_selector, group)) for group in filter_line.group_terms(terms)]
    lines = [f"    selector {'&=' if index else '='} {group}" for index, group in enumerate(groups)]
    arguments = [_to_literal(stream)] if stream else ["select=selector"] if terms else []
    arguments += [
        f"{'to_version' if name == 'to' else name}={_to_literal(value)}"
        for name, value in {**bounds, "backwards": True}.items()
    ]
    lines.append(
        f"    for event in store.{'read' if stream else 'read_all'}({', '.join(arguments)}):"
    )
    lines.append("        print(event.position, event.type, event.data)")
    return _wrap_python(visit, imports, "\n".join(lines))


def _format_selector(term: Term) -> str:
    value = _to_literal(term.value)
    if term.kind == "data":
        return f"select.payload({{{_to_literal(term.path)}: {value}}})"
    if term.is_pattern:
        return f"select.pattern({term.kind}={value})"
    return f"select.{_FUNCTIONS[term.kind]}({value})"


def _to_filter_options(terms: list[Term]) -> Options | None:
    """Convert filter terms to CLI and API options. None if options cannot express the filter."""
    options: Options = []
    for term in terms:
        if term.kind == "data" and "=" not in term.path:
            options.append(("payload", f"{term.path}={json.dumps(term.value, ensure_ascii=False)}"))
        elif term.kind != "data" and not term.is_pattern:
            options.append((term.kind, term.value))
        elif term.kind == "stream" and 0 < term.value.index("*") == len(term.value) - 1:
            options.append(("prefix", term.value[:-1]))
        else:
            return None
    # As options, `stream` and `prefix` are ANDed, whereas the filter line ORs them.
    return None if {"stream", "prefix"} <= dict(options).keys() else options


def _build_curl_read(
    visit: Visit, stream: str, terms: list[Term], options: Options | None, bounds: Options
) -> str:
    api = _build_urls(visit)[1]
    parameters = [*bounds, ("backwards", "true")]
    if options is None:
        selector = filter_line.selector(terms)
        body = msgspec.json.encode(
            {"select": [] if selector is None else selector.clauses}
        ).decode()
        query = "&".join(f"{name}={value.replace('+', '%2B')}" for name, value in parameters)
        words = [f"curl {shlex.quote(f'{api}/read?{query}')}", f"--json {shlex.quote(body)}"]
    else:
        words = [f"curl -G {shlex.quote(api + ('/stream/events' if stream else '/events'))}"]
        words += [
            f"--data-urlencode {shlex.quote(f'{name}={value}')}"
            for name, value in [*([("stream", stream)] if stream else options), *parameters]
        ]
    return NEXT_LINE.join([words[0], BEARER, *words[1:]])
