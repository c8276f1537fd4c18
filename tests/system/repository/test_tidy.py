"""The project's own rules about its files."""

import ast
import re
import shutil
import subprocess
import tomllib
from pathlib import Path

import pytest

import pyesdb

ROOT = Path(__file__).parents[3]
SRC = ROOT / "src" / "pyesdb"
BINARY = {".gz", ".zip", ".png", ".ico", ".db", ".xz", ".bin", ".zst"}
HOSTS = re.compile(
    "|".join(["py" + r"pi\.org", "pythonhos" + "ted", r"registry\.np" + "m", r"deb\.debi" + "an"])
)
MACHINE_PATH = re.compile(r"(^|[^A-Za-z0-9_.])/(wo" + "rk|fa" + "rm|ro" + "ot|ho" + "me)/")
UNFINISHED = re.compile("TO" + "DO|FIX" + "ME|XX" + "X")


def tracked() -> list[Path]:
    """The files under version control; in an unpacked sdist, everything."""
    if shutil.which("git") and (ROOT / ".git").exists():
        listing = subprocess.run(
            ["git", "ls-files", "-z", "--cached", "--others", "--exclude-standard"],
            cwd=ROOT, check=True, capture_output=True,
        ).stdout.decode()  # fmt: skip
        found = [ROOT / name for name in listing.split("\0") if name]
    else:
        found = [path for path in ROOT.rglob("*") if ".venv" not in str(path)]
    return [path for path in found if path.is_file() and path.suffix not in BINARY]


FILES = tracked()
SOURCES = sorted(SRC.rglob("*.py"))


def matches(pattern: re.Pattern[str], files: list[Path]) -> list[str]:
    """`file:line: text` of every line that matches."""
    return [
        f"{path.relative_to(ROOT)}:{number}: {line.strip()[:100]}"
        for path in files
        for number, line in enumerate(path.read_text("utf-8", "replace").splitlines(), 1)
        if pattern.search(line)
    ]


def test_no_file_names_a_registry_host() -> None:
    assert matches(HOSTS, FILES) == []


def test_no_file_has_a_path_of_one_machine() -> None:
    assert matches(MACHINE_PATH, FILES) == []


def test_no_file_marks_unfinished_work() -> None:
    assert matches(UNFINISHED, FILES) == []


def test_no_test_is_skipped_without_a_reason() -> None:
    bare = re.compile(r"mark\.(skip|xfail)(\(\))?\s*$|mark\.skipif\((?!.*reason)[^,]*\)\s*$")
    assert matches(bare, [path for path in FILES if path.suffix == ".py"]) == []


def test_locks_have_hashes_and_no_index() -> None:
    for path in (ROOT / "requirements").glob("*.txt"):
        text = path.read_text("utf-8")
        assert not re.search("--(extra-)?index|--find-links", text), path.name
        pins = [line for line in text.splitlines() if line and not line.startswith((" ", "#"))]
        assert all("==" in pin for pin in pins), path.name
        assert text.count("--hash=sha256:") >= len(pins), path.name


def test_the_lower_bound_of_every_dependency_is_tested() -> None:
    """`make lowest` installs requirements/lowest.txt; after a change of a bound: `make lock`."""
    project = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    extras = project["optional-dependencies"]
    wanted = [*project["dependencies"], *(each for name in extras for each in extras[name])]
    locked = (ROOT / "requirements" / "lowest.txt").read_text("utf-8")
    tested = dict(re.findall(r"^([\w-]+)==([\w.]+)", locked, re.MULTILINE))
    for dependency in set(wanted) - {"pyesdb[server]"}:
        found = re.match(r"([\w.-]+)(?:\[.*\])?>=([\w.]+)", dependency)
        assert found, f"{dependency}: no lower bound"
        name, bound = found[1].replace(".", "-"), found[2]
        if name != "apsw-sqlite3mc":  # in the place of apsw: `make encryption` has it
            assert f"{tested[name]}.0.0.0".startswith(f"{bound}."), dependency


def main_packages() -> set[Path]:
    groups = [SRC, SRC / "engine", SRC / "runtime"]
    packages = {path.parent for group in groups for path in group.glob("*/__init__.py")}
    return packages - {*groups, SRC / "store"}  # `store` only serves old pickles


def test_every_package_has_a_design_note() -> None:
    assert sorted(path.name for path in main_packages() if not (path / "DESIGN.md").is_file()) == []


def test_the_diagram_of_the_packages_matches_the_tree() -> None:
    diagram = (ROOT / "docs" / "internals.md").read_text("utf-8").split("```")[1]
    shown = set(re.findall(r"^[A-Z ]{13}([a-z_/]+)", diagram, re.MULTILINE))
    packages = {path.relative_to(SRC).as_posix() for path in main_packages()}
    assert shown == packages | {path.stem for path in SRC.glob("[a-z]*.py")}


def test_every_module_says_its_job_in_a_docstring() -> None:
    docstring = re.compile(r'(#.*\n|\n)*r?"""\s*[^"\s]')
    assert [path for path in SOURCES if not docstring.match(path.read_text("utf-8"))] == []


def test_a_design_note_names_no_file_that_is_gone() -> None:
    named = [
        note.parent / name
        for note in sorted(SRC.rglob("DESIGN.md"))
        for name in re.findall(r"`(\w+\.py)`", note.read_text("utf-8"))
    ]
    assert [path for path in named if not path.exists()] == []


RELEASE = re.compile(r"(?<![\d.])\d+\.\d+\.\d+(?!\.?\d)|\b(?:[Rr]elease|PyESDB) \d+\.\d+")


@pytest.mark.parametrize(
    ("text", "names_a_release"),
    [
        ("A worker of 0.7.0 would drop it.", True),
        ("It was written by 0.6.0.", True),
        ("Release 0.8 adds it.", True),
        ("Machine version 8 stores it within 0.1 s.", False),
        ("It listens on 127.0.0.1.", False),
    ],
)
def test_the_name_of_a_release_is_recognized(text: str, names_a_release: bool) -> None:
    assert bool(RELEASE.search(text)) == names_a_release


def test_a_design_note_names_no_release() -> None:
    """A note describes today's code. It may name a format, a machine version, or an older peer."""
    notes = [*sorted(SRC.rglob("DESIGN.md")), ROOT / "docs" / "internals.md"]
    named = [
        (note.relative_to(ROOT).as_posix(), release)
        for note in notes
        for release in RELEASE.findall(note.read_text("utf-8"))
    ]
    assert named == []


WALL_CLOCK = {
    ("time", "time"), ("time", "time_ns"), ("datetime", "now"), ("datetime", "utcnow"),
    ("datetime", "today"), ("date", "today"),
}  # fmt: skip


def nodes_of(path: Path, needle: re.Pattern[str]) -> list[ast.AST]:
    """The syntax nodes of a module that contains the needle. Parsing all modules takes seconds."""
    text = path.read_text("utf-8")
    return list(ast.walk(ast.parse(text))) if needle.search(text) else []


def test_only_the_telemetry_package_reads_the_wall_clock() -> None:
    """But for the uuid7 default of ids."""
    allowed = {SRC / "model" / "ids.py"}
    needle = re.compile(r"\.\s*(time|time_ns|now|utcnow|today)\b")
    found = [
        f"{path.relative_to(SRC)}:{node.lineno}"
        for path in SOURCES
        if path not in allowed and SRC / "runtime" / "telemetry" not in path.parents
        for node in nodes_of(path, needle)
        if type(node) is ast.Attribute and (getattr(node.value, "id", ""), node.attr) in WALL_CLOCK
    ]
    assert found == []


STATEMENT = re.compile(r"^-- name: (\w+)$", re.MULTILINE)


def test_every_sql_statement_is_named_once_and_used() -> None:
    texts = [path.read_text("utf-8") for path in sorted(SRC.rglob("*.sql"))]
    for text in texts:
        before_first_name = STATEMENT.split(text)[0]
        code = [line for line in before_first_name.splitlines() if line and line[:2] != "--"]
        assert code == [], "a statement without a name"
    names = [name for text in texts for name in STATEMENT.findall(text)]
    assert sorted(names) == sorted(set(names))
    needle = re.compile(f'"({"|".join(names)})"')
    nodes = (node for path in SOURCES for node in nodes_of(path, needle))
    words = {node.value for node in nodes if type(node) is ast.Constant}
    assert [name for name in names if name not in words] == []


def test_every_error_has_a_section_in_the_docs() -> None:
    page = (ROOT / "docs" / "reference" / "errors.md").read_text("utf-8")
    tree = (ROOT / "tests" / "support" / "surface" / "errors.txt").read_text("utf-8")
    names = re.findall(r"\b[A-Z][A-Za-z]+\b(?=[\s(]|$)", re.sub(r"\([^)]*\)", "", tree))
    assert [name for name in names if f"({name.lower()})=" not in page] == []


def test_the_installation_guide_lists_every_extra() -> None:
    page = (ROOT / "docs" / "howto" / "install.md").read_text("utf-8")
    extras = tomllib.loads((ROOT / "pyproject.toml").read_text("utf-8"))["project"]
    for extra in extras["optional-dependencies"]:
        assert f"\n| `{extra}` | " in page


def test_only_the_installation_pages_install_the_package_by_name() -> None:
    """It is not on the package index; where it is installed, its extras can be added by name."""
    pages = [*ROOT.glob("*.md"), *(ROOT / "docs").rglob("*.md")]
    by_name = re.compile(r"(pip install|uv add) [\"']?pyesdb(?!\S* @ )")
    found = {line.partition(":")[0] for line in matches(by_name, pages)}
    assert found <= {"README.md", "docs/howto/install.md"}, "these two explain it"


def test_the_page_of_limits_uses_the_names_that_errors_report() -> None:
    page = (ROOT / "docs" / "reference" / "limits.md").read_text("utf-8")
    with pytest.raises(pyesdb.LimitExceeded) as caught:
        pyesdb.NewEvent("E", b"x" * (2 << 20))
    assert f"| `{caught.value.setting}` |" in page


def test_relative_links_point_to_existing_files() -> None:
    fenced = re.compile(r"^```python\n.*?^```$", re.MULTILINE | re.DOTALL)
    link = re.compile(r"\]\((?!https?:|#|mailto:)([^)#\s]+)")
    pages = [*ROOT.glob("*.md"), *ROOT.glob("docs/**/*.md"), *ROOT.glob("benchmarks/*.md")]
    linked = [
        (page, target)
        for page in [*pages, *SRC.rglob("DESIGN.md")]
        for target in link.findall(fenced.sub("", page.read_text("utf-8")))
    ]
    assert [(p.name, target) for p, target in linked if not (p.parent / target).exists()] == []


def test_the_pages_need_no_build_for_names_and_code() -> None:
    """The build links plain code, and tools/excerpts.py copies the examples."""
    markup = re.compile(r"\{py:\w+\}`|\{literalinclude\}")
    pages = (ROOT / "docs").rglob("*.md")
    assert [page.name for page in pages if markup.search(page.read_text("utf-8"))] == []
