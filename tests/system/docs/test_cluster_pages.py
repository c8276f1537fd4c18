"""The examples of the pages about clusters, run."""

import os
import re
import signal
import subprocess
import sys
from pathlib import Path

import pytest

from pyesdb.cluster.certificates import Tls, check_tls
from pyesdb.cluster.members import cluster_of, parse_members
from pyesdb.config.load import load
from tests.support.cli.fixtures import run_here
from tests.support.cluster.fixtures import SECRET, program  # noqa: F401  (a fixture)
from tests.support.cluster.scripted import ScriptedCluster
from tests.support.docs.commands import HOWTO, typed

PAGE = HOWTO / "cluster.md"


def block(heading: str, kind: str = "text", number: int = 0) -> str:
    """A block of code below a heading or a bold phrase."""
    _, _, below = PAGE.read_text("utf-8").partition(heading)
    return re.findall(rf"^```{kind}\n(.*?)^```$", below, re.MULTILINE | re.DOTALL)[number]


def test_the_commands_that_write_folders_work_in_their_order(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.chdir(tmp_path)
    lines = [*typed(PAGE), *typed(HOWTO / "cluster-operating.md")]
    for words in [line for line in lines if line[:2] == ["cluster", "init"]]:
        assert run_here(*words).code == 0
    (add,) = [line for line in lines if line[:2] == ["cluster", "add"]]
    cluster = ScriptedCluster()
    cluster.replace_connection(monkeypatch)
    assert run_here(*add).code == 0
    for node in "abcde":
        table = load(f"shop/{node}/pyesdb.toml", {}).serve
        tls = Tls(*[Path(table[key]) for key in ("tls_cert", "tls_key", "tls_ca")])
        assert not check_tls(tls, f"{node}.example.com").warnings


def test_the_nodes_of_the_example_with_options_form_a_cluster() -> None:
    (serve,) = [line for line in typed(PAGE) if "--node" in line]
    given = dict(zip(serve[1::2], serve[2::2], strict=True))
    members = parse_members(given["--nodes"])
    assert cluster_of(given["--cluster"], given["--node"], members, SECRET).own == members[0]


@pytest.mark.slow
@pytest.mark.usefixtures("program")
@pytest.mark.timeout(240)
def test_the_first_example_starts_a_healthy_cluster(tmp_path: Path) -> None:
    environment = {
        **{name: value for name, value in os.environ.items() if not name.startswith("PYESDB_URL")},
        "PATH": f"{Path(sys.executable).parent}:{os.environ['PATH']}",
    }
    start = block("## Try it").splitlines()[1]
    with subprocess.Popen(
        start.split(), cwd=tmp_path, env=environment, stdout=subprocess.PIPE, text=True
    ) as cluster:
        assert cluster.stdout is not None
        try:
            *_, last = [cluster.stdout.readline() for _ in range(4)]
            url = last.split()[-1]
            commands = re.sub(r"pyesdb://\S+", url, block("## Try it", number=1))
            # on a busy machine a node may be late for a moment, and the status then says so
            status = "pyesdb cluster status"
            commands = commands.replace(status, f"until {status}; do sleep 0.5; done")
            done = subprocess.run(
                ["sh", "-ec", commands], env=environment, check=True, capture_output=True, text=True
            )
            assert "all is well" in done.stdout
        finally:
            cluster.send_signal(signal.SIGINT)
