"""Compares the settings that all nodes must share, and merges their states of continuous backup.

A node encrypts the stores that are created through it, and ships and scavenges the stores that it
hosts. So one node with other settings silently exempts some stores.
"""

from collections.abc import Iterable, Mapping

from msgspec.structs import replace

from pyesdb.cluster.remedies import Remedy
from pyesdb.config.load import ENCRYPTION, LoadedConfig
from pyesdb.model.backup_folders import BackupFolder
from pyesdb.model.continuous_backup import BackupStatus, is_bucket_url

OFF = "none"


def to_policy(settings: LoadedConfig, backup_to: str | None) -> dict[str, str]:
    """Return the shared settings as text. The source of the keys may differ between nodes."""
    table, every_s = settings.encryption, settings.get("scavenge_every")
    policy = {ENCRYPTION: OFF}
    if table is not None:
        # Nodes of 0.7.0 compare this text too, so the default has an entry of its own.
        policy[ENCRYPTION] = "required" if table.get("required") else "optional"
        policy["new stores without a key"] = "refused" if table.get("required", True) else "allowed"
    return policy | {
        "backup_to": backup_to if backup_to and is_bucket_url(backup_to) else OFF,
        "scavenge_every": OFF if every_s is None else f"{every_s:.10g}s",
    }


def is_same_value(one: str, other: str) -> bool:
    """Whether two values of a policy mean the same. A bucket's URL has several spellings."""
    return BackupFolder(one, "").has_url(other) if is_bucket_url(one) else one == other


def compare_policies(policies: Mapping[str, Mapping[str, str]]) -> str:
    """Describe how the nodes' policies differ, or return ""."""
    by_setting: dict[str, dict[str, list[str]]] = {}
    for node, policy in sorted(policies.items()):
        for setting, value in policy.items():
            by_value = by_setting.setdefault(setting, {})
            spelling = next((known for known in by_value if is_same_value(known, value)), value)
            by_value.setdefault(spelling, []).append(node)
    differences = [
        f"{setting} ({'; '.join(_format_value(*item) for item in nodes.items())})"
        for setting, nodes in by_setting.items()
        if len(nodes) > 1
    ]
    if not differences:
        return ""
    return f"the nodes differ in {' and '.join(differences)}: {Remedy.SAME_POLICY}"


def _format_value(value: str, nodes: list[str]) -> str:
    return f"{value} on {', '.join(nodes)}"


def merge_backup_states(
    node: str,
    states: Mapping[str, BackupStatus | None],
    hosts: Iterable[tuple[str, Iterable[str]]] = (),
) -> BackupStatus:
    """Return the state of all stores' backup, as `node` reports it. A silent node's is None.

    `hosts` has the id and the nodes of each store.
    """
    own, answers = states[node] or BackupStatus(), {n: s for n, s in sorted(states.items()) if s}
    shipping = [state for state in (own, *answers.values()) if state.running]
    if not shipping:
        return own
    url = shipping[0].url
    errors = [
        f"Node {name}: {state.error}"
        if state.running and is_same_value(url, state.url)
        else f"Node {name} does not ship to this bucket, so the backup may lack its stores. Give "
        "all nodes the same backup_to."
        for name, state in answers.items()
        if state.error or not state.running or not is_same_value(url, state.url)
    ]
    if len(answers) < len(states):
        errors += [
            f"No node of store {store_id} answers, so the backup may lack its last changes."
            for store_id, nodes in hosts
            if answers.keys().isdisjoint(nodes)
        ]
    return replace(
        shipping[0],
        lag=max(state.lag for state in shipping),
        waiting=max(state.waiting for state in shipping),
        error=shipping[0].error or next(iter(errors), ""),
        overdue=any(state.overdue for state in shipping),
        notices=tuple(dict.fromkeys(text for state in shipping for text in state.notices)),
    )
