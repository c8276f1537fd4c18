"""`make dist`: builds the source archive and the wheel of the current commit, and checks both.

It builds from a copy of the commit, whose README gets absolute addresses. The wheel is built from
the source archive, as an installer would build it. dist/ gets the two files only if every check
passes. Nothing is published.
"""

import io
import re
import shutil
import subprocess
import sys
import tarfile
import tempfile
import tomllib
import zipfile
from pathlib import Path

from packaging.metadata import Metadata

from tools.index_page import check_page, list_bases, make_absolute

Files = dict[str, bytes]
"""The contents of files, by their relative paths."""

TRY_WHEEL = Path(__file__).with_name("try_wheel.py")
WHEEL_METADATA = "METADATA", "RECORD", "WHEEL", "entry_points.txt", "licenses/LICENSE"
NO_ADDRESS = """\
The README's links and pictures need the public address of the repository.
Add it to pyproject.toml, above [project.optional-dependencies], and commit it:

[project.urls]
Repository = "https://github.com/OWNER/NAME"
"""


class Refused(Exception):
    """The commit must not be published. The message says why."""


def run(*command: str, cwd: Path) -> bytes:
    """Returns the output of a command that must succeed."""
    done = subprocess.run(command, cwd=cwd, capture_output=True, check=False)
    if done.returncode:
        raise Refused(f"`{' '.join(command)}` has failed:\n{done.stderr.decode()}")
    return done.stdout


def read_tar(archive: bytes) -> Files:
    """The files of an archive, without its top folder."""
    with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
        return {
            member.name.partition("/")[2]: file.read()
            for member in tar
            if (file := tar.extractfile(member))
        }


def read_zip(path: Path) -> Files:
    """The files of a wheel."""
    with zipfile.ZipFile(path) as archive:
        return {name: archive.read(name) for name in archive.namelist()}


def read_repository(pyproject: bytes) -> str:
    """The public address of the repository."""
    address = tomllib.loads(pyproject.decode())["project"].get("urls", {}).get("Repository")
    if address is None:
        raise Refused(NO_ADDRESS)
    if not re.fullmatch(r"https://[\w.-]+(/[\w.-]+){2}/?", address):
        raise Refused(f"Invalid Repository {address!r}. {NO_ADDRESS}")
    return address.removesuffix("/").removesuffix(".git")


def unpack(archive: bytes, folder: Path) -> Path:
    """Returns the archive's top folder. Scripts stay executable."""
    folder.mkdir()
    subprocess.run(["tar", "-xzf", "-"], input=archive, cwd=folder, check=True)
    (top,) = folder.iterdir()
    return top


def build(target: str, source: Path, output: Path) -> Path:
    """Builds the "sdist" or the "wheel" with the locked release of the build backend."""
    run(sys.executable, "-m", "hatchling", "build", "-t", target, "-d", str(output), cwd=source)
    (built,) = output.iterdir()
    return built


def compare(label: str, files: Files, expected: Files, generated: set[str]) -> list[str]:
    """Lists the missing, unexpected and changed files. `generated` files may have any content."""
    names = expected.keys() | generated
    changed = [name for name in expected if files.get(name, expected[name]) != expected[name]]
    return [
        *(f"The {label} lacks {name}." for name in sorted(names - files.keys())),
        *(f"The {label} must not have {name}." for name in sorted(files.keys() - names)),
        *(f"The {label} has another {name} than the commit." for name in changed),
    ]


def check_metadata(label: str, text: bytes, readme: str) -> list[str]:
    """Lists what an index would refuse, or would show incorrectly."""
    try:
        metadata = Metadata.from_email(text)
    except ExceptionGroup as group:
        return [f"The {label} has invalid metadata: {error}" for error in group.exceptions]
    problems = [
        f"An index refuses the {label}'s dependency on an address: {dependency}"
        for dependency in metadata.requires_dist or []
        if dependency.url
    ]
    if metadata.version.local:
        problems.append(f"An index refuses the {label}'s local version {metadata.version}.")
    if (metadata.description, metadata.description_content_type) != (readme, "text/markdown"):
        problems.append(f"The {label}'s description is not the README, as Markdown.")
    return problems


def check_archives(sdist: Path, wheel: Path, source: Files) -> list[str]:
    """The source archive must have the whole commit, and the wheel src/ without design notes."""
    in_sdist, in_wheel = read_tar(sdist.read_bytes()), read_zip(wheel)
    package = {
        name.removeprefix("src/"): content
        for name, content in source.items()
        if name.startswith("src/") and not name.endswith("/DESIGN.md")
    }
    info = sdist.name.replace(".tar.gz", ".dist-info")
    readme = source["README.md"].decode()
    return [
        *compare("source archive", in_sdist, source, {"PKG-INFO"}),
        *compare("wheel", in_wheel, package, {f"{info}/{name}" for name in WHEEL_METADATA}),
        *check_metadata("source archive", in_sdist.get("PKG-INFO", b""), readme),
        *check_metadata("wheel", in_wheel.get(f"{info}/METADATA", b""), readme),
    ]


def build_and_check(root: Path, folder: Path) -> tuple[Path, Path]:
    """Returns the source archive and the wheel of the repository's commit, both in `folder`."""
    repository = read_repository((root / "pyproject.toml").read_bytes())
    if changes := run("git", "status", "--short", cwd=root).decode():
        raise Refused(f"Only a commit is built. Commit or remove these changes:\n{changes}")
    bases = list_bases(repository, run("git", "rev-parse", "HEAD", cwd=root).decode().strip())
    commit = run("git", "archive", "--format=tar.gz", "--prefix=commit/", "HEAD", cwd=root)
    source, copy = read_tar(commit), unpack(commit, folder / "commit")
    readme = make_absolute(source["README.md"].decode(), bases)
    source["README.md"] = readme.encode()
    (copy / "README.md").write_bytes(source["README.md"])
    sdist = build("sdist", copy, folder / "sdist")
    wheel = build("wheel", unpack(sdist.read_bytes(), folder / "unpacked"), folder / "wheel")
    if problems := check_page(readme, bases, source) + check_archives(sdist, wheel, source):
        raise Refused("\n".join(problems))
    return sdist, wheel


def make_dist(root: Path) -> list[Path]:
    """Replaces dist/ with the checked files. After a refusal, no older build is left to upload."""
    output = root / "dist"
    if output.exists():
        shutil.rmtree(output)
    with tempfile.TemporaryDirectory(prefix="pyesdb-dist-") as folder:
        sdist, wheel = build_and_check(root, Path(folder))
        if subprocess.call([sys.executable, TRY_WHEEL, wheel]):
            raise Refused("The wheel does not work in an empty environment. See the output above.")
        output.mkdir()
        return [Path(shutil.copy(path, output)) for path in (sdist, wheel)]


def main() -> int:
    """Returns the exit code."""
    try:
        built = make_dist(Path(__file__).parents[1])
    except Refused as error:
        print(str(error).rstrip(), "Nothing was written to dist/.", sep="\n\n", file=sys.stderr)
        return 1
    print("Ready to upload:", *(f"dist/{path.name}" for path in built))
    return 0


if __name__ == "__main__":
    sys.exit(main())
