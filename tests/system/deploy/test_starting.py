"""The commands, variables, probes and signals in deploy/ start and stop a server or a cluster.

No systemd, container engine or Kubernetes runs. Each server gets a network namespace, so that it
can use its real port.
"""

import json
import re
import shlex
import shutil
import socket
import subprocess
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import pytest

from tests.support.cluster.network import Network, network_of, skip_without_namespaces
from tests.support.deploy.files import DEPLOY, read_yaml
from tests.support.deploy.image import Image, build_image, relocate
from tests.support.docs.commands import HOWTO, typed
from tests.support.waiting import until

pytestmark = [pytest.mark.long, pytest.mark.timeout(900)]

CLIENT = "z"


@pytest.fixture(scope="module")
def image(tmp_path_factory: pytest.TempPathFactory) -> Image:
    skip_without_namespaces()
    return build_image(tmp_path_factory.mktemp("image"))


@pytest.fixture
def network(tmp_path: Path, image: Image) -> Iterator[Network]:
    with network_of(f"abcde{CLIENT}", tmp_path, image.installation / "bin") as network:
        yield network


def check_append(network: Network, machine: str, variables: dict[str, str]) -> None:
    network.run(machine, ["pyesdb", "append", "order-1", "Placed"], variables)
    assert "Placed" in network.run(machine, ["pyesdb", "read", "order-1"], variables)


def init_cluster(network: Network, words: list[str]) -> dict[str, str]:
    """Run `cluster init`, and return the administrator's variables."""
    result = json.loads(network.run(CLIENT, ["pyesdb", *words, "--json"]))
    return {"PYESDB_URL": result["url"], "PYESDB_TOKEN_FILE": result["token_file"]}


class Service:
    """Does for a unit what systemd would, except for the user and the sandbox."""

    def __init__(self, unit: str, network: Network, root: Path, image: Image) -> None:
        text = relocate((DEPLOY / "systemd" / unit).read_text(), root, image.installation)
        lines = [line.partition("=") for line in text.splitlines()]
        self._keys = {key: value for key, _, value in lines}
        self._network, self._machine = network, root.name
        assert self._keys["Type"] == "notify"
        (root / "var/lib" / self._keys["StateDirectory"]).mkdir(parents=True)
        self._socket = socket.socket(socket.AF_UNIX, socket.SOCK_DGRAM)
        self._socket.bind(str(root / "notify"))
        self._socket.settimeout(1)
        name, _, value = self._keys["Environment"].partition("=")
        self.directory = Path(value)
        variables = {name: value, "NOTIFY_SOCKET": str(root / "notify")}
        self.process = network.start(root.name, shlex.split(self._keys["ExecStart"]), variables)

    def is_ready(self) -> bool:
        self._network.check_running()
        try:
            return self._socket.recv(100) == b"READY=1"
        except TimeoutError:
            return False

    def reload(self) -> None:
        line = self._keys["ExecReload"].replace("$MAINPID", str(self.process.pid))
        self._network.run(self._machine, shlex.split(line))

    def close(self) -> None:
        self._socket.close()


def test_the_systemd_unit_starts_reloads_and_stops_a_server(
    network: Network, image: Image, tmp_path: Path
) -> None:
    with ExitStack() as stack:
        service = Service("pyesdb.service", network, tmp_path / "a", image)
        stack.callback(service.close)
        until(service.is_ready)
        service.reload()
        check_append(network, "a", {"PYESDB_URL": "pyesdb://127.0.0.1"})
        network.stop(service.process)
    assert (service.directory / "pyesdb.json").exists()


def test_the_systemd_unit_starts_reloads_and_stops_cluster_nodes(
    network: Network, image: Image, tmp_path: Path
) -> None:
    (init,) = [line for line in typed(HOWTO / "cluster.md") if line[:2] == ["cluster", "init"]]
    variables = init_cluster(network, init)
    with ExitStack() as stack:
        services: list[Service] = []
        for name in "abc":
            network.add_name(name, f"{name}.example.com")
            shutil.copytree(tmp_path / "shop" / name, tmp_path / name / "etc" / "pyesdb")
            services.append(Service("pyesdb-node.service", network, tmp_path / name, image))
            stack.callback(services[-1].close)
        for service in services:
            until(service.is_ready)
            service.reload()
        check_append(network, CLIENT, variables)
        for service in services:
            network.stop(service.process)
            assert (service.directory / "pyesdb.json").exists()
    assert not list(tmp_path.glob("*/etc/pyesdb/data"))


def start_container(
    network: Network, root: Path, image: Image, command: list[str], variables: dict[str, str]
) -> subprocess.Popen[bytes]:
    """Start a command on the machine that `root` is named after, with the image's variables."""
    (root / "data").mkdir(parents=True, exist_ok=True)
    variables = {**image.variables, **variables}
    return network.start(
        root.name,
        [relocate(word, root, image.installation) for word in command or image.command],
        {name: relocate(value, root, image.installation) for name, value in variables.items()},
    )


def test_the_compose_service_creates_its_first_token_once(
    network: Network, image: Image, tmp_path: Path
) -> None:
    service = read_yaml(DEPLOY / "compose.yaml")[0]["services"]["pyesdb"]
    port = service["ports"][0].rpartition(":")[2]
    anonymous = {"PYESDB_URL": f"pyesdb://{network.machines.host('a')}:{port}?tls=off"}
    token = tmp_path / "a" / "data" / "admin.token"

    def run_once() -> str:
        """Start the container and stop it. Return the token that it has accepted."""
        command, variables = service.get("command", []), service.get("environment", {})
        process = start_container(network, tmp_path / "a", image, command, variables)
        network.repeat("a", service["healthcheck"]["test"][1:])
        assert network.attempt(CLIENT, ["pyesdb", "store", "list"], anonymous).returncode == 5
        check_append(network, CLIENT, anonymous | {"PYESDB_TOKEN_FILE": str(token)})
        network.stop(process)
        return token.read_text()

    lost = run_once()
    token.rename(token.with_suffix(".token.new")).write_text("")  # an interrupted first start
    first = run_once()
    assert first != lost
    token = token.rename(tmp_path / "kept.token")  # an operator has taken it out of the volume
    assert run_once() == first


def test_a_container_restores_a_lost_volume_before_it_adds_a_token(
    network: Network, image: Image, tmp_path: Path
) -> None:
    offer = re.findall(r"#   (PYESDB_\w+): \"?([^\"\n]+)", (DEPLOY / "compose.yaml").read_text())
    (bucket := tmp_path / "bucket").mkdir()
    variables = dict(offer) | {"PYESDB_BACKUP_TO": bucket.as_uri()}
    volume, token = tmp_path / "a" / "data", tmp_path / "kept.token"
    client = {"PYESDB_URL": "pyesdb://127.0.0.1", "PYESDB_TOKEN_FILE": str(token)}
    for count in 1, 2, 3:
        process = start_container(network, tmp_path / "a", image, [], variables)
        if count == 1:
            until((volume / "admin.token").exists)
            (volume / "admin.token").rename(token)
        network.repeat("a", ["env", *map("=".join, client.items()), "pyesdb", "store", "list"])
        check_append(network, "a", client)
        assert network.run("a", ["pyesdb", "read", "order-1"], client).count("Placed") == count
        network.stop(process)
        assert not (volume / "admin.token").exists()
        shutil.rmtree(volume)


def read_stateful_set(name: str) -> Any:
    documents = read_yaml(DEPLOY / "kubernetes" / name)
    (found,) = [document for document in documents if document["kind"] == "StatefulSet"]
    return found


def start_pod(
    network: Network, root: Path, image: Image, pod: Any, name: str
) -> subprocess.Popen[bytes]:
    (container,) = pod["containers"]
    variables = {each["name"]: each.get("value", name) for each in container.get("env", [])}
    command = container.get("command", [])
    for variable, value in variables.items():
        command = [word.replace(f"$({variable})", value) for word in command]
    return start_container(network, root, image, command, variables)


def wait_for_probes(network: Network, machine: str, pod: Any) -> None:
    """Like a kubelet, ask at the pod's IP address, and do not verify its certificate."""
    (container,) = pod["containers"]
    ports = {each["name"]: each["containerPort"] for each in container["ports"]}
    for probe in ("startupProbe", "livenessProbe", "readinessProbe"):
        get = container[probe]["httpGet"]
        address = f"{network.machines.host(machine)}:{ports[get['port']]}"
        url = f"{get.get('scheme', 'HTTP').lower()}://{address}{get['path']}"
        network.repeat(CLIENT, ["sh", "-c", 'curl --fail --insecure "$0" || ! sleep 0.5', url])


def test_the_kubernetes_manifest_starts_a_server(
    network: Network, image: Image, tmp_path: Path
) -> None:
    pod = read_stateful_set("server.yaml")["spec"]["template"]["spec"]
    start_pod(network, tmp_path / "a", image, pod, "pyesdb-0")
    wait_for_probes(network, "a", pod)
    network.add_name("a", "pyesdb")
    token = (tmp_path / "a" / "data" / "admin.token").read_text().strip()
    check_append(network, CLIENT, {"PYESDB_URL": f"pyesdb://{token}@pyesdb?tls=off"})


def start_node_pod(
    network: Network, folder: Path, image: Image, stateful: Any, number: int
) -> subprocess.Popen[bytes]:
    """Start a pod of the cluster, with the secrets that exist now."""
    machine, name = "abcde"[number], f"{stateful['metadata']['name']}-{number}"
    pod = stateful["spec"]["template"]["spec"]
    secrets = {each["name"]: each["secret"] for each in pod["volumes"] if "secret" in each}
    for mount in pod["containers"][0]["volumeMounts"]:
        if secret := secrets.get(mount["name"]):
            source = folder / "shop" / secret["secretName"]
            if source.exists() or not secret.get("optional"):
                shutil.copytree(source, folder / machine / mount["mountPath"].lstrip("/"))
    return start_pod(network, folder / machine, image, pod, name)


def test_the_kubernetes_manifest_starts_and_resizes_a_cluster(
    network: Network, image: Image, tmp_path: Path
) -> None:
    lines = {line[1]: line for line in typed(HOWTO / "deploy-server.md") if line[0] == "cluster"}
    variables = init_cluster(network, lines["init"])
    stateful = read_stateful_set("cluster.yaml")
    spec, pod = stateful["spec"], stateful["spec"]["template"]["spec"]
    for number, machine in enumerate("abcde"):
        network.add_name(machine, f"{stateful['metadata']['name']}-{number}.{spec['serviceName']}")
    for number in range(spec["replicas"]):
        start_node_pod(network, tmp_path, image, stateful, number)
    for machine in "abc":
        wait_for_probes(network, machine, pod)
    check_append(network, CLIENT, variables)
    network.add_name("b", "pyesdb-ready")
    authority = f"?tls_ca={tmp_path / 'shop' / 'ca.pem'}"
    check_append(network, CLIENT, variables | {"PYESDB_URL": f"pyesdb://pyesdb-ready{authority}"})

    forwarded = variables | {"PYESDB_URL": f"pyesdb://localhost{authority}"}  # in the first pod
    network.repeat("a", ["pyesdb", "cluster", "status"], forwarded)
    network.run("a", ["pyesdb", *lines["add"]], forwarded)
    added = [start_node_pod(network, tmp_path, image, stateful, number) for number in (3, 4)]
    for machine in "de":
        wait_for_probes(network, machine, pod)
    network.repeat("a", ["pyesdb", "cluster", "status"], forwarded)
    network.run("a", ["pyesdb", *lines["remove"]], forwarded)
    assert [process.wait() for process in added] == [2, 2]
    check_append(network, CLIENT, variables)
