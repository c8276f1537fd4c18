"""Hooks for Schemathesis, which loads this file in its own process.

Random names would get only status 404, so `before_call` steers most requests to things that exist.
`filter_failure` accepts the refusals whose rules no JSON Schema can express.

Import nothing of this repository here. Hypothesis would use its constants as values, so every
change of the package would change the requests.
"""

import os
import re
from functools import cache
from random import Random
from typing import Any

import httpx
import jsonschema_rs
import schemathesis
from schemathesis.checks import ServerError
from schemathesis.openapi.checks import RejectedPositiveData

_random = Random(0)
_client = httpx.Client(
    base_url=os.environ["API"],
    headers={"authorization": f"Bearer {os.environ['TOKEN']}"},
    timeout=60,
    trust_env=False,
)

NAME = "known"
"""The name of the stream, the subscription and the source that each prepared store has."""
OBSTACLES = (
    "timeout", "at_least", "page", "Last-Event-ID", "If-Match", "If-None-Match", "Idempotency-Key",
)  # fmt: skip
"""Optional parameters whose random values end a request before it reaches the store."""
NEW_STORES = "create_store", "restore_backup"


@cache
def _prepared(operation: str) -> str:
    """Create a store for one operation, so that no operation can spoil that of another."""

    def send(method: str, path: str, body: Any, **query: Any) -> None:
        url = f"/stores/{operation}{path}"
        _client.request(method, url, json=body, params=query).raise_for_status()

    send("PUT", "", {"durability": "os", "allow_redaction": True})
    send("POST", "/stream/events", {"events": [{"type": "E"}] * 3}, stream=NAME)
    if re.search("subscription|claim|settle|parked", operation):
        send("PUT", "/subscription", {}, name=NAME)
    if "snapshot" in operation:
        send("PUT", "/snapshot", {"data": 1}, stream=NAME, source=NAME, version=0)
    return operation


@schemathesis.hook
def before_call(context: Any, case: Any, kwargs: Any) -> None:
    """Change most parameters, but never one that the case has made invalid on purpose."""
    operation = case.operation.definition.raw["operationId"]
    places = {"path": case.path_parameters, "query": case.query, "header": case.headers}
    examined = getattr(case.meta.phase.data, "parameter", None)  # only the phase "coverage" has it
    if examined == "Authorization":  # after a change of the headers, it would be sent
        return
    invalid = [place.value for place, part in case.meta.components.items() if part.mode.is_negative]

    def steers(place: str, name: str) -> bool:
        is_valid = name != examined if examined else place not in invalid
        return name in (places[place] or {}) and is_valid and _random.random() < 0.85

    if operation not in NEW_STORES and steers("path", "store"):
        case.path_parameters["store"] = _prepared(operation)
    for name in ("stream", "name", "source"):
        if steers("query", name):
            case.query[name] = NAME
    for name in (*OBSTACLES, *(["stream"] if operation == "append_to_store" else [])):
        for place in ("query", "header"):
            if steers(place, name):
                del places[place][name]
    query = case.query or {}
    if "at_least" in query or operation == "claim_events":  # they wait as long as they may
        timeout = query.get("timeout", 15)
        if type(timeout) in (int, float) and 0 < timeout <= 120:
            case.query = {**query, "timeout": min(timeout, 0.05)}


STATES = "history_changed", "stream_tombstoned", "command_mismatch"
"""Conflicts with stored data, like status 412. Schemathesis expects only 404 and 409 for them."""
RULES = (
    # The server issues these texts, and they are opaque.
    "is not a cursor of this read|is not a lease of",
    # A portable pattern cannot describe these formats and exceptions.
    "is not a backup of|printable characters|are reserved|must not be a device",
    "^Invalid path|^The reason",
    # These depend on the state of the server.
    "There is no template|is beyond it|applies only to clusters|Idempotency-Key was refused",
    "^The expiry .* has passed|is more than max_streams|^The time .* is in the future",
    # A pattern cannot tell which dates exist, and the format `date-time` would exclude `end`.
    "^`after` must be a position, `end`, or a time",
    # JSON Schema counts characters, and takes 1.0 for an integer. The document says so in words.
    "bytes of UTF-8|Expected `integer[^`]*`, got `number`",
    # These relate two parameters or fields. In a schema, they would spoil generated clients.
    "Send only one of `expected`|'stream' is for CloudEvents|Send either `positions`",
    "`data` or `data_base64`|data or data_base64|`data` is JSON, but",
    "data is declared as|first_version needs a stream|only with the store pattern",
    "Only a retry can have|needs `until`|occurs twice in `ack`|needs order=",
    "accept no expected version|needs tombstone=true|^A token has one expiry|replace itself",
    "^A redaction (needs|has)|only one position|inside another replaced value",
    "^(An|The) erasure (needs|names)|has no event of the type",
    "^Pass both person and personal|^person must be the path|^The person's id ",
    "^with_copies applies only to a purge|^Specify undo_erasures or undo_erasure_of",
    # The phase "coverage" ignores the documented pattern of these headers.
    "^The header '(Last-Event-ID|If-Match)' is invalid: .* does not match",
    # A CloudEvent may have any subject, unless that becomes its stream.
    "^Stream name .* must not (be empty|contain control)",
)
"""The `detail` of each refusal that a request may get although it matches the document."""


def _without_nulls(value: Any) -> Any:
    kind = value.__class__
    if kind is dict:
        return {name: _without_nulls(item) for name, item in value.items() if item is not None}
    return [*map(_without_nulls, value)] if kind is list else value


def _has_only_unset_fields(case: Any) -> bool:
    """True if a request is invalid only by nulls, which the server takes for omitted fields."""
    invalid = [place.value for place, part in case.meta.components.items() if part.mode.is_negative]
    if invalid != ["body"] or case.method == "PATCH":
        return False
    schema = case.operation.definition.raw["requestBody"]["content"][case.media_type]["schema"]
    schema = schema | {"components": case.operation.schema.raw_schema["components"]}
    body = _without_nulls(case.body)
    return body != case.body and jsonschema_rs.is_valid(schema, body)


def _has_tiny_cpu_time(case: Any) -> bool:
    """True if a request allows so little CPU time that even an empty statement may exceed it."""
    return isinstance(case.body, dict) and (case.body.get("cpu_time") or 1) < 0.01


@schemathesis.hook
def filter_failure(context: Any, failure: Any, case: Any, response: Any) -> bool:
    """Return False if the server was right to refuse or accept the request."""
    if failure.title == "Schema-violating request accepted":
        return not _has_only_unset_fields(case)
    if response.status_code == 400 and len(response.request.url) > 16_000:
        return False  # the HTTP parser refuses it in plain text, before the API sees it
    if response.status_code < 400 or not isinstance(failure, ServerError | RejectedPositiveData):
        return True
    problem = response.json()
    code = problem["code"]
    if isinstance(failure, ServerError):  # the request may have asked for a very short deadline
        has_timeout = "timeout" in (case.query or {})
        return not (code in ("deadline_exceeded", "outcome_unknown") and has_timeout)
    if code in STATES or response.status_code == 412:
        return False
    if code == "invalid_sql":  # a schema cannot describe SQL
        return False
    if code == "deadline_exceeded" and _has_tiny_cpu_time(case):
        return False
    return not re.search("|".join(RULES), problem["detail"])
