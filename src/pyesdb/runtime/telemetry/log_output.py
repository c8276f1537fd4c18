"""Writes the log of a command to stderr, as one line of text or one JSON object per record.

Invariant: no text can forge a record, and tokens are masked.
"""

import json
import logging
from collections.abc import Generator
from contextlib import ExitStack, contextmanager
from datetime import UTC, datetime
from typing import Literal

from pyesdb.model.access import mask_secrets

Form = Literal["text", "json"]
_SERVER_LIBRARIES = {"uvicorn": "error", "websockets": "warning"}
"""Log levels. uvicorn warns of each invalid request, which would let any client flood the log."""
_STANDARD_KEYS = frozenset(logging.makeLogRecord({}).__dict__) | {"message", "asctime", "taskName"}


def _format_time(record: logging.LogRecord) -> str:
    return datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")


def _get_fields(record: logging.LogRecord) -> dict[str, object]:
    return {name: value for name, value in vars(record).items() if name not in _STANDARD_KEYS}


class TextFormatter(logging.Formatter):
    """Formats time, level, message and fields on one line. A traceback follows, indented."""

    def format(self, record: logging.LogRecord) -> str:
        """See logging.Formatter."""
        if record.name.partition(".")[0] == "pyesdb":
            fields = [f"{name}={value}" for name, value in _get_fields(record).items()]
            message = " ".join([record.getMessage(), *fields])
        else:
            message = f"{record.name}: {record.getMessage()}"
        lines = [f"{_format_time(record)} {record.levelname.lower()}: {message}"]
        if record.exc_info:
            lines += self.formatException(record.exc_info).split("\n")
        return "\n  | ".join(_to_one_line(mask_secrets(line)) for line in lines)


class JsonFormatter(logging.Formatter):
    """Formats each record as one JSON object per line. Each item of `extra` becomes a field."""

    def format(self, record: logging.LogRecord) -> str:
        """See logging.Formatter."""
        fields: dict[str, object] = {
            "time": _format_time(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **_get_fields(record),
        }
        if record.exc_info:
            fields["error"] = self.formatException(record.exc_info)
        return json.dumps({name: _to_json_value(value) for name, value in fields.items()})


def _to_json_value(value: object) -> object:
    return value if value is None or isinstance(value, (int, float)) else mask_secrets(str(value))


def _to_one_line(text: str) -> str:
    """Escape line ends and control characters, so that no client can forge a record."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


@contextmanager
def log_to_stderr(form: Form, name: str) -> Generator[None]:
    """Write the records of a logger to stderr, until the end of the block. "" is the root."""
    handler = logging.StreamHandler()
    handler.setFormatter(JsonFormatter() if form == "json" else TextFormatter())
    logging.getLogger(name).addHandler(handler)
    try:
        yield
    finally:
        logging.getLogger(name).removeHandler(handler)


@contextmanager
def use_log_level(level: str, name: str = "pyesdb") -> Generator[None]:
    """Set the level of a logger, until the end of the block."""
    logger = logging.getLogger(name)
    previous = logger.level
    logger.setLevel(level.upper())
    try:
        yield
    finally:
        logger.setLevel(previous)


@contextmanager
def server_logging(form: Form, level: str = "info") -> Generator[None]:
    """Write the records of a server and its libraries to stderr, until the end of the block."""
    with ExitStack() as stack:
        for name, lowest in {"pyesdb": level, **_SERVER_LIBRARIES}.items():
            stack.enter_context(use_log_level(lowest, name))
            stack.enter_context(log_to_stderr(form, name))
        yield
