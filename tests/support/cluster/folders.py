"""Writes and checks the folder of `pyesdb cluster init`."""

from datetime import datetime
from pathlib import Path

from pyesdb.cluster.certificates import Tls, check_tls
from pyesdb.cluster.members import parse_members
from pyesdb.config.load import load
from tests.support.cli.fixtures import Answer, run_here

NODE_FILES = ["ca.pem", "cluster.secret", "node.key", "node.pem", "pyesdb.toml"]


def init(folder: Path, *options: str, code: int = 0) -> Answer:
    answer = run_here("cluster", "init", str(folder), *options, "--json")
    assert answer.code == code, answer
    return answer


def read_files(folder: Path) -> dict[str, bytes]:
    files = [path for path in folder.rglob("*") if path.is_file()]
    return {path.relative_to(folder).as_posix(): path.read_bytes() for path in files}


def check_node(folder: Path, *, host: str = "", ca: Path | None = None) -> datetime:
    """Check a node's folder as the node would, and return when its certificate expires."""
    table = load(folder / "pyesdb.toml", {}).serve
    (own,) = [member for member in parse_members(table["nodes"]) if member.name == table["node"]]
    tls = Tls(Path(table["tls_cert"]), Path(table["tls_key"]), ca or Path(table["tls_ca"]))
    valid = check_tls(tls, host or own.host)
    assert not valid.warnings
    return valid.expires
