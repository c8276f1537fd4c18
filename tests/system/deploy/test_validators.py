"""Each file in deploy/ passes the validator of its format."""

import json
import shutil
import sys
from pathlib import Path

import pytest

from pyesdb.cluster.nats.process import OLDEST, TESTED
from tests.support.deploy.files import DEPLOY, ROOT, read_instructions, read_yaml, run_tool

pytestmark = pytest.mark.long


def test_the_containerfile_passes_hadolint() -> None:
    assert run_tool("hadolint", "--failure-threshold", "style", DEPLOY / "Containerfile") == ""


def test_the_dockerignore_file_allows_exactly_the_files_that_the_containerfile_copies() -> None:
    copies = [text.split() for name, text in read_instructions() if name == "COPY"]
    sources = {path for words in copies if words[0][:2] != "--" for path in words[:-1]}
    lines = (ROOT / ".dockerignore").read_text().splitlines()
    assert {line[1:] for line in lines if line.startswith("!")} == sources


def test_the_image_pins_a_release_of_nats_server_that_a_node_accepts_without_a_warning() -> None:
    version = dict(read_instructions())["ARG"].removeprefix("NATS_VERSION=")
    major, minor, patch = map(int, version.split("."))
    assert (major, minor, patch) >= OLDEST
    assert (major, minor) == TESTED


def test_the_compose_file_is_valid() -> None:
    output = run_tool("docker-compose", "-f", DEPLOY / "compose.yaml", "config", "--format", "json")
    build = json.loads(output)["services"]["pyesdb"]["build"]
    assert Path(build["context"]) == ROOT
    assert ROOT / build["dockerfile"] == DEPLOY / "Containerfile"


@pytest.mark.parametrize("unit", sorted(DEPLOY.glob("systemd/*")), ids=lambda path: path.name)
def test_each_unit_passes_systemd_analyze(unit: Path, tmp_path: Path) -> None:
    copy = tmp_path / unit.name  # the validator needs the program
    copy.write_text(unit.read_text().replace("/opt/pyesdb", sys.prefix))
    assert unit.name not in run_tool("systemd-analyze", "verify", copy)  # a typo only warns


@pytest.mark.parametrize("version", ["1.29", "1.37"])
@pytest.mark.parametrize("file", sorted(DEPLOY.glob("kubernetes/*")), ids=lambda path: path.name)
def test_each_manifest_is_valid_for_kubernetes(file: Path, version: str) -> None:
    output = run_tool("kubernetes-validate", "--strict", "-k", version, file)
    assert output.count("INFO") == len(read_yaml(file)), output  # an unknown kind only warns


@pytest.mark.parametrize("file", sorted(DEPLOY.glob("kubernetes/*")), ids=lambda path: path.name)
def test_labels_volumes_and_users_in_a_manifest_are_consistent(file: Path) -> None:
    documents = read_yaml(file)
    (stateful,) = [each["spec"] for each in documents if each["kind"] == "StatefulSet"]
    pod, labels = stateful["template"]["spec"], stateful["template"]["metadata"]["labels"]
    for selector in [each["spec"]["selector"] for each in documents]:
        assert selector.get("matchLabels", selector) == labels
    volumes = [*pod["volumes"], *[claim["metadata"] for claim in stateful["volumeClaimTemplates"]]]
    (container,) = pod["containers"]
    assert {each["name"] for each in container["volumeMounts"]} == {v["name"] for v in volumes}
    context = pod["securityContext"]
    assert f"{context['runAsUser']}:{context['runAsGroup']}" == dict(read_instructions())["USER"]
    assert context["fsGroupChangePolicy"] == "OnRootMismatch"
    if stateful.get("podManagementPolicy") == "Parallel":  # a rolling update ignores the budget
        assert stateful["updateStrategy"] == {"type": "OnDelete"}


def test_the_prometheus_configuration_and_its_rules_are_valid(tmp_path: Path) -> None:
    folder = shutil.copytree(DEPLOY / "prometheus", tmp_path / "prometheus")
    for name in ("ca.pem", "pyesdb.token"):
        (folder / name).touch()
    assert "rules found" in run_tool("promtool", "check", "config", folder / "prometheus.yaml")


ALERTS = {
    "ServerDown": ({"up": "1"}, {"up": "0"}),
    "ProcessSilent": ({"pyesdb_process_up": "1"}, {"pyesdb_process_up": "0"}),
    "ClientsRejected": ({"pyesdb_rejections_total": "500+1"}, {"pyesdb_rejections_total": "0+5"}),
    "NodesUnheard": ({"pyesdb_nodes_unheard": "0"}, {"pyesdb_nodes_unheard": "1"}),
    "CertificateExpires": (
        {"pyesdb_certificate_expiry_timestamp_seconds": f"{31 * 86400}"},
        {"pyesdb_certificate_expiry_timestamp_seconds": f"{29 * 86400}"},
    ),
    "TokenExpires": (
        {"pyesdb_token_expiry_timestamp_seconds": f"{15 * 86400}"},
        {"pyesdb_token_expiry_timestamp_seconds": f"{13 * 86400}"},
    ),
    "StoreFailed": ({"pyesdb_store_failed": "0"}, {"pyesdb_store_failed": "1"}),
    "DiskFull": (
        {"pyesdb_disk_free_bytes": "11", "pyesdb_disk_size_bytes": "100"},
        {"pyesdb_disk_free_bytes": "9", "pyesdb_disk_size_bytes": "100"},
    ),
    "BackupBehind": ({"pyesdb_backup_lag_seconds": "290"}, {"pyesdb_backup_lag_seconds": "310"}),
    "BackupFailing": ({"pyesdb_backup_failing": "0"}, {"pyesdb_backup_failing": "1"}),
    "BackupTooOld": (
        {"pyesdb_store_backup_timestamp_seconds": "-86400"},
        {"pyesdb_store_backup_timestamp_seconds": f"{-3 * 86400}"},
    ),
    "EventsParked": ({"pyesdb_subscription_parked": "0"}, {"pyesdb_subscription_parked": "1"}),
    "ConsumersTooSlow": (
        {"pyesdb_subscription_lag": "5000-10"},
        {"pyesdb_subscription_lag": "5000+10"},
    ),
    "EventsWaiting": (
        {"pyesdb_subscription_waiting_seconds": "590"},
        {"pyesdb_subscription_waiting_seconds": "0+60"},
    ),
    "DeferredEventsOverdue": (
        {"pyesdb_subscription_next_deferred_timestamp_seconds": "1700"},
        {"pyesdb_subscription_next_deferred_timestamp_seconds": "1400"},
    ),
    "ProjectionStuck": (
        {"pyesdb_projection_stores failing": "0", "pyesdb_projection_stores current": "9"},
        {"pyesdb_projection_stores failing": "1"},
    ),
    "ProjectionBehind": (
        {"pyesdb_projection_stores behind": "0"},
        {"pyesdb_projection_stores behind": "1"},
    ),
    "RebuildNeeded": (
        {"pyesdb_incomplete_stores table": "0"},
        {"pyesdb_incomplete_stores table": "1"},
    ),
    "EventsMissed": (
        {"pyesdb_incomplete_stores scavenged": "0"},
        {"pyesdb_incomplete_stores scavenged": "1"},
    ),
    "ConsumerCannotRun": (
        {"pyesdb_failing_consumer_stores": "0"},
        {"pyesdb_failing_consumer_stores": "1"},
    ),
    "WorkerGone": ({"pyesdb_unserved_stores": "0"}, {"pyesdb_unserved_stores": "1"}),
    "AppendsSlow": (
        {"0.5": "0+1000", "1.0": "0+1005", "+Inf": "0+1005"},
        {"0.5": "0+1000", "1.0": "0+1100", "+Inf": "0+1100"},
    ),
}
"""For each alert, series that keep it silent and series that fire it at minute 30.

A value such as "5000+10" changes each minute. A key that is no metric is a bucket of appends.
A key's second word is its label `state` or `loss`.
"""


def series_of(name: str, values: str) -> dict[str, str]:
    labels = 'job="pyesdb", instance="a:2115"'
    name, _, state = name.partition(" ")
    label = "loss" if name == "pyesdb_incomplete_stores" else "state"
    labels += f', {label}="{state}"' if state else ""
    if not name[0].isalpha():
        name, labels = "pyesdb_call_seconds_bucket", f'{labels}, operation="append", le="{name}"'
    step = "" if {"+", "-"} & set(values[1:]) else "+0"
    return {"series": f"{name}{{{labels}}}", "values": f"{values}{step}x40"}


def test_each_alert_fires_only_when_it_should(tmp_path: Path) -> None:
    rules = DEPLOY / "prometheus" / "pyesdb.rules.yaml"
    assert [rule["alert"] for rule in read_yaml(rules)[0]["groups"][0]["rules"]] == list(ALERTS)
    tests = [
        {
            "interval": "1m",
            "input_series": [series_of(name, values) for name, values in series.items()],
            "promql_expr_test": [
                {
                    "expr": 'count by (alertname) (ALERTS{alertstate="firing"})',
                    "eval_time": "30m",
                    "exp_samples": [{"labels": f'{{alertname="{alert}"}}', "value": 1}] * fires,
                }
            ],
        }
        for alert, cases in ALERTS.items()
        for fires, series in enumerate(cases)
    ]
    (tmp_path / "tests.json").write_text(json.dumps({"rule_files": [str(rules)], "tests": tests}))
    assert "SUCCESS" in run_tool("promtool", "test", "rules", tmp_path / "tests.json")
