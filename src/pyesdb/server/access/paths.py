"""Removes paths and private values from errors and answers, unless the client is an administrator.

The library's messages name files, processes and other stores, because a local user can act on them.
Paths are recognized by their directory, because errors of the system and of SQLite also contain
paths. Any other private value is marked where its error is raised.
"""

import os
import re
import sys
from operator import methodcaller
from typing import Any, cast

from msgspec.json import encode
from msgspec.structs import replace

from pyesdb.engine.node.catalog.catalog import CREATE_FAILED
from pyesdb.engine.node.node import Node
from pyesdb.model.calls.queries import Page
from pyesdb.model.config import StoreConfig
from pyesdb.model.error_text import RECORDED, Message, Part, to_message
from pyesdb.model.errors import PyesdbError, error_for
from pyesdb.model.events import RecordedEvent
from pyesdb.model.results import StoreInfo, VerifyResult
from pyesdb.runtime.telemetry.log import server_logger as logger
from pyesdb.server.access.rights import Identity

_PATH_SUFFIX = r"(?:/[^\s'\",:;()`]*)?(?![\w/])"
_STORE = re.compile(r"/stores/([a-z][a-z0-9_-]*)(?:/|$)")
_COMMAND_LINE = re.compile(r"(?<=\d) \(.*\)")
"""Matches the private part of `error_text.process`, in a text that was stored without marks."""
_PATH_PLACEHOLDER = "a file of the server"
_LOGGED_MAX = 1000


class PathRedactor:
    """Hides the paths of one server."""

    def __init__(self, node: Node) -> None:
        self._base = str(node.layout.base)
        self._keys = node.keys
        self._logged: set[str] = set()

    def _compile_pattern(self) -> re.Pattern[str]:
        directories = {self._base, sys.prefix, *self._keys.list_private_paths()}
        longest_first = sorted(directories - {"", "/"}, key=len, reverse=True)
        return re.compile(f"({'|'.join(map(re.escape, longest_first))}){_PATH_SUFFIX}")

    def text(self, text: str, identity: Identity | None) -> str:
        """Strip paths and command lines from text. `identity` is None if unauthenticated."""
        # Strip paths first: a directory like "data 2 (copy)" also matches `_COMMAND_LINE`.
        return _COMMAND_LINE.sub("", self._redact_paths(text, identity))

    def _redact_part(self, part: Part, identity: Identity | None) -> Part:
        if part.name == RECORDED:
            return Part(self.text(part.text, identity))
        if part.public is None or (part.store and identity and identity.may_see(part.store)):
            return part
        return Part(part.public)

    def _redact_quoted_causes(self, error: BaseException, identity: Identity | None) -> Message:
        """Hide the private values of an error's causes, which the error may quote without marks."""
        message, causes = to_message(error), [error]
        while (cause := causes[-1].__cause__ or causes[-1].__context__) and cause not in causes:
            causes.append(cause)
            for part in to_message(cause).parts:
                public = self._redact_part(part, identity)
                message = message.map(methodcaller("replace", part.text, public.text))
        return message

    def _redact_message(self, message: Message, identity: Identity | None) -> Message:
        public = Message(self._redact_part(part, identity) for part in message.parts)
        return public.map(lambda text: self._redact_paths(text, identity))

    def _redact_paths(self, text: str, identity: Identity | None) -> str:
        def describe_path(match: re.Match[str]) -> str:
            store = _STORE.match(match[0], len(self._base)) if match[1] == self._base else None
            if store is None or identity is None or not identity.may_see(store[1]):
                return _PATH_PLACEHOLDER
            return f"the file of store {store[1]!r}"

        if "/" not in text:
            return text
        if sys.executable:
            text = text.replace(sys.executable, os.path.basename(sys.executable))
        return self._compile_pattern().sub(describe_path, text)

    def error(self, error: BaseException, identity: Identity | None) -> BaseException:
        """Return the error without the server's paths and without private values."""
        if _is_admin(identity) or not isinstance(error, PyesdbError):
            return error
        text = self._redact_message(self._redact_quoted_causes(error, identity), identity)
        if text == str(error):
            return error
        self._log_once(str(error))
        fields = {
            name: self._redact_paths(value, identity) if isinstance(value, str) else value
            for name, value in error.__dict__.items()
        }
        return error_for(error.code, text, fields)

    def _log_once(self, text: str) -> None:
        """Log the full message, once for each distinct error."""
        if text in self._logged:
            return
        if len(self._logged) >= _LOGGED_MAX:
            self._logged.clear()
        self._logged.add(text)
        logger.warning("A call of a client failed: %s", text)

    def answer(self, answer: object, identity: Identity) -> Any:
        """Remove the server's paths from the answer to a request or a job."""
        if _is_admin(identity):
            return answer
        match answer:
            case str():
                return self.text(answer, identity)
            case StoreConfig():
                return replace(answer, data_dir="")
            case StoreInfo():
                config = replace(answer.config, data_dir="")
                continues = tuple(
                    shared if identity.may_see(shared.store_id) else replace(shared, store_id="")
                    for shared in answer.continues
                )
                reason = self.text(answer.reason, identity)
                return replace(answer, config=config, reason=reason, continues=continues)
            case VerifyResult():
                problems = [
                    replace(
                        problem,
                        where=self._redact_paths(problem.where, identity),
                        what=self._redact_paths(problem.what, identity),
                        advice=self._redact_paths(problem.advice, identity),
                    )
                    for problem in answer.problems
                ]
                return replace(answer, problems=tuple(problems))
            case Page():
                return replace(
                    answer, events=[self._redact_event(event, identity) for event in answer.events]
                )
            case dict():
                answers = cast("dict[str, object]", answer)
                return {name: self.answer(value, identity) for name, value in answers.items()}
            case _:
                return answer

    def _redact_event(self, event: RecordedEvent, identity: Identity) -> RecordedEvent:
        """Remove paths from the error of a failed creation. Other events have only users' text."""
        if event.type != CREATE_FAILED:
            return event
        data: dict[str, Any] = event.json()
        if isinstance(data.get("reason"), str):
            data["reason"] = self.text(data["reason"], identity)
        return replace(event, data=encode(data))


def _is_admin(identity: Identity | None) -> bool:
    return identity is not None and "admin" in identity.rights
