"""A cluster on several machines, from `pyesdb cluster init` and one command for each node."""

import json
import shutil
import signal
import subprocess
import sys
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster.network import Network, network_of
from tests.support.waiting import equals, until

pytestmark = [pytest.mark.usefixtures("program"), pytest.mark.timeout(600)]

ADMINISTRATOR = "z"
_PRINT_CERTIFICATE = """
import socket, ssl, sys

host, authority = sys.argv[1:]
context = ssl.create_default_context(cafile=authority)
context.verify_flags |= ssl.VERIFY_X509_STRICT
with context.wrap_socket(socket.create_connection((host, 2115)), server_hostname=host) as tls:
    print(ssl.DER_cert_to_PEM_cert(tls.getpeercert(binary_form=True)), end="")
"""


class Operator:
    """Follows the manual. The nodes have a DNS name, an IPv4 address or an IPv6 address."""

    def __init__(self, network: Network, folder: Path) -> None:
        self.network, self.folder = network, folder
        self.hosts = {name: f"{name}.example.com" for name in "ade"}
        for name, host in self.hosts.items():
            network.add_name(name, host)
        self.hosts |= {"b": network.machines.host("b"), "c": network.machines.add_ipv6("c")}
        for name in f"abde{ADMINISTRATOR}":
            network.machines.add_ipv6(name)
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}
        self.variables: dict[str, str] = {}

    def run(self, *words: str) -> Any:
        output = self.network.run(ADMINISTRATOR, ["pyesdb", *words, "--json"], self.variables)
        return [json.loads(line) for line in output.splitlines()]

    def init(self, names: str, *options: str) -> None:
        """Run `cluster init`, and copy the files that it lists to the nodes' machines."""
        hosts = self.hosts | {"c": f"[{self.hosts['c']}]"}
        nodes = ",".join(f"{name}={hosts[name]}" for name in names)
        (result,) = self.run("cluster", "init", "shop", "--nodes", nodes, *options)
        self.variables = {"PYESDB_URL": result["url"], "PYESDB_TOKEN_FILE": result["token_file"]}
        for node in result["nodes"]:
            self.machine(node["name"]).mkdir(exist_ok=True)
            for file in node["written"]:
                shutil.copy(Path(node["folder"], file), self.machine(node["name"]))

    def machine(self, name: str) -> Path:
        return self.folder / f"machine-{name}"

    def start(self, names: str) -> None:
        for name in names:
            command = ["pyesdb", "serve", "--config", self.machine(name) / "pyesdb.toml"]
            self.nodes[name] = self.network.start(name, command)
        for name in names:
            until(lambda name=name: self.network.check_running() or self.certificate_of(name))
        self.network.repeat(ADMINISTRATOR, ["pyesdb", "cluster", "status"], self.variables)

    def certificate_of(self, name: str) -> str:
        """The certificate that a node shows to clients; "" if it does not answer."""
        words = [sys.executable, "-c", _PRINT_CERTIFICATE, self.hosts[name], "shop/ca.pem"]
        return self.network.attempt(ADMINISTRATOR, words).stdout

    def renew(self) -> None:
        """Renew all certificates, and wait until each node and its nats-server use theirs."""
        self.init("".join(self.nodes), "--renew")
        for name, process in self.nodes.items():
            process.send_signal(signal.SIGHUP)
            renewed = (self.folder / "shop" / name / "node.pem").read_text()
            copy = self.machine(name) / "data" / "log" / "certificate.pem"
            until(lambda name=name, renewed=renewed: equals(self.certificate_of(name), renewed))
            until(lambda copy=copy, renewed=renewed: renewed in copy.read_text())


@pytest.mark.long
@pytest.mark.parametrize(
    "grows",
    [
        pytest.param(False, id="three", marks=pytest.mark.slow),
        pytest.param(True, id="five", marks=pytest.mark.long),
    ],
)
def test_nodes_start_from_their_folders_and_get_new_certificates(
    tmp_path: Path, grows: bool
) -> None:
    with network_of(f"abcde{ADMINISTRATOR}", tmp_path) as network:
        operator = Operator(network, tmp_path)
        operator.init("abc", "--valid-for", "10d")
        operator.start("abc")
        operator.run("store", "create", "orders")
        operator.run("append", "order-1", "Placed", "--store", "orders")
        (status,) = operator.run("cluster", "status")
        assert len([text for text in status["warnings"] if "certificate" in text]) == 3

        operator.renew()
        if grows:
            operator.init("abcde")
            new = [f"{name}={operator.hosts[name]}" for name in "de"]
            operator.run("cluster", "add", *new, "--folder", "shop")
            operator.start("de")

        operator.run("append", "order-1", "Paid", "--store", "orders")
        network.repeat(ADMINISTRATOR, ["pyesdb", "cluster", "status"], operator.variables)
        (status,) = operator.run("cluster", "status")
        assert [node["node"] for node in status["nodes"]] == list("abcde" if grows else "abc")
        assert not [text for text in status["warnings"] if "certificate" in text]
        events = operator.run("read", "order-1", "--store", "orders")
        assert [event["type"] for event in events] == ["Placed", "Paid"]
