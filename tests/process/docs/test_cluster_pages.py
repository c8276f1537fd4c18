"""The examples of the pages about clusters, run."""

from __future__ import annotations

import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import pytest

import pyesdb
from pyesdb.cluster.certificates import Tls, check_tls
from pyesdb.cluster.members import cluster_of, parse_members
from pyesdb.wire import certificates
from tests.support.cluster.fixtures import program  # noqa: F401  (a fixture)
from tests.support.docs.commands import HOWTO, typed

PAGE = HOWTO / "cluster.md"


def block(heading: str, kind: str = "text", number: int = 0) -> str:
    """A block of code below a heading or a bold phrase."""
    _, _, below = PAGE.read_text("utf-8").partition(heading)
    return re.findall(rf"^```{kind}\n(.*?)^```$", below, re.MULTILINE | re.DOTALL)[number]


def test_the_secret_and_the_certificates_fit_to_the_service(tmp_path: Path) -> None:
    if shutil.which("openssl") is None:
        pytest.skip("openssl makes the certificates")
    commands = block("**1. A secret", "sh")
    subprocess.run(["sh", "-ec", commands], cwd=tmp_path, check=True, capture_output=True)
    (serve,) = [line for line in typed(PAGE) if line[0] == "serve"]
    given = dict(zip(serve[1::2], serve[2::2], strict=True))
    secret = (tmp_path / "cluster.secret").read_text().strip()
    members = parse_members(given["--nodes"])
    for member in members:
        assert cluster_of(given["--cluster"], member.name, members, secret).own == member
        files = [tmp_path / f"{member.name}.{kind}" for kind in ("pem", "key")]
        assert not check_tls(Tls(files[0], files[1], tmp_path / "ca.pem"), member.host).warnings


def test_an_authority_that_is_made_again_keeps_its_certificates(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    if shutil.which("openssl") is None:
        pytest.skip("openssl makes the certificates")
    lax = block("**1. A secret", "sh").replace("-addext keyUsage=critical,keyCertSign,cRLSign", "")
    subprocess.run(["sh", "-ec", lax], cwd=tmp_path, check=True, capture_output=True)
    tls = Tls(tmp_path / "a.pem", tmp_path / "a.key", tmp_path / "ca.pem")
    monkeypatch.setattr(certificates, "IS_STRICT", True)
    with pytest.raises(pyesdb.RequestError, match="needs keyUsage"):
        check_tls(tls, "a.example.com")
    text = (HOWTO / "cluster-operating.md").read_text("utf-8")
    (again,) = re.findall(r"^openssl req -x509 -key .*", text, re.MULTILINE)
    subprocess.run(["sh", "-ec", again], cwd=tmp_path, check=True, capture_output=True)
    check_tls(tls, "a.example.com")


def test_the_nodes_of_the_example_for_kubernetes_are_its_pods() -> None:
    text = (HOWTO / "deploy.md").read_text("utf-8").partition("### Three nodes")[2]
    (nodes,) = re.findall(r"--nodes=(\S+)", text)
    (replicas,) = re.findall(r"replicas: (\d+)", text)
    members = parse_members(nodes)
    assert [member.name for member in members] == [f"pyesdb-{n}" for n in range(int(replicas))]
    assert [member.host for member in members] == [f"{member.name}.pyesdb" for member in members]


@pytest.mark.slow
@pytest.mark.usefixtures("program")
@pytest.mark.timeout(240)
def test_the_first_example(tmp_path: Path) -> None:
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
