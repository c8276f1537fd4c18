"""Writes the log of `pyesdb serve` to stderr, as one line of text or one JSON object per record.

Applications that mount the server configure logging themselves.
"""

import json
import logging
from collections.abc import Generator
from contextlib import contextmanager
from datetime import UTC, datetime
from typing import Literal

Form = Literal["text", "json"]
_LOGGERS = {"pyesdb": logging.INFO, "uvicorn": logging.ERROR, "websockets": logging.WARNING}
"""Log levels. uvicorn warns of each invalid request, which would let any client flood the log."""
_STANDARD_KEYS = frozenset(logging.makeLogRecord({}).__dict__) | {"message", "asctime", "taskName"}


def _timestamp(record: logging.LogRecord) -> str:
    return datetime.fromtimestamp(record.created, UTC).isoformat(timespec="milliseconds")


class TextFormatter(logging.Formatter):
    """Formats the time, level and message on one line, followed by any traceback."""

    def format(self, record: logging.LogRecord) -> str:
        """See logging.Formatter."""
        text = f"{_timestamp(record)} {record.levelname.lower()}: {_one_line(record.getMessage())}"
        return f"{text}\n{self.formatException(record.exc_info)}" if record.exc_info else text


class JsonFormatter(logging.Formatter):
    """Formats each record as one JSON object per line. Each item of `extra` becomes a field."""

    def format(self, record: logging.LogRecord) -> str:
        """See logging.Formatter."""
        fields: dict[str, object] = {
            "time": _timestamp(record),
            "level": record.levelname.lower(),
            "logger": record.name,
            "message": record.getMessage(),
            **{name: value for name, value in vars(record).items() if name not in _STANDARD_KEYS},
        }
        if record.exc_info:
            fields["error"] = self.formatException(record.exc_info)
        return json.dumps(fields, default=str)


def _one_line(text: str) -> str:
    """Escape line ends and control characters, so that no client can forge a record."""
    return "".join(c if c.isprintable() else c.encode("unicode_escape").decode() for c in text)


@contextmanager
def logging_to_stderr(form: Form) -> Generator[None]:
    """Write the records of the server to stderr, until the end of the block."""
    handler = logging.StreamHandler()
    handler.setFormatter(JsonFormatter() if form == "json" else TextFormatter())
    previous_levels = {name: logging.getLogger(name).level for name in _LOGGERS}
    for name, level in _LOGGERS.items():
        logging.getLogger(name).setLevel(level)
        logging.getLogger(name).addHandler(handler)
    try:
        yield
    finally:
        for name, level in previous_levels.items():
            logging.getLogger(name).setLevel(level)
            logging.getLogger(name).removeHandler(handler)
