"""The type of the JSON that every command prints under --json; source of `pyesdb schema`.

A command prints one such document, or one per line.
"""

import msgspec

from pyesdb.cli.output import documents as d
from pyesdb.operations import Finding
from pyesdb.operations.bench import Bench
from pyesdb.transfer import ExportResult, ImportResult

ANSWERS: dict[str, type[msgspec.Struct]] = {
    "access add": d.TokenSecret,
    "access list": d.Token,
    "access remove": d.TokenRemoved,
    "access rotate": d.TokenSecret,
    "append": d.Appended,
    "audit": d.Event,
    "bench": Bench,
    "cluster dev": d.LocalNode,
    "cluster drain": d.DrainedNode,
    "cluster recover": d.LostLog,
    "cluster status": d.ClusterStatus,
    "cluster upgrade": d.UpgradedCluster,
    "cluster verify": d.VerifiedCopy,
    "config show": d.Settings,
    "doctor": Finding,
    "export": ExportResult,
    "import": ImportResult,
    "read": d.Event,
    "tail": d.Event,
    "serve": d.Serving,
    "snapshot delete": d.SnapshotDeleted,
    "snapshot list": d.Snapshot,
    "snapshot record": d.Snapshot,
    "snapshot show": d.Snapshot,
    "store backup": d.Backup,
    "store clean": d.Cleaned,
    "store config": d.StoreSettings,
    "store copy": d.Copied,
    "store create": d.Store,
    "store freeze": d.StoreState,
    "store list": d.Store,
    "store recover": d.Recovered,
    "store rekey": d.Rekeyed,
    "store remove": d.Removed,
    "store restore": d.Restored,
    "store scavenge": d.Scavenged,
    "store stats": d.Stats,
    "store status": d.StoreState,
    "store template list": d.Template,
    "store template remove": d.TemplateRemoved,
    "store template save": d.Template,
    "store template show": d.Template,
    "store thaw": d.StoreState,
    "store trash": d.Trashed,
    "store update": d.StoreSettings,
    "store verify": d.Verified,
    "stream delete": d.StreamInfo,
    "stream info": d.StreamInfo,
    "stream metadata": d.StreamInfo,
    "stream tombstone": d.StreamInfo,
    "stream truncate": d.StreamInfo,
    "streams": d.StreamName,
    "sub create": d.Subscription,
    "sub discard": d.Unparked,
    "sub list": d.Subscription,
    "sub parked": d.Parked,
    "sub remove": d.SubscriptionRemoved,
    "sub replay": d.Unparked,
    "sub reset": d.Subscription,
    "sub status": d.Subscription,
    "sub update": d.Subscription,
    "sub watch": d.Subscription,
    "top": d.Activity,
    "version": d.Version,
}
"""The document of each command that has --json, except `demo`, whose steps are text for people."""
