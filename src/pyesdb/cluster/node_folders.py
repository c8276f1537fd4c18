"""Writes the folder of `pyesdb cluster init`: the cluster's secrets, and a folder for each node.

    FOLDER/cluster.json, cluster.secret, ca.key, ca.pem
    FOLDER/NODE/pyesdb.toml, cluster.secret, ca.pem, node.key, node.pem

A node's name has no dot, so its folder cannot collide with a file. `cluster add` and `cluster
remove` keep the folder consistent with the running cluster (`plan_members`).

Invariants:
- A run compares the folder with what it should contain, and writes only the difference. So the
  same code creates, extends and renews, and completes a run that was interrupted.
- Everything is checked before the first write, and a key is written before its certificates.
- No key or secret is ever replaced, and the authority's key is in no node's folder.
"""

import json
import re
import secrets
import tomllib
from collections.abc import Callable, Collection, Mapping, Sequence
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any, NamedTuple

import msgspec

from pyesdb.cluster import certificate_authority as ca
from pyesdb.cluster.members import Member, cluster_of, describe_even_size, parse_members, url_host
from pyesdb.cluster.private_files import DRAFT_PREFIX, write_private
from pyesdb.config.keys import KeySource
from pyesdb.config.load import ENCRYPTION, load
from pyesdb.config.serve_table import SERVE
from pyesdb.config.text import decode_file
from pyesdb.engine.sqlite.files import sync
from pyesdb.model.continuous_backup import is_bucket_url
from pyesdb.model.durations import to_datetime
from pyesdb.model.errors import InvalidConfig, RequestError
from pyesdb.platform.files import is_system_entry
from pyesdb.runtime.telemetry.clock import now_us
from pyesdb.wire.certificates import WARN_BEFORE

RECORD = "cluster.json"
SECRET = "cluster.secret"
AUTHORITY_KEY = "ca.key"
AUTHORITY = "ca.pem"
SETTINGS = "pyesdb.toml"
NODE_KEY = "node.key"
NODE_CERTIFICATE = "node.pem"

_UNCHANGED = "Nothing was changed."
_NODES_LINE = re.compile(r"^[ \t]*nodes[ \t]*=.*$", re.MULTILINE)
_SETTINGS_TEXT = f"""\
# Start this node with: pyesdb serve --config {SETTINGS}
# Add other settings here, above [{SERVE}]. `pyesdb config example` lists them.
{{settings}}
# Options of `pyesdb serve`. Relative paths start at the folder of this file.
# `pyesdb cluster init`, `add` and `remove` update the line `nodes`, and keep your other changes.
[{SERVE}]
cluster = "{{cluster}}"
node = "{{node}}"
nodes = "{{nodes}}"
data = "data"  # unless PYESDB_DATA_DIR is set
cluster_secret_file = "{SECRET}"
tls_cert = "{NODE_CERTIFICATE}"
tls_key = "{NODE_KEY}"
tls_ca = "{AUTHORITY}"
{{options}}"""
_SHARED_OPTIONS = "name", "allow_origin", "insecure", "log", "log_level", "replicas"
"""The keys of [serve] that a new node inherits. The others describe one node or its machine."""


class _Record(msgspec.Struct, frozen=True):
    """The options of the last run, which a later run need not repeat."""

    cluster: str
    nodes: str
    names: tuple[str, ...] = ()


class NodeFolder(NamedTuple):
    """The folder of one node after a run."""

    name: str
    path: Path
    expires: datetime
    """When the node's certificate or the authority expires."""
    written: list[str]
    """The names of the files that this run wrote."""
    is_new: bool
    """True if the folder had no settings file before this run."""


class ClusterFolder(NamedTuple):
    """The result of a run."""

    cluster: str
    url: str
    """The address of the cluster, without the authority's file."""
    nodes: list[NodeFolder]
    warnings: list[str]
    moved: tuple[str, ...] = ()
    """The nodes with a new address, if they are a minority and no node was added or removed."""
    has_other_names: bool = False
    """True if the list names other nodes than in the last run."""


class PlannedChange(NamedTuple):
    """The result of `plan_members`. Nothing is written before `write` is called."""

    new: list[NodeFolder]
    updated: list[str]
    """The other nodes whose settings get the new list."""
    warnings: list[str]
    write: Callable[[], None]


def write_folders(
    folder: Path,
    *,
    cluster: str | None,
    members: Sequence[Member] | None,
    names: Sequence[str],
    valid_for: timedelta,
    renew: bool,
) -> ClusterFolder:
    """Create or update the folder of a cluster. Raises RequestError, OSError.

    `cluster`, `members` and `names` default to the values of the last run. `names` lists additional
    hosts for every certificate. `renew` also replaces certificates that are still correct.
    """
    previous = _read_record(folder)
    record = _merge_record(folder, previous, cluster, members, names)
    run = _Run(folder, record, to_datetime(now_us()) + valid_for, renew=renew)
    result = run.plan()
    run.write()
    kept = {name.lower() for name in record.names}
    result.warnings.extend(
        f"The certificates no longer name {name}, so clients that use this name will refuse them. "
        "To keep it, repeat the command with one --name for each name, old and new."
        for name in (previous.names if previous else ())
        if name.lower() not in kept
    )
    result.warnings.extend(filter(None, [describe_even_size(len(result.nodes))]))
    before = parse_members((previous or record).nodes)
    after = parse_members(record.nodes)
    if {member.name for member in before} != {member.name for member in after}:
        return result._replace(has_other_names=True)
    return result._replace(moved=_find_moved(before, after))


def _find_moved(before: Sequence[Member], after: Sequence[Member]) -> tuple[str, ...]:
    """See `ClusterFolder.moved`. Only a running majority can record a new address."""
    moved = tuple(member.name for member in after if member not in before)
    return moved if 2 * len(moved) < len(after) else ()


def plan_members(
    folder: Path,
    cluster: str,
    members: Sequence[Member],
    new: Collection[str] = (),
    valid_for: timedelta = timedelta(),
) -> PlannedChange:
    """Plan the update of a cluster's folder to this member list. Raises RequestError, OSError.

    The nodes in `new` get complete folders. For the other nodes, only existing settings files
    change.
    """
    previous = _read_record(folder) if (folder / RECORD).exists() else None
    if previous is None:
        raise RequestError(
            f"{folder} has no {RECORD}. {_UNCHANGED} Specify the folder that `pyesdb cluster init` "
            "wrote. If the nodes have certificates of your own, omit --folder."
        )
    staying = {member for member in members if member.name not in new}
    if previous.cluster != cluster or (
        staying and staying.isdisjoint(parse_members(previous.nodes))
    ):
        raise RequestError(
            f"{folder} belongs to the cluster {previous.cluster} with {previous.nodes}, but the "
            f"address names the cluster {cluster} with {_format_members(sorted(staying))}. "
            f"{_UNCHANGED} Check --folder and --url. If the nodes have moved, first run `pyesdb "
            "cluster init` with their new addresses."
        )
    record = _Record(cluster, _format_members(sorted(members)), previous.names)
    run = _Run(folder, record, to_datetime(now_us()) + valid_for, renew=False)
    return run.plan_change(new)


def _merge_record(
    folder: Path,
    previous: _Record | None,
    cluster: str | None,
    members: Sequence[Member] | None,
    names: Sequence[str],
) -> _Record:
    if previous is None:
        if members is None:
            raise RequestError(
                f"{folder} has no cluster yet. List its nodes: --nodes a=HOST,b=HOST,c=HOST"
            )
        return _Record(cluster or folder.resolve().name, _format_members(members), tuple(names))
    if cluster not in (None, previous.cluster):
        raise RequestError(
            f"{folder} belongs to the cluster {previous.cluster}, which cannot be renamed. "
            f"{_UNCHANGED} Use a new folder for another cluster."
        )
    current = parse_members(previous.nodes)
    kept = {member.name for member in current} & {member.name for member in members or current}
    if len(kept) <= len(current) // 2:
        raise RequestError(
            f"--nodes omits most nodes of the cluster, which has {previous.nodes}. {_UNCHANGED} "
            "List the nodes that stay, too, or use a new folder for another cluster."
        )
    nodes = _format_members(members or current)
    return _Record(previous.cluster, nodes, tuple(names) or previous.names)


def _read_record(folder: Path) -> _Record | None:
    """Return the record, or None for a folder that is new or has only an existing authority."""
    if folder.exists() and not folder.is_dir():
        raise RequestError(f"{folder} is not a folder. Specify a new or empty folder.")
    path = folder / RECORD
    if (text := _read_text(path)) is not None:
        try:
            return msgspec.json.decode(text, type=_Record)
        except msgspec.DecodeError, RecursionError:
            raise RequestError(
                f"{path} is damaged. {_UNCHANGED} Delete this file, and repeat the command with "
                "--cluster, --nodes and any --name."
            ) from None
    entries = {entry.name for entry in folder.glob("*") if not is_system_entry(entry.name)}
    if AUTHORITY_KEY not in entries and any(not name.startswith(DRAFT_PREFIX) for name in entries):
        raise RequestError(
            f"{folder} has other files, and neither {RECORD} nor {AUTHORITY_KEY}. {_UNCHANGED} "
            "Specify the folder of the first run, or a new folder for a new cluster."
        )
    return None


class _Run:
    """Finds the files that are missing or outdated, and then writes them."""

    def __init__(self, folder: Path, record: _Record, until: datetime, *, renew: bool) -> None:
        self._folder, self._record, self._until, self._renew = folder, record, until, renew
        self._members = parse_members(record.nodes)
        self._writes: dict[Path, str] = {}
        """The new text of each file, in the order of writing."""
        self._keys: dict[Path, ca.Key] = {}
        self._warnings: list[str] = []

    def plan(self) -> ClusterFolder:
        """Check the folder and decide what to write. Raises RequestError."""
        record = self._record
        self._plan_record()
        nodes = self._plan_nodes(self._members)
        self._add_warnings(nodes)
        hosts = ",".join(f"{url_host(member.host)}:{member.port}" for member in self._members)
        return ClusterFolder(record.cluster, f"pyesdb://{hosts}", nodes, self._warnings)

    def plan_change(self, new: Collection[str]) -> PlannedChange:
        """Like `plan`, but only the nodes in `new` get keys and certificates."""
        self._plan_record()
        joining = [member for member in self._members if member.name in new]
        nodes = self._plan_nodes(joining) if joining else []
        if joining and not all((self._folder / name).exists() for name in (SECRET, AUTHORITY)):
            raise RequestError(
                f"{self._folder} lacks {SECRET} or {AUTHORITY}, and the running nodes would refuse "
                f"new ones. {_UNCHANGED} Restore the folder from your copy."
            )
        updated: list[str] = []
        for member in self._members:
            path = self._folder / member.name / SETTINGS
            if member.name not in new and path.exists():
                self._update(path, _update_nodes(path, self._record))
                if path in self._writes:
                    updated.append(member.name)
        return PlannedChange(nodes, updated, self._warnings, self.write)

    def _plan_record(self) -> None:
        text = json.dumps(msgspec.to_builtins(self._record), indent=2) + "\n"
        self._update(self._folder / RECORD, text)

    def _plan_nodes(self, members: Sequence[Member]) -> list[NodeFolder]:
        folder, record = self._folder, self._record
        if not (folder / ".gitignore").exists():
            self._update(folder / ".gitignore", "# This folder holds secrets.\n*\n")
        secret = self._plan_secret()
        cluster_of(record.cluster, self._members[0].name, self._members, secret)
        root = self._plan_authority()
        reusable = {member: self._reuse_certificate(member, root) for member in members}
        certificates = {member: signed for member, signed in reusable.items() if signed}
        if unsigned := [member for member in members if member not in certificates]:
            authority = self._renew_authority(root)
            root = authority.certificate
            certificates |= {each: self._plan_certificate(each, authority) for each in unsigned}
        return [self._plan_node(each, secret, root, certificates[each]) for each in members]

    def write(self) -> None:
        """Write the planned files, each atomically."""
        for path, text in self._writes.items():
            if not path.parent.is_dir():
                path.parent.mkdir(0o700, parents=True, exist_ok=True)
                sync(path.parent.parent)
            is_secret = path.name in (SECRET, AUTHORITY_KEY, NODE_KEY)
            try:
                write_private(path, text, replace=not is_secret)
            except FileExistsError:
                raise RequestError(
                    f"Another program has just created {path}, and the file was kept. Repeat the "
                    "command to complete the folder."
                ) from None

    def _update(self, path: Path, text: str) -> None:
        if _read_text(path) != text:
            self._writes[path] = text

    def _plan_secret(self) -> str:
        path = self._folder / SECRET
        if (text := _read_text(path)) is not None:
            return text.strip()
        if copies := sorted(self._folder.glob(f"*/{SECRET}")):
            raise RequestError(
                f"{path} is missing, and a new secret would not match the nodes. {_UNCHANGED} "
                f"Copy {copies[0]} there. To change the secret, delete it in every node's folder."
            )
        secret = secrets.token_hex(32)
        self._writes[path] = f"{secret}\n"
        return secret

    def _plan_authority(self) -> ca.Certificate:
        """Return the authority's certificate. If it exists, its key is not needed."""
        path, key_path = self._folder / AUTHORITY, self._folder / AUTHORITY_KEY
        if path.exists():
            root = ca.read_certificate(path)
            if root is None or not ca.is_signed_by(root, root):
                raise RequestError(
                    f"{path} must contain one self-signed certificate in PEM format. {_UNCHANGED} "
                    f"Restore it from the {AUTHORITY} of a node."
                )
            return root
        if copies := sorted(self._folder.glob(f"*/{AUTHORITY}")):
            raise RequestError(
                f"{path} is missing, and the nodes would not trust a new authority. {_UNCHANGED} "
                f"Copy {copies[0]} there."
            )
        key = self._plan_key(key_path)
        root = ca.Authority.create(key, self._record.cluster, self._until).certificate
        self._writes[path] = ca.to_pem(root)
        return root

    def _renew_authority(self, root: ca.Certificate) -> ca.Authority:
        """Return the authority for signing. It is renewed if new certificates would outlast it."""
        path, key_path = self._folder / AUTHORITY, self._folder / AUTHORITY_KEY
        has_key = key_path.exists() or key_path in self._writes
        if not has_key or not ca.has_key(root, key := self._plan_key(key_path)):
            raise RequestError(
                f"{key_path} is missing, or is not the key of {path}, so no certificate can be "
                f"signed. {_UNCHANGED} Put the authority's key there."
            )
        authority = ca.Authority(key, root)
        if path in self._writes or (renewed := authority.renew(self._until)) is authority:
            return authority
        self._writes[path] = ca.to_pem(renewed.certificate)
        self._warnings.append(
            f"The authority's certificate was renewed, too. Give {path} to all clients. Their old "
            f"file works until {root.not_valid_after_utc:%Y-%m-%d}."
        )
        return renewed

    def _plan_key(self, path: Path) -> ca.Key:
        if path not in self._keys:
            if path.exists():
                self._keys[path] = ca.read_key(path)
            else:
                self._keys[path] = ca.generate_key()
                self._writes[path] = ca.to_pem(self._keys[path])
        return self._keys[path]

    def _get_hosts(self, member: Member) -> list[str]:
        return [member.host, *self._record.names]

    def _reuse_certificate(self, member: Member, root: ca.Certificate) -> ca.Certificate | None:
        """Return the node's certificate, or None if it needs a new one."""
        folder = self._folder / member.name
        key = self._plan_key(folder / NODE_KEY)
        certificate = None if self._renew else ca.read_certificate(folder / NODE_CERTIFICATE)
        is_correct = (
            certificate is not None
            and ca.is_signed_by(certificate, root)
            and ca.has_key(certificate, key)
            and ca.has_hosts(certificate, self._get_hosts(member))
        )
        return certificate if is_correct else None

    def _plan_certificate(self, member: Member, authority: ca.Authority) -> ca.Certificate:
        folder, cluster = self._folder / member.name, self._record.cluster
        key = self._plan_key(folder / NODE_KEY)
        certificate = authority.sign(
            key, cluster, member.name, self._get_hosts(member), self._until
        )
        self._writes[folder / NODE_CERTIFICATE] = ca.to_pem(certificate)
        return certificate

    def _plan_node(
        self, member: Member, secret: str, root: ca.Certificate, certificate: ca.Certificate
    ) -> NodeFolder:
        folder = self._folder / member.name
        if (text := _read_text(folder / SECRET)) is None:
            self._writes[folder / SECRET] = f"{secret}\n"
        elif text.strip() != secret:
            raise RequestError(
                f"{folder / SECRET} differs from {self._folder / SECRET}. {_UNCHANGED} Replace the "
                "wrong file with the secret that the cluster uses."
            )
        self._update(folder / AUTHORITY, ca.to_pem(root))
        # The settings file is last, so that a node cannot start from an incomplete folder.
        self._update(folder / SETTINGS, self._render_settings(folder / SETTINGS, member))
        written = sorted(path.name for path in self._writes if path.parent == folder)
        expires = min(certificate.not_valid_after_utc, root.not_valid_after_utc)
        return NodeFolder(member.name, folder, expires, written, not (folder / SETTINGS).exists())

    def _render_settings(self, path: Path, member: Member) -> str:
        """Return a node's settings. A new file gets the settings that most other files have."""
        record = self._record
        if path.exists():
            return _update_nodes(path, record)
        files = [self._folder / other.name / SETTINGS for other in self._members]
        shared = {file: _read_shared_settings(file) for file in files if file.exists()}
        options = _to_toml(_find_majority([each.pop(SERVE) for each in shared.values()]))
        settings = _find_majority(list(shared.values())) | _choose_encryption(shared)
        names = {"cluster": record.cluster, "node": member.name, "nodes": record.nodes}
        return _SETTINGS_TEXT.format(**names, settings=_to_toml(settings), options=options)

    def _add_warnings(self, nodes: list[NodeFolder]) -> None:
        soon = to_datetime(now_us()) + WARN_BEFORE
        self._warnings += [
            f"The certificate of node {node.name} is valid only until {node.expires:%Y-%m-%d}. "
            "--renew replaces it."
            for node in nodes
            if node.expires < soon and NODE_CERTIFICATE not in node.written
        ]
        self._warnings += [
            f"Node {file.parent.name} is not in the list of nodes. Its folder {file.parent} was "
            "kept, and has the cluster's secret. Delete it when the node has been removed."
            for file in sorted(self._folder.glob(f"*/{SECRET}"))
            if file.parent not in [node.path for node in nodes]
        ]


def _read_shared_settings(path: Path) -> dict[str, Any]:
    """Return the content of a node's settings file, without what only that node can use."""
    try:
        encryption = load(path, {}).encryption
        if encryption is not None:
            KeySource.from_config(encryption)
    except InvalidConfig as error:
        raise RequestError(
            f"A new node gets the settings of {path}. {_UNCHANGED} {error}"
        ) from None
    settings = tomllib.loads(_read_text(path) or "")
    if not is_bucket_url(settings.get("backup_to", "")):
        settings.pop("backup_to", None)
    options = settings.get(SERVE, {})
    return settings | {SERVE: {key: options[key] for key in _SHARED_OPTIONS if key in options}}


def _find_majority(tables: Sequence[Mapping[str, Any]]) -> dict[str, Any]:
    """Return each key that has the same value in more than half of the tables."""
    items = [item for table in tables for item in table.items()]
    return {key: value for key, value in items if 2 * items.count((key, value)) > len(tables)}


def _choose_encryption(files: Mapping[Path, Mapping[str, Any]]) -> dict[str, Any]:
    """Return the most common [encryption] as a setting. Only the source of the keys may differ."""
    modes = {
        (ENCRYPTION in settings, bool(settings.get(ENCRYPTION, {}).get("required"))): path
        for path, settings in files.items()
    }
    if len(modes) > 1:
        raise RequestError(
            f"{modes[max(modes)]} and {modes[min(modes)]} differ in whether encryption is off, "
            f"optional or required, so a new node's [{ENCRYPTION}] is unknown. {_UNCHANGED} Give "
            "the files of all nodes the same."
        )
    tables = [settings[ENCRYPTION] for settings in files.values() if ENCRYPTION in settings]
    return {ENCRYPTION: max(tables, key=tables.count)} if tables else {}


def _to_toml(values: Mapping[str, Any]) -> str:
    """Format valid settings. JSON writes their values as TOML does, except for one character."""
    lines = [
        f"{key} = {json.dumps(value, ensure_ascii=False)}\n".replace("\x7f", "\\u007f")
        for key, value in values.items()
        if key != ENCRYPTION
    ]
    if ENCRYPTION in values:
        lines.append(f"\n[{ENCRYPTION}]\n{_to_toml(values[ENCRYPTION])}")
    return "".join(lines)


def _update_nodes(path: Path, record: _Record) -> str:
    """Return a node's settings with the current list of nodes. Other lines stay as they are."""
    text = _read_text(path) or ""
    line = f'nodes = "{record.nodes}"'
    try:
        expected = tomllib.loads(text)
        expected[SERVE]["nodes"] = record.nodes
        for candidate in (text, _NODES_LINE.sub(line, text, count=1)):
            if tomllib.loads(candidate) == expected:
                return candidate
    except tomllib.TOMLDecodeError, KeyError, TypeError, RecursionError:
        pass
    raise RequestError(
        f"{path} is not valid TOML, or its table [{SERVE}] lacks the line {line}. {_UNCHANGED} "
        "Correct the file, or delete it to get a new one."
    )


def _format_members(members: Sequence[Member]) -> str:
    return ",".join(map(str, members))


def _read_text(path: Path) -> str | None:
    """Return a file's text, or None if it is missing. Raises RequestError, OSError."""
    try:
        return decode_file(path.read_bytes())
    except FileNotFoundError:
        return None
    except UnicodeDecodeError:
        raise RequestError(
            f"{path} is not text in UTF-8. {_UNCHANGED} Restore the file from your copy."
        ) from None
