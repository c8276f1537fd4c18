"""An error or a warning is short, and speaks either of Python arguments or of options."""

import re
from pathlib import Path

import pytest

import pyesdb
from tests.support.messages import WORDS_MAX, Texts, count_words

SOURCE = Path(pyesdb.__file__).parent
OTHER_TEXTS = (
    "cli/demo/",  # a story
    "cli/mcp_server.py",  # instructions for an assistant
    "operations/bench.py",  # a report
    "server/console/pages/",  # questions before an action
    "server/http/openapi.py",  # documentation
)
FILE_OR_SQL = re.compile(r"\n|\b(SELECT|CASE WHEN|CREATE TABLE) \S.* (FROM|THEN|NULL)\b")
BOTH_DIALECTS = re.compile(r"--[a-z-]+( \S+){0,4} \(\w+(\(\)|=\S+)\)|(`\w+`|\w=\w+) \(--[a-z-]+\)")


def find_faults(package: Path) -> list[str]:
    """Return the place of each message that is too long, or that has both dialects."""
    texts = Texts(package)
    faults: dict[str, str] = {}
    for path in sorted(package.rglob("*.py")):
        name = path.relative_to(package).as_posix()
        if name.startswith(OTHER_TEXTS):
            continue
        for line, text in texts.read(path):
            is_faulty = count_words(text) > WORDS_MAX or BOTH_DIALECTS.search(text)
            if is_faulty and not FILE_OR_SQL.search(text):
                faults.setdefault(text, f"{name}:{line}: {count_words(text)} words: {text}")
    return list(faults.values())


@pytest.mark.slow
def test_each_message_is_short_and_has_one_dialect() -> None:
    """Keep the most likely remedy, and move the others to docs/reference/errors.md."""
    assert find_faults(SOURCE) == []


@pytest.mark.parametrize(
    "code",
    [
        'raise Error("{half} {half}{extra}")',
        'raise Error(f"{half} {{HALF}}{extra}")',
        'raise Error(HALF + named("code", " {half}{extra}"))',
        'raise Error(f"{{HALF}} {{HALF if flag else None}}{extra}")',
        'text = HALF\ntext += " {half}{extra}"\nraise Error(f"{{text}}")',
        'def refuse(problem): raise Error(f"{{problem}} {half}")\nrefuse("{half}{extra}")',
    ],
)
@pytest.mark.parametrize(("extra", "count"), [("", 0), (" more", 1)])
def test_the_scan_counts_the_words_of_a_composed_message(
    tmp_path: Path, code: str, extra: str, count: int
) -> None:
    half = " ".join(["word"] * (WORDS_MAX // 2))
    package = tmp_path / "shop"
    package.mkdir()
    (package / "texts.py").write_text(f"HALF = {half!r}", "utf-8")
    source = "from shop.texts import HALF\n" + code.format(half=half, extra=extra)
    (package / "errors.py").write_text(source, "utf-8")
    assert len(find_faults(package)) == count


@pytest.mark.parametrize(
    "text", ["Use --skip a --store b (skip()).", "Add --in-use (in_use=True).", "Set `a` (--a)."]
)
def test_the_scan_finds_both_dialects(tmp_path: Path, text: str) -> None:
    (tmp_path / "errors.py").write_text(f"raise Error({text!r})", "utf-8")
    assert len(find_faults(tmp_path)) == 1
