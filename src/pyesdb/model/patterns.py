"""Regular expressions that are compiled on first use, because compiling slows down the import."""

import re
from collections.abc import Callable
from typing import cast


class _LazyPattern:
    def __init__(self, compile_now: Callable[[], object]) -> None:
        self._compile = compile_now

    def __getattr__(self, name: str) -> object:
        """Cache the compiled pattern's attribute, so that later calls cost nothing extra."""
        value = getattr(self._compile(), name)
        setattr(self, name, value)
        return value


def compile_lazily[S: (str, bytes)](pattern: S, flags: int = 0) -> re.Pattern[S]:
    """Like `re.compile`. Call the result's methods: the functions of `re` do not accept it."""
    return cast("re.Pattern[S]", _LazyPattern(lambda: re.compile(pattern, flags)))
