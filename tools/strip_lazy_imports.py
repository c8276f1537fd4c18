"""strip_lazy_imports.py FOLDER: rewrites an installed PyESDB, so that Python 3.14 runs it.

`make windows` needs this until tools/install-windows.sh gets Python 3.15. Each lazy import becomes
an eager one that tolerates a missing extra. Line numbers stay the same.
"""

import ast
import sys
from pathlib import Path

_EAGER = 'with __import__("contextlib").suppress(ModuleNotFoundError): '


def strip(source: str) -> str:
    """Return the source without the keyword `lazy`."""
    lines = source.split("\n")
    for node in ast.walk(ast.parse(source)):
        if isinstance(node, ast.Import | ast.ImportFrom) and node.is_lazy:
            lines[node.lineno - 1] = lines[node.lineno - 1].replace("lazy ", _EAGER, 1)
    return "\n".join(lines)


def main() -> None:
    """Rewrite all modules in the folder."""
    for file in Path(sys.argv[1]).rglob("*.py"):
        file.write_text(strip(file.read_text("utf-8")), "utf-8")


if __name__ == "__main__":
    main()
