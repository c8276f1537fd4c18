"""Settings, seals, identity and versions: commands that change the rules for later commands."""

from collections.abc import Mapping

import msgspec

from pyesdb.engine.machine import tidy
from pyesdb.engine.machine.effects import delay_marks
from pyesdb.engine.machine.expiry import DUE_EXPIRY_SINCE, restart_expiry
from pyesdb.engine.machine.state import (
    EFFECTS_SINCE,
    MACHINE_VERSION,
    REVISIONS_SINCE,
    MachineSettings,
)
from pyesdb.engine.machine.transaction import Tx, newer_machine_error
from pyesdb.engine.sqlite.statements import Meta
from pyesdb.model.calls.outcomes import Done
from pyesdb.model.commands import Adopt, Configure, RaiseMachine, Seal
from pyesdb.model.error_text import UPGRADE
from pyesdb.model.errors import NewerFormat
from pyesdb.model.sql import SqlValue

PREVIOUS = "lives"
"""The key of `previous_incarnations` in the table `meta`."""
SEALING = "sealing"
"""The `meta` key for the revision of the last `Seal`."""


def configure(tx: Tx, command: Configure) -> Done:
    """Apply settings of a higher revision. An older revision changes nothing.

    Raises NewerFormat for settings that only a later release knows.
    """
    if command.revision > tx.meta.get("revision", 0):
        _apply_settings(tx, command)
    return Done(tx.meta["revision"])


def _apply_settings(tx: Tx, command: Configure | Adopt) -> None:
    settings = _parse_settings(command.settings)
    previous_paths = tx.settings.indexed_payload
    _set_meta_rows(tx, _settings_rows(command.revision, settings, frozen=command.frozen))
    if previous_paths != settings.indexed_payload:
        tidy.start_indexing(tx, previous_paths, settings.indexed_payload)


def _parse_settings(settings: Mapping[str, object]) -> MachineSettings:
    try:
        return msgspec.convert(settings, MachineSettings)
    except msgspec.ValidationError as error:
        raise NewerFormat(f"The settings are too new: {error}" + UPGRADE) from None


def _settings_rows(
    revision: int, settings: MachineSettings, *, frozen: bool
) -> dict[str, int | bytes]:
    encoded = msgspec.msgpack.encode(settings)
    return {"settings": encoded, "revision": revision, "frozen": int(frozen)}


def initial_meta_rows(
    revision: int,
    settings: Mapping[str, object],
    frozen: bool,  # noqa: FBT001  (as in `Configure`)
) -> dict[str, int | bytes]:
    """Return the `meta` rows that hold the settings of a new store."""
    return _settings_rows(revision, _parse_settings(settings), frozen=frozen)


def _set_meta_rows(tx: Tx, rows: Mapping[str, SqlValue]) -> None:
    for key, value in rows.items():
        tx.set_meta(key, value)


def seal(tx: Tx, command: Seal) -> Done:
    """Seal or unseal the store. An older revision changes nothing."""
    if command.revision > tx.meta.get(SEALING, 0):
        tx.set_meta(SEALING, command.revision)
        tx.set_meta("sealed", int(command.sealed))
    return Done()


def adopt(tx: Tx, command: Adopt) -> Done:
    """Give a copied file the identity and the settings of another store.

    The source store may have been sealed. Revisions restart. The command is idempotent.
    """
    if to_store_key(tx.meta) == to_store_key(command.identity):
        return Done()
    tx.set_meta(PREVIOUS, _format_previous(tx.meta, command.identity))
    _set_meta_rows(tx, {**command.identity, "sealed": 0, SEALING: 0})
    _apply_settings(tx, command)
    return Done()


def to_store_key(meta: Mapping[str, SqlValue]) -> tuple[object, object]:
    """Return the database id and the incarnation from a file's `meta` table."""
    return meta.get("database"), meta.get("incarnation")


def previous_incarnations(meta: Mapping[str, SqlValue]) -> tuple[int, ...]:
    """Return the previous incarnations whose history a restored store continues."""
    return tuple(map(int, str(meta.get(PREVIOUS, "")).split()))


def _format_previous(meta: Meta, identity: Mapping[str, int | str]) -> str:
    if any(meta.get(key) != identity.get(key) for key in ("database", "store")):
        return ""
    incarnations = {*previous_incarnations(meta), meta["incarnation"]} - {identity["incarnation"]}
    return " ".join(map(str, sorted(incarnations)))


def raise_machine(tx: Tx, command: RaiseMachine) -> Done:
    """Raise the machine version from the next command on; never lower it. Raises NewerFormat."""
    if command.version > MACHINE_VERSION:
        raise newer_machine_error(command.version)
    if command.version > tx.meta["machine"]:
        if tx.meta["machine"] < REVISIONS_SINCE <= command.version:
            tx.flush()
            tx.run("create_revisions")
            tx.run("first_revisions")
        if tx.meta["machine"] < DUE_EXPIRY_SINCE <= command.version:
            restart_expiry(tx)
        if tx.meta["machine"] < EFFECTS_SINCE <= command.version:
            delay_marks(tx)
        tx.set_meta("machine", command.version)
        if tx.can_defer:
            tx.run("index_deliveries")  # a file of an older release lacks some of these indexes
        tx.migrate()
    return Done(tx.meta["machine"])
