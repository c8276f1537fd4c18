"""Calls that differ between systems are in `pyesdb.platform`. An import contract covers modules."""

import ast
from pathlib import Path

import pytest

SRC = Path(__file__).parents[3] / "src"

PORTABLE = {
    "os": """
        DirEntry F_OK PathLike R_OK SEEK_END W_OK X_OK access close curdir devnull dup2 environ
        fdopen fsdecode fsencode fspath fstat fsync ftruncate getcwd getpid listdir lseek open path
        process_cpu_count read scandir stat stat_result times truncate urandom utime write
    """,
    "signal": "SIGINT SIG_DFL SIG_IGN Signals default_int_handler getsignal signal",
    "shutil": "copy copyfileobj disk_usage get_terminal_size which",
    "ctypes": "addressof c_int",
}
"""The only names of these modules that other packages may use. Add a name if it behaves alike on
Windows. `os.open` takes its flags from `platform.files`."""

NOT_PORTABLE = {
    "sys": "abiflags platform",
    "socket": "AF_UNIX MSG_DONTWAIT SO_REUSEADDR SO_REUSEPORT",
    "pathlib": "PosixPath WindowsPath",
    "tempfile": "TemporaryDirectory",
    "time": "clock_gettime clock_gettime_ns tzset",
}
METHODS = """
    add_reader add_signal_handler add_writer chmod create_unix_connection create_unix_server
    open_unix_connection rename st_blocks st_gid st_uid start_unix_server symlink_to unlink
"""
ARGUMENTS = "dir_fd pass_fds preexec_fn process_group start_new_session"


def is_portable(module: str, name: str) -> bool:
    if module in PORTABLE:
        return name in PORTABLE[module].split()
    return name not in NOT_PORTABLE.get(module, "").split()


def system_calls(source: str) -> list[str]:
    """`line: name` of everything in a module that differs between systems."""
    kinds = {ast.Attribute, ast.Import, ast.ImportFrom, ast.keyword}
    nodes = [node for node in ast.walk(ast.parse(source)) if type(node) in kinds]
    methods, arguments = set(METHODS.split()), set(ARGUMENTS.split())
    imports = [alias for node in nodes if isinstance(node, ast.Import) for alias in node.names]
    modules = {alias.asname or alias.name: alias.name for alias in imports}
    found: list[tuple[int, str]] = []
    for node in nodes:
        match node:
            case ast.Attribute(ast.Name(name), attribute) if name in modules:
                if not is_portable(modules[name], attribute):
                    found.append((node.lineno, f"{name}.{attribute}"))
            case ast.Attribute(_, attribute) if attribute in methods:
                found.append((node.lineno, attribute))
            case ast.ImportFrom(str(module), names):
                found += [(a.lineno, a.name) for a in names if not is_portable(module, a.name)]
            case ast.keyword(str(name)) if name in arguments:
                found.append((node.lineno, name))
    return [f"{line}: {name}" for line, name in sorted(found)]


def test_only_the_platform_package_makes_system_specific_calls() -> None:
    assert [
        f"{path.relative_to(SRC)}:{call}"
        for path in sorted(SRC.rglob("*.py"))
        if path.parent.name != "platform"
        for call in system_calls(path.read_text("utf-8"))
    ] == []


@pytest.mark.parametrize(
    "source",
    [
        "import os; os.pread(1, 2, 3)",
        "import os as system; system.open(path, system.O_RDONLY)",
        "from signal import SIGHUP",
        "import sys; sys.platform",
        "loop.add_signal_handler(1, stop)",
        "path.rename(other)",
        "path.unlink()",
        "Popen(words, start_new_session=True)",
    ],
)
def test_a_system_specific_call_is_detected(source: str) -> None:
    assert len(system_calls(source)) == 1
