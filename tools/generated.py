"""Writes the generated files of the repository, or with --check compares them.

    python tools/generated.py [--check]

It needs the libraries of requirements/check.txt. `make generated` installs them, and runs it.

Add a page: a function that gives its text, and a line in GENERATED.
"""

import ast
import re
import sys
from collections.abc import Iterable, Iterator
from pathlib import Path
from typing import Any

import click

ROOT = Path(__file__).parents[1]
sys.path.insert(0, str(ROOT))

from tools import crash_reports, excerpts, http_reference, kurrent_messages  # noqa: E402


def _bytes(value: float) -> str:
    for unit, size in (("MiB", 1 << 20), ("KiB", 1 << 10)):
        if value >= size and value % size == 0:
            return f"{value // size:,} {unit}"
    return f"{value:,} bytes"


def _value(name: str, value: float) -> str:
    if name.endswith("_US"):
        return f"{value / 1_000_000:,g} s"
    if name.endswith("_S") and value > 365 * 86_400:
        return f"{value / 86_400:,g} days"
    if name.endswith("_S"):
        return f"{value:,g} s"
    return _bytes(value) if "BYTES" in name else f"{value:,}"


_LIMITS = {
    "EVENT_BYTES_MAX": ("`max_event_bytes`", "LimitExceeded"),
    "APPEND_EVENTS_MAX": ("`max_append_events`", "LimitExceeded"),
    "APPEND_BYTES_MAX": ("`max_append_bytes`", "LimitExceeded"),
    "CONDITION_SCAN_MAX": ("`condition_scan`", "LimitExceeded"),
    "SELECTOR_BYTES_MAX": ("`selector_bytes`", "LimitExceeded"),
    "COMMAND_BYTES_MAX": ("`command_bytes`", "LimitExceeded"),
    "STREAM_NAME_BYTES_MAX": ("name of a stream", "InvalidStreamName"),
    "TYPE_BYTES_MAX": ("type of an event", "InvalidEvent"),
    "TAG_BYTES_MAX": ("one tag", "InvalidEvent"),
    "TAGS_MAX": ("tags of an event", "InvalidEvent"),
    "CONTENT_TYPE_BYTES_MAX": ("content type", "InvalidEvent"),
    "SOURCE_BYTES_MAX": ("name of a source or a subscription", "RequestError"),
    "CLAUSES_MAX": ("alternatives of a selector", "InvalidSelector"),
    "SELECTOR_NAMES_MAX": ("names in a selector", "InvalidSelector"),
    "SUBSCRIPTION_WINDOW_MAX": ("`window`", "InvalidConfig"),
    "SUBSCRIPTION_RETRIES_MAX": ("`max_retries`", "InvalidConfig"),
    "ACK_TIMEOUT_MIN_US": ("`ack_timeout`, at least", "InvalidConfig"),
    "ACK_TIMEOUT_MAX_US": ("`ack_timeout`, at most", "InvalidConfig"),
    "REASON_CHARACTERS_MAX": ("`reason` of a nack", "cut off"),
    "FEED_CONSUMERS_MAX": ("consumers of one worker", "the worker is slower"),
    "QUEUE_CALLS_MAX": ("calls that wait for a store", "DeadlineExceeded"),
    "QUEUE_BYTES_MAX": ("bytes that wait for a store", "DeadlineExceeded"),
    "FIRST_VERSION_MAX": ("`first_version` of an `Append`", "RequestError"),
    "SUBSCRIPTION_CUSTOM_BYTES_MAX": ("`subscription_custom`", "LimitExceeded"),
    "TIMEOUT_MAX_S": ("`timeout`", "InvalidConfig"),
    "DEDUP_WINDOW_MIN_S": ("`dedup_window`, at least", "InvalidConfig"),
    "PROCESSES_MAX": ("`--processes` of a server", "exit code 2"),
    "CONNECTIONS_MAX": ("connections of a server", "Unavailable"),
    "CLIENT_CALLS_MAX": ("calls in flight on a connection", "calls wait"),
    "CLIENT_BYTES_MAX": ("bytes in flight on a connection", "calls wait"),
    "TOKEN_BYTES_MAX": ("bytes in flight for a token", "calls wait"),
    "CLIENT_UNREAD_BYTES_MAX": ("unread answers of a connection", "calls wait"),
    "TOKEN_UNREAD_BYTES_MAX": ("unread answers of a token", "queries wait"),
    "TOKEN_LIFETIME_MAX_S": ("lifetime in a token's `expires`", "RequestError"),
    "CLIENT_HELLO_MAX_S": ("time until a client's first message", "disconnected"),
    "CLIENT_READ_MAX_S": ("time in which a client reads nothing", "disconnected"),
    "CLIENT_SUBSCRIPTIONS_MAX": ("subscriptions watched singly on a connection", "wider notices"),
    "REDACTION_PATHS_MAX": ("paths of a redaction", "RequestError"),
    "REDACTION_DEPTH_MAX": ("keys in a path of a redaction", "RequestError"),
    "SQL_TEXT_BYTES_MAX": ("text of an SQL statement", "InvalidSql"),
    "SQL_CPU_MAX_S": ("CPU time of an SQL statement without `cpu_time`", "DeadlineExceeded"),
    "SQL_MEMORY_BYTES_MAX": ("memory of an SQL statement", "InvalidSql"),
    "SQL_ROWS_MAX": ("rows of an SQL result without `max_rows`", "LimitExceeded"),
    "SQL_RAISED_ROWS_MAX": ("`max_rows` of an SQL statement", "RequestError"),
    "SQL_COLUMNS_MAX": ("columns of an SQL result", "InvalidSql"),
    "SQL_RESULT_BYTES_MAX": ("size of an SQL result, and of one value", "LimitExceeded"),
    "SQL_PROCESSES_MAX": ("SQL statements that a server runs at once", "calls wait"),
}
"""What users meet: a setting's name, as LimitExceeded.setting has it, or words; and the error."""

_INNER = {
    "ENTRY_BYTES_MAX",
    "CLAIM_EVENTS_MAX", "BATCH_COMMANDS_MAX", "BATCH_EVENTS_MAX", "BATCH_BYTES_MAX", "EXPIRES_US",
    "DEDUP_WINDOW_S", "POSITION_MAX", "CONTROL_CALL_BYTES_MAX", "TOKEN_WARNING_S",
}  # fmt: skip
"""What nobody runs into, or what another page says."""


_LARGE_STORES = """## Costs in a large store

Appends, conditions and short reads use indexes, so they slow down only gradually as a store grows.
These operations read or write the whole store, so their time is proportional to its size:

- `verify`, a backup, a restore and `copy_store`
- an export, an import, and a read or an SQL query of all events
- the [rewrite](../howto/retention.md#free-the-space) that ends a scavenge, and erases deleted or
  redacted data

A store takes no writes during its rewrite. To estimate that pause, divide the size of the store's
file by the [measured speed](benchmarks.md#operations-on-a-whole-store). A busy machine or a slow
disk lengthens it, so the estimate of `pyesdb store scavenge --rewrite` assumes a lower speed.
"""


def _limits() -> dict[str, str]:
    """Every constant of pyesdb.model.limits, and the text below it or below the next one."""
    from pyesdb.model import limits

    found: dict[str, str] = {}
    for node in ast.parse(Path(str(limits.__file__)).read_text("utf-8")).body[1:]:
        match node:
            case ast.Assign(targets=[ast.Name(id=name)]):
                found[name] = ""
            case ast.Expr(value=ast.Constant(value=str(text))):
                for name in [name for name, why in found.items() if not why]:
                    found[name] = " ".join(text.split()).replace("|", "\\|")
            case _:
                pass
    return found


def limits_page() -> str:
    """docs/reference/limits.md, from the constants of pyesdb.model.limits."""
    from pyesdb.model import limits

    why = _limits()
    assert set(why) == {*_LIMITS, *_INNER}, "a limit that this page neither shows nor leaves out"
    lines = [
        "# Limits",
        "",
        "A call that exceeds a limit raises the error in its row, and stores nothing.",
        "`LimitExceeded.setting` names the limit. If a [setting](settings.md) has the same name,",
        "it can lower the limit. The quotas `max_stores`, `max_events`, `max_bytes` and",
        "`max_streams` apply only if you set them.",
        "",
        "| limit | value | beyond it | why |",
        "|---|---|---|---|",
    ]
    previous = ""
    for name, (shown, error) in _LIMITS.items():
        raised = f"[{error}](errors.md#{error.lower()})" if error[0].isupper() else error
        reason = "As above." if why[name] == previous else why[name]
        previous = why[name]
        cells = [shown, _value(name, getattr(limits, name)), raised, reason]
        lines.append(f"| {' | '.join(cells)} |")
    lines += ["", _LARGE_STORES, "Generated from `pyesdb.model.limits` by `tools/generated.py`."]
    return "\n".join(lines) + "\n"


_OPTION = re.compile(r"\n  --.*(?:\n {4,}.*)*")
"""An option in a command's help, with its continuation lines."""
_FLAGS = re.compile(r"\n  (--[\w-]+(?:(?: /|,) --[\w-]+)*)")
"""The spellings of an option, such as `--frozen / --no-frozen`."""


def _commands(command: click.Command, path: str) -> Iterator[tuple[str, str]]:
    """Every command of the tree with its help text."""
    context = click.Context(command, info_name=path, terminal_width=100, max_content_width=100)
    yield path, command.get_help(context)
    if isinstance(command, click.Group):
        for name in command.list_commands(context):
            below = command.get_command(context, name)
            assert below is not None
            yield from _commands(below, f"{path} {name}")


_USUAL_OPTIONS = ["--data", "--url", "--config", "--json"]
"""The options of `pyesdb` itself that most commands take."""


def _name_common_options(text: str, help_of_root: str) -> str:
    """A command's help, in which at most one line names the options of `pyesdb` itself."""
    common = [option.split() for option in _OPTION.findall(help_of_root)]
    names: list[str] = []
    for option in _OPTION.findall(text):
        if (words := option.split()) in common:
            text = text.replace(option, "")
            names.append(words[0].rstrip(","))
    names.remove("--help")
    text, is_group = re.subn(r"\n\nCommands:(\n  .*)+", "", text)  # their sections follow
    text = re.sub(r"\AUsage: [a-z -]+ \[OPTIONS\]( COMMAND \[ARGS\]\.\.\.)?\n\n", "", text)
    text = text.replace(" [OPTIONS]", "")
    if names == _USUAL_OPTIONS or (is_group and not names):
        return text
    if set(names) == {*_USUAL_OPTIONS, "--store"}:
        return f"{text}\n\nIt takes --store."
    return f"{text}\n\nCommon options: {', '.join(names) or 'none'}"


def _name_repeated_options(helps: dict[str, str]) -> dict[str, str]:
    """The help of each command, in which one line names the options of an earlier command.

    A single repeated option keeps its description, which is hardly longer than that line.
    """
    first_users: dict[tuple[str, ...], str] = {}
    shortened: dict[str, str] = {}
    for path in sorted(helps, key=lambda path: path != "pyesdb read"):  # it explains selectors
        text = helps[path]
        options_by_user: dict[str, list[str]] = {}
        for option in _OPTION.findall(text):
            user = first_users.setdefault(tuple(option.split()), path)
            options_by_user.setdefault(user, []).append(option)
        for user, options in options_by_user.items():
            if user == path or len(options) == 1:
                continue
            names = [name for option in options for name in _FLAGS.findall(option)]
            for option in options:
                text = text.replace(option, "")
            text += f"\n\nAs in `{user}`: {', '.join(names)}"
        shortened[path] = re.sub(r"\n\nOptions:(?=\n  -)", "\n", text).replace("\n\nOptions:", "")
    return {path: shortened[path] for path in helps}


def _name_setting_flags(text: str) -> str:
    """A command's help, in which one line replaces the flags of all settings, if it has them."""
    from pyesdb.cli.options.settings import flag
    from pyesdb.config.settings import TABLE

    options = {option.split()[0]: option for option in _OPTION.findall(text)}
    flags = [flag(setting.name) for setting in TABLE]
    if not options.keys() >= set(flags):
        return text
    for name in flags:
        text = text.replace(options[name], "")
    return f"{text}\n\nEach setting of a store also has a flag, such as --max-age."


def command_page() -> str:
    """docs/reference/cli.md, from the commands themselves."""
    from pyesdb.cli import main

    lines = [
        "# Command line",
        "",
        "This page has the `--help` of each command. The [guide](../howto/command-line.md)",
        "explains values and output. The *common options* are the options of `pyesdb` itself.",
        f"Unless its section lists others, a command takes these: `{'`, `'.join(_USUAL_OPTIONS)}`.",
        "A command without a usage line has no arguments.",
        "The [settings of a store](settings.md#of-a-store) are listed with their flags.",
        "",
    ]
    (root, help_of_root), *commands = _commands(main, "pyesdb")
    helps = {
        path: _name_common_options(_name_setting_flags(text), help_of_root)
        for path, text in commands
    }
    for path, text in (root, help_of_root), *_name_repeated_options(helps).items():
        lines += [f"{'#' * (1 + len(path.split()))} {path}", "", "```text", text, "```", ""]
    return "\n".join([*lines, "Generated from the commands by `tools/generated.py`."]) + "\n"


_SETTINGS_HEAD = """# Settings

The TOML file, `open(config={...})` and `create_store(...)` use the setting's name.
[Open and configure a database](../howto/configuration.md) says which source takes precedence.
A setting without a default limits nothing.

Durations such as `"15s"` are for the TOML file, variables, flags and `open(config={...})`.
Other Python calls, such as `create_store`, `update_store` and `save_template`, take seconds or a
`timedelta`: `max_age=timedelta(days=30)`.
"""

_TYPES = {
    "duration": "duration",
    "size": "size",
    "int": "int",
    "bool": "bool",
    "list": "list of text",
    "text": "text",
}


def _settings_table(settings: Iterable[Any], *, flags: bool) -> Iterator[str]:
    from pyesdb.cli.options.settings import flag
    from pyesdb.config import text
    from pyesdb.config.load import to_variable

    yield f"| setting | type | default | variable |{' flag |' if flags else ''} what it is for |"
    yield f"|---|---|---|---|{'---|' if flags else ''}---|"
    for setting in settings:
        kind = " or ".join(f'`"{word}"`' for word in text.list_choices(setting.name))
        default = text.format_default(setting)
        cells = [
            f"`{setting.name}`",
            kind
            if kind and text.KINDS[setting.name] != "bool"
            else _TYPES[text.KINDS[setting.name]],
            f"`{default}`" if default else "none",
            f"`{to_variable(setting.name)}`",
            *([f"`{flag(setting.name)}`"] if flags else []),
            setting.about,
        ]
        yield f"| {' | '.join(cells)} |"


def settings_page() -> str:
    """docs/reference/settings.md, from the table of pyesdb.config.settings."""
    from pyesdb.config.load import OTHER_VARIABLES
    from pyesdb.config.serve_table import KINDS
    from pyesdb.config.settings import PROCESS, SERVER, TABLE

    lines = [
        _SETTINGS_HEAD,
        "## Of a store",
        "",
        "The flags belong to `pyesdb store create`, `store update` and `store template save`.",
        "",
        *_settings_table(TABLE, flags=True),
        "",
        "## Of a process",
        "",
        "They apply to the process that holds the directory: a program that calls `open()`, a",
        "server, or a node of a cluster. Set them in the TOML file, in `open(config=...)` or as",
        "variables. A client of a server does not use them.",
        "",
        *_settings_table(PROCESS, flags=False),
        "",
        "## Of a server",
        "",
        "[`pyesdb serve`](../howto/server.md) uses them; `open()` ignores them.",
        "",
        *_settings_table(SERVER, flags=False),
        "",
        "## The table `[serve]`",
        "",
        "Each key is an option of [`pyesdb serve`](cli.md#pyesdb-serve), with `_` for `-`.",
        "`open()` ignores it.",
        "The command line and variables override it.",
        "A relative path starts at the file's folder.",
        "",
        "| key | type |",
        "|---|---|",
        *(f"| `{name}` | {kind} |" for name, kind in KINDS.items()),
        "",
        "## Other variables",
        "",
        "| variable | what it says |",
        "|---|---|",
        *(f"| `{name}` | {about} |" for name, about in OTHER_VARIABLES.items()),
        "",
        "Generated from `pyesdb.config.settings` by `tools/generated.py`.",
    ]
    return "\n".join(lines) + "\n"


GENERATED = {
    "docs/reference/limits.md": limits_page,
    "docs/reference/cli.md": command_page,
    crash_reports.PAGE: crash_reports.page,
    "docs/reference/settings.md": settings_page,
    "docs/reference/http.md": http_reference.page,
    "docs/reference/openapi.json": http_reference.openapi_file,
    f"{kurrent_messages.PACKAGE}/messages.py": kurrent_messages.module,
    f"{kurrent_messages.PACKAGE}/messages.pyi": kurrent_messages.stub,
}


def benchmark_files() -> dict[str, str]:
    """The pages that are generated from the files in benchmarks/results."""
    from benchmarks.reporting import files, results

    found = files.generated(results.load(results.KEPT))
    return {str(path.relative_to(ROOT)): text for path, text in found.items()}


def main(arguments: list[str]) -> int:
    """Writes or compares every generated file; 1 when one differs."""
    stale = 0
    texts = {name: make() for name, make in GENERATED.items()} | benchmark_files()
    texts |= excerpts.pages(ROOT)
    for name, text in texts.items():
        path = ROOT / name
        if path.exists() and path.read_text("utf-8") == text:
            print(f"current  {name}")
        elif "--check" in arguments:
            stale += 1
            print(f"STALE    {name}: run make generated")
        else:
            path.parent.mkdir(exist_ok=True)
            path.write_text(text, "utf-8")
            print(f"written  {name}")
    return 1 if stale else 0


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
