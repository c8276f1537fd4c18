"""A real Prometheus scrapes a cluster with TLS, evaluates the rules and answers the dashboard."""

import json
import re
import shutil
import subprocess
import sys
import time
from collections.abc import Iterator
from contextlib import ExitStack, suppress
from datetime import timedelta
from pathlib import Path
from typing import Any

import httpx
import pytest

import pyesdb
from pyesdb import operations
from pyesdb.cluster.nats.supervisor import stop_orphaned_server
from tests.support.cli.fixtures import run_here
from tests.support.cluster.fixtures import program, three  # noqa: F401  (a fixture)
from tests.support.cluster.ports import free_ports
from tests.support.cluster.serving import Node
from tests.support.deploy.files import DEPLOY, find_tool, read_yaml

pytestmark = [pytest.mark.long, pytest.mark.usefixtures("program"), pytest.mark.timeout(600)]

DASHBOARD = json.loads((DEPLOY / "grafana" / "pyesdb.json").read_text("utf-8"))


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[ExitStack]:
    """Depends on `tmp_path`, so that the servers stop before their folders are deleted."""
    with ExitStack() as stack:
        yield stack


def stop_node(node: Node, folder: Path) -> None:
    node.stop()
    stop_orphaned_server(folder / "data" / "log")
    assert node.process.returncode == 0, node.said


def start_cluster(stack: ExitStack, folder: Path) -> tuple[pyesdb.Database, list[str], list[Node]]:
    """Start three nodes with continuous backup. Their certificates expire soon."""
    members = three()
    options = ["--nodes", ",".join(map(str, members)), "--valid-for", "10d", "--json"]
    (result,) = run_here("cluster", "init", str(folder), *options).documents
    nodes: list[Node] = []
    for member in members:
        command = [sys.executable, "-m", "pyesdb.cli", "serve"]
        command += ["--config", str(folder / member.name / "pyesdb.toml")]
        command += ["--backup-to", (folder.parent / "bucket").as_uri()]
        nodes.append(Node(command, folder.parent / f"{member.name}.log"))
        stack.callback(stop_node, nodes[-1], folder / member.name)
    for node in nodes:
        node.wait_until_ready()
    secret = Path(result["token_file"]).read_text().strip()
    db = stack.enter_context(
        pyesdb.open(result["url"].replace("://", f"://{secret}@"), timeout=120)
    )
    return db, [f"{member.host}:{member.port}" for member in members], nodes


def start_prometheus(stack: ExitStack, folder: Path, targets: list[str]) -> httpx.Client:
    """Start it with the published configuration; only the targets and intervals differ."""
    (configuration,) = read_yaml(folder / "prometheus.yaml")
    configuration["global"] = {"scrape_interval": "3s", "evaluation_interval": "3s"}
    configuration["scrape_configs"][0]["static_configs"] = [{"targets": targets}]
    (folder / "prometheus.yaml").write_text(json.dumps(configuration))
    address = f"127.0.0.1:{free_ports(1)[0]}"
    command = [find_tool("prometheus"), f"--web.listen-address={address}"]
    command += [f"--config.file={folder / 'prometheus.yaml'}", f"--storage.tsdb.path={folder}/data"]
    process = stack.enter_context(subprocess.Popen(command))
    stack.callback(process.terminate)
    client = stack.enter_context(
        httpx.Client(base_url=f"http://{address}", trust_env=False, timeout=60)
    )
    while True:
        assert process.poll() is None
        with suppress(httpx.TransportError):
            if client.get("/-/ready").is_success:
                return client
        time.sleep(0.2)


def ask(prometheus: httpx.Client, path: str, **parameters: str) -> Any:
    answer = prometheus.get(f"/api/v1/{path}", params=parameters, timeout=120)
    assert answer.is_success, (parameters, answer.text)
    return answer.json()["data"]


def values_of(prometheus: httpx.Client, query: str) -> list[float]:
    query = query.replace("$job", "pyesdb").replace("$__rate_interval", "1m")
    values = [series["value"][1] for series in ask(prometheus, "query", query=query)["result"]]
    return [float(value) for value in values if value != "NaN"]


def test_the_rules_load_and_every_panel_has_data(stack: ExitStack, tmp_path: Path) -> None:
    find_tool("prometheus")
    db, targets, nodes = start_cluster(stack, tmp_path / "shop")
    folder = shutil.copytree(DEPLOY / "prometheus", tmp_path / "prometheus")
    shutil.copy(tmp_path / "shop" / "ca.pem", folder)
    token = operations.add_token(
        db, "prometheus", stores=["*"], may=["read"], expires=timedelta(days=2)
    )
    (folder / "pyesdb.token").write_text(f"{token}\n")
    prometheus = start_prometheus(stack, folder, targets)
    store = db.store()
    store.save_subscription("billing", pyesdb.select.everything)

    queries = {target["expr"] for panel in DASHBOARD["panels"] for target in panel["targets"]}
    assert len(queries) > 20
    queries |= {
        'sum(up{job="$job"}) == 3',
        'count(ALERTS{alertname="CertificateExpires", alertstate="firing"}) == 3',
        'ALERTS{alertname="TokenExpires", alertstate="firing"}',
    }
    while queries := {query for query in queries if not values_of(prometheus, query)}:
        print("without data:", *queries)
        store.append("order-1", pyesdb.NewEvent("Placed"))
        with pytest.raises(pyesdb.WrongExpectedVersion):
            store.append(
                "order-1", pyesdb.NewEvent("Placed"), expected=pyesdb.StreamState.NO_STREAM
            )
        time.sleep(1)

    _, variable = DASHBOARD["templating"]["list"]
    ((metric, label),) = re.findall(r"label_values\((\w+), (\w+)\)", variable["query"])
    assert ask(prometheus, f"label/{label}/values", **{"match[]": metric}) == ["pyesdb"]

    nodes[2].stop()
    while len(values_of(prometheus, 'ALERTS{alertname=~"ServerDown|NodesUnheard"}')) < 3:
        time.sleep(1)
    (group,) = ask(prometheus, "rules")["groups"]
    (published,) = read_yaml(folder / "pyesdb.rules.yaml")[0]["groups"]
    health = [(rule["name"], rule["health"]) for rule in group["rules"]]
    assert health == [(rule["alert"], "ok") for rule in published["rules"]]
