"""`make dist` leaves only archives that are complete, and that an index accepts and shows."""

import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.programs import library

library("readme_renderer")

from tools import make_dist as dist  # noqa: E402
from tools.index_page import Page, check_page, list_bases, make_absolute  # noqa: E402

ROOT = Path(__file__).parents[3]
REPOSITORY = "https://example.org/owner/name"
URLS = f'\n[project.urls]\nRepository = "{REPOSITORY}"\n'
BASES = list_bases(REPOSITORY, "c0ffee")
LINK, PICTURE = f"{REPOSITORY}/blob/c0ffee", f"{REPOSITORY}/raw/c0ffee"
PYPROJECT = """
[project]
name = "tiny"
version = "1.0"
readme = "README.md"
license-files = ["LICENSE"]
scripts = { tiny = "tiny:main" }

[tool.hatch.build.targets.sdist]
exclude = []

[tool.hatch.build.targets.wheel]
packages = ["src/tiny"]
exclude = ["DESIGN.md"]
"""
PROJECT = {
    "pyproject.toml": PYPROJECT + URLS,
    ".gitignore": "dist/\n*.log\n",
    "LICENSE": "",
    "README.md": "[guide](docs/guide.md)\n",
    "docs/guide.md": "",
    "src/tiny/__init__.py": "",
    "src/tiny/schema.sql": "",
    "src/tiny/DESIGN.md": "",
}
METADATA = """\
Metadata-Version: 2.4
Name: tiny
Version: 1.0
Description-Content-Type: text/markdown

Text"""

needs_clone = pytest.mark.skipif(not (ROOT / ".git").exists(), reason="this is not a clone")


def commit(root: Path, files: dict[str, str]) -> Path:
    for name, text in files.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text, "utf-8")
    git = "git", "-c", "user.name=Test", "-c", "user.email=test@example.org"
    for command in ["init"], ["add", "."], ["commit", "--no-gpg-sign", "--message=Test"]:
        dist.run(*git, *command, cwd=root)
    return root


def list_own_files() -> list[str]:
    listing = dist.run("git", "ls-files", "-z", "-co", "--exclude-standard", cwd=ROOT).decode()
    return [name for name in listing.split("\0") if (ROOT / name).is_file()]


@pytest.fixture
def own_copy(tmp_path: Path) -> Path:
    """This repository's working tree as a commit, with an address."""
    root = tmp_path / "copy"
    for name in list_own_files():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        shutil.copy(ROOT / name, root / name)
    pyproject = (ROOT / "pyproject.toml").read_text("utf-8")
    return commit(
        root, {} if "[project.urls]" in pyproject else {"pyproject.toml": pyproject + URLS}
    )


# --- the README --------------------------------------------------------------------------------


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("[a](docs/a.md#part)", f"[a]({LINK}/docs/a.md#part)"),
        ('[`a`](./a.md "title")', f'[`a`]({LINK}/a.md "title")'),
        ("![a `b`\nc](a.svg)", f"![a `b`\nc]({PICTURE}/a.svg)"),
        ("[![a](a.png)](a.md)", f"[![a]({PICTURE}/a.png)]({LINK}/a.md)"),
        ("```\nf[0](x)\n```\n[a](a.md)", f"```\nf[0](x)\n```\n[a]({LINK}/a.md)"),
    ],
)
def test_relative_addresses_become_absolute(text: str, expected: str) -> None:
    assert make_absolute(text, BASES) == expected


@pytest.mark.parametrize(
    "text",
    ["`f[0](x)`", "~~~\nf[0](x)\n~~~", "[a](#a)", "[a](https://example.org)", "[a](mailto:a@b.c)"],
)
def test_code_and_other_addresses_stay_unchanged(text: str) -> None:
    assert make_absolute(text, BASES) == text


def test_links_to_headings_folders_and_other_sites_pass() -> None:
    text = "# Über it\n[a](#über-it) [b](docs/) [c](docs/a%20b.md#c) [d](https://example.org)"
    assert check_page(make_absolute(text, BASES), BASES, ["docs/a b.md"]) == []


@pytest.mark.parametrize(
    ("text", "problem"),
    [
        ("<!-- only a comment -->", "renders as an empty page"),
        ("[a](gone.md)", "link to gone.md, which the commit lacks"),
        ("![a](gone.png)", "picture to gone.png, which the commit lacks"),
        ("[a](../a.md)", "link to ../a.md, which the commit lacks"),
        ("[a](#gone)", "no heading for the link"),
        ("[a](/a.md)", "link /a.md stays relative"),
        ("[a]\n\n[a]: a.md", "link a.md stays relative"),
        ('<img src="a.png">', "picture a.png stays relative"),
        ("![a](data:image/png;base64,AAAA)", "removes the address of a picture"),
        ("[a](pyesdb://host)", "removes the address of a link"),
    ],
)
def test_what_would_be_broken_on_the_index_is_reported(text: str, problem: str) -> None:
    (reported,) = check_page(make_absolute(text, BASES), BASES, ["a.md", "a.png"])
    assert problem in reported


@pytest.mark.slow
@needs_clone
def test_the_readme_renders_with_its_pictures_and_links() -> None:
    readme = (ROOT / "README.md").read_text("utf-8")
    absolute = make_absolute(readme, BASES)
    assert check_page(absolute, BASES, list_own_files()) == []
    page = Page(absolute)
    assert {kind for kind, _ in page.addresses} == {"link", "picture"}
    assert page.html.replace(f"{LINK}/", "").replace(f"{PICTURE}/", "") == Page(readme).html


# --- the address, the commit and the metadata --------------------------------------------------


@pytest.mark.parametrize("ending", ["", "/", ".git"])
def test_the_address_may_be_that_of_a_page_or_of_a_clone(ending: str) -> None:
    urls = URLS.replace(REPOSITORY, REPOSITORY + ending)
    assert dist.read_repository(urls.encode()) == REPOSITORY


@pytest.mark.parametrize(
    "address",
    ["", "git@example.org:a/b.git", "https://example.org", "https://token@example.org/a/b"],
)
def test_an_invalid_address_is_refused(address: str) -> None:
    with pytest.raises(dist.Refused, match="Invalid Repository"):
        dist.read_repository(URLS.replace(REPOSITORY, address).encode())


@pytest.mark.slow
def test_without_an_address_the_refusal_says_what_to_add_and_leaves_no_old_build(
    tmp_path: Path,
) -> None:
    commit(tmp_path, PROJECT | {"pyproject.toml": PYPROJECT, "dist/old.whl": ""})
    with pytest.raises(dist.Refused, match=r"\[project.urls\]\nRepository = "):
        dist.make_dist(tmp_path)
    assert not (tmp_path / "dist").exists()


@pytest.mark.slow
@pytest.mark.parametrize("name", ["README.md", "src/tiny/new.py"])
def test_uncommitted_changes_are_refused(tmp_path: Path, name: str) -> None:
    (commit(tmp_path, PROJECT) / name).write_text("changed")
    with pytest.raises(dist.Refused, match=f"Commit or remove these changes:\n.. {name}"):
        dist.make_dist(tmp_path)


@pytest.mark.parametrize(
    ("old", "new", "problem"),
    [
        ("Name: tiny\n", "", "invalid metadata"),
        ("1.0\n", "1.0\nRequires-Python: three\n", "invalid metadata"),
        ("1.0\n", "1.0+mine\n", "local version"),
        ("1.0\n", "1.0\nRequires-Dist: a @ https://example.org/a.whl\n", "on an address"),
        ("text/markdown", "text/plain", "not the README"),
        ("\nText", "\nOther", "not the README"),
    ],
)
def test_wrong_metadata_is_reported(old: str, new: str, problem: str) -> None:
    (reported,) = dist.check_metadata("wheel", METADATA.replace(old, new).encode(), "Text")
    assert problem in reported


def test_a_file_with_other_content_than_in_the_commit_is_reported() -> None:
    problems = dist.compare("wheel", {"a.py": b"new"}, {"a.py": b"old"}, set())
    assert problems == ["The wheel has another a.py than the commit."]


# --- whole builds ------------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "problems"),
    [
        ("exclude = []", 'exclude = ["docs"]', ["source archive lacks docs/guide.md"]),
        (  # the wheel is built from the archive
            "exclude = []",
            'exclude = ["*.sql"]',
            ["source archive lacks src/tiny/schema.sql", "wheel lacks tiny/schema.sql"],
        ),
        (
            "exclude = []",
            'force-include = { "docs/guide.md" = "other.md" }',
            ["source archive must not have other.md"],
        ),
        ('["DESIGN.md"]', '["*.sql"]', ["wheel lacks tiny/schema.sql", "not have tiny/DESIGN.md"]),
        ('["LICENSE"]', "[]", ["wheel lacks tiny-1.0.dist-info/licenses/LICENSE"]),
        ('"1.0"', '"1.0+mine"', ["source archive's local version", "wheel's local version"]),
        ('"1.0"', '"1.0"\nclassifiers = ["Unknown :: One"]', ["has failed", "Unknown :: One"]),
        ("(docs/guide.md)", "(docs/gone.md)", ["link to docs/gone.md"]),
    ],
)
def test_a_faulty_build_is_refused(tmp_path: Path, old: str, new: str, problems: list[str]) -> None:
    commit(tmp_path, {name: text.replace(old, new) for name, text in PROJECT.items()})
    with pytest.raises(dist.Refused) as refusal:
        dist.make_dist(tmp_path)
    assert [problem for problem in problems if problem not in str(refusal.value)] == []
    assert not (tmp_path / "dist").exists()


@pytest.mark.slow
@needs_clone
def test_the_archives_of_this_repository_pass_and_have_no_ignored_file(
    own_copy: Path, tmp_path: Path
) -> None:
    (own_copy / "src" / "pyesdb" / ".coverage").touch()
    sdist, wheel = dist.build_and_check(own_copy, tmp_path)
    assert "pyesdb/py.typed" in dist.read_zip(wheel)
    assert "pyesdb/.coverage" not in dist.read_zip(wheel)
    head = dist.run("git", "rev-parse", "HEAD", cwd=own_copy).decode().strip()
    assert f"/blob/{head}/docs/" in dist.read_tar(sdist.read_bytes())["PKG-INFO"].decode()
    assert (own_copy / "README.md").read_bytes() == (ROOT / "README.md").read_bytes()


@pytest.mark.long
def test_a_wheel_that_does_not_run_is_refused(
    tmp_path: Path, capfd: pytest.CaptureFixture[str]
) -> None:
    with pytest.raises(dist.Refused, match="does not work in an empty environment"):
        dist.make_dist(commit(tmp_path, PROJECT))
    assert "No module named 'pyesdb'" in capfd.readouterr().out
    assert not (tmp_path / "dist").exists()


@pytest.mark.long
@pytest.mark.timeout(900)
@needs_clone
def test_make_dist_leaves_the_archive_and_a_wheel_that_runs(own_copy: Path) -> None:
    environment = f"BIN={Path(sys.executable).parent}", "--assume-old=.venv/.check"
    output = subprocess.check_output(["make", "dist", *environment], cwd=own_copy, text=True)
    assert "the demo and the README ran in an empty environment" in output
    assert sorted(path.suffix for path in (own_copy / "dist").iterdir()) == [".gz", ".whl"]
