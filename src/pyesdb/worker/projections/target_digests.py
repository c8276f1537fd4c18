"""Identifies a read model in a worker's reports, without connecting to it.

The digest covers only where the read model is. So it contains no secret, and stays equal if the
credentials, the driver or the machine change.
"""

import os
from hashlib import sha256
from typing import Any

from pyesdb.model.calls.worker_reports import DIGEST_BYTES
from pyesdb.projections.drivers.alchemy_session import get_bind
from pyesdb.projections.drivers.django_orm import is_django_connection
from pyesdb.projections.drivers.postgres import driver
from pyesdb.projections.drivers.target import Target
from pyesdb.projections.read_models.store_files import get_engine_file


def to_digest(target: Target) -> bytes:
    """Return the digest of a target's location, or b"" if the location is not known."""
    try:
        return sha256(os.fsencode(_locate(target))).digest()[:DIGEST_BYTES]
    except Exception:  # noqa: BLE001  (an invalid target is reported when it is opened)
        return b""


def _locate(target: Target) -> str:
    target = get_bind(target)
    if is_django_connection(target):
        values = {key.lower(): value for key, value in target.settings_dict.items()}
        if target.vendor == "sqlite":
            return os.path.realpath(values["name"])
        own = {key: values[key] for key in ("host", "port", "user")}
        return _locate_database({**own, "dbname": values["name"], **values["options"]})
    if file := get_engine_file(target):
        return os.path.realpath(file)
    if url := getattr(target, "url", None):  # an engine
        settings = url.translate_connect_args(database="dbname", username="user")
        return _locate_database({**settings, **url.query})
    if hasattr(target, "conninfo"):  # a pool
        settings = driver().conninfo.conninfo_to_dict(target.conninfo, **target.kwargs or {})
        return _locate_database(settings)
    if isinstance(target, str) and "://" in target:
        return _locate_database(driver().conninfo.conninfo_to_dict(target))
    return os.path.realpath(target)


def _locate_database(settings: dict[str, Any]) -> str:
    """Apply libpq's defaults. `options` is included, because it may select a schema."""

    def get(key: str, variable: str) -> str:
        return str(settings.get(key) or os.environ.get(variable, ""))

    server = get("service", "PGSERVICE"), get("host", "PGHOST"), get("port", "PGPORT") or "5432"
    database = get("dbname", "PGDATABASE") or get("user", "PGUSER")
    return repr((*server, database, get("options", "PGOPTIONS")))
