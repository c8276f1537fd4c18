"""The factory: creates the datastore and the recorders from an application's environment.

As elsewhere in `eventsourcing`, a setting may be prefixed with the application's name:
BANKACCOUNTS_PYESDB_DATA_DIR overrides PYESDB_DATA_DIR. Invariant: no setting is silently ignored.
"""

import os
import re
from typing import Any

from eventsourcing.dcb.api import DCBRecorder
from eventsourcing.dcb.persistence import DCBInfrastructureFactory
from eventsourcing.domain import TAggregateID
from eventsourcing.persistence import (
    AggregateRecorder,
    EventStore,
    InfrastructureFactory,
    Mapper,
    ProgrammingError,
    Recording,
)
from eventsourcing.utils import Environment, EnvType, resolve_topic, strtobool

from pyesdb import RequestError
from pyesdb.eventsourcing.aggregates import PyesdbAggregateRecorder
from pyesdb.eventsourcing.applications import PyesdbApplicationRecorder
from pyesdb.eventsourcing.datastore import PyesdbDatastore, store_id_of
from pyesdb.eventsourcing.dcb import PyesdbDCBRecorder
from pyesdb.eventsourcing.snapshots import PyesdbSnapshotRecorder
from pyesdb.eventsourcing.streams import OriginatorIdType
from pyesdb.eventsourcing.tracking import PyesdbProcessRecorder, PyesdbTrackingRecorder

_STORE_OF_ADDRESS = re.compile(r"pyesdb://(?:.*@)?+[^/?]*/([^/?]+)", re.IGNORECASE)
"""Everything before the last @ is the token, which may have any character."""


class OrderedEventStore(EventStore[TAggregateID]):
    """An event store whose recordings are in the order of the notification log.

    A store keeps the events of one aggregate together, even if a call alternates between several.
    The runners in `eventsourcing` treat recordings as a section of the notification log.
    """

    def put(self, domain_events: Any, **kwargs: Any) -> list[Recording[TAggregateID]]:
        """Record events. Returns recordings in order of notification id."""
        recordings = super().put(domain_events, **kwargs)
        recordings.sort(key=lambda recording: recording.notification.id)
        return recordings


class PyesdbFactory(
    InfrastructureFactory[PyesdbTrackingRecorder],
    DCBInfrastructureFactory[PyesdbTrackingRecorder],
):
    """Creates recorders that share the store of the environment's application.

    Raises an OSError that names any missing or invalid setting.
    """

    PYESDB_URL = "PYESDB_URL"
    PYESDB_DATA_DIR = "PYESDB_DATA_DIR"
    PYESDB_STORE_ID = "PYESDB_STORE_ID"
    PYESDB_DURABILITY = "PYESDB_DURABILITY"
    PYESDB_TIMEOUT = "PYESDB_TIMEOUT"
    ORIGINATOR_ID_TYPE = "ORIGINATOR_ID_TYPE"
    CREATE_TABLE = "CREATE_TABLE"

    aggregate_recorder_class = PyesdbAggregateRecorder
    application_recorder_class = PyesdbApplicationRecorder
    tracking_recorder_class = PyesdbTrackingRecorder
    process_recorder_class = PyesdbProcessRecorder

    def __init__(self, env: Environment | EnvType | None) -> None:
        super().__init__(env)
        target, options = self._read_target(), self._read_open_options()
        try:
            self.datastore = PyesdbDatastore(
                target,
                self._read_store_id(target),
                application=self.env.name,
                originator_id_type=self._read_originator_id_type(),
                create=self._read_flag(self.CREATE_TABLE, default="yes"),
                **options,
            )
        except ProgrammingError as error:
            if isinstance(error.__cause__, RequestError):  # caused by an invalid setting
                raise OSError(f"{str(error).rstrip('.')}. See {self._list_keys()}.") from error
            raise

    # -- recorders

    def aggregate_recorder(self, purpose: str = "events") -> AggregateRecorder:
        """Create a recorder of aggregates, or of their snapshots if `purpose` is "snapshots"."""
        if purpose == "snapshots":
            return PyesdbSnapshotRecorder(self.datastore, purpose)
        return self.aggregate_recorder_class(self.datastore, purpose)

    def application_recorder(self) -> PyesdbApplicationRecorder:
        """Create a recorder with a notification log. APPLICATION_RECORDER_TOPIC sets its class."""
        cls = self._resolve_class(self.APPLICATION_RECORDER_TOPIC, self.application_recorder_class)
        return cls(self.datastore)

    def tracking_recorder(
        self, tracking_recorder_class: type[PyesdbTrackingRecorder] | None = None
    ) -> PyesdbTrackingRecorder:
        """Create a tracking recorder or a view. TRACKING_RECORDER_TOPIC sets the default class."""
        if tracking_recorder_class is None:
            cls = self._resolve_class(self.TRACKING_RECORDER_TOPIC, self.tracking_recorder_class)
        else:
            cls = self._check_subclass(tracking_recorder_class, self.tracking_recorder_class)
        return cls(self.datastore)

    def process_recorder(self) -> PyesdbProcessRecorder:
        """Create a recorder of events with tracking. PROCESS_RECORDER_TOPIC sets its class."""
        cls = self._resolve_class(self.PROCESS_RECORDER_TOPIC, self.process_recorder_class)
        return cls(self.datastore)

    def dcb_recorder(self) -> DCBRecorder:
        """Create a recorder of events with tags."""
        return PyesdbDCBRecorder(self.datastore)

    def event_store(
        self, mapper: Mapper[TAggregateID] | None = None, recorder: AggregateRecorder | None = None
    ) -> EventStore[TAggregateID]:
        """Create an event store whose recordings are in the order of the log."""
        return OrderedEventStore(
            mapper=mapper or self.mapper(), recorder=recorder or self.application_recorder()
        )

    def close(self) -> None:
        """Close the database. This factory's recorders raise InterfaceError from now on."""
        self.datastore.close()

    # -- settings

    def _read_target(self) -> str:
        keys = zip(
            self.env.create_keys(self.PYESDB_URL),
            self.env.create_keys(self.PYESDB_DATA_DIR),
            strict=True,
        )
        for pair in keys:
            for key in pair:
                if target := self._read_exact_setting(key):
                    return target
        raise OSError(
            f"No directory or server for pyesdb in the environment: set one of {self._list_keys()}"
        )

    def _list_keys(self) -> str:
        names = (self.PYESDB_URL, self.PYESDB_DATA_DIR)
        return ", ".join(key for name in names for key in self.env.create_keys(name))

    def _read_exact_setting(self, key: str) -> str | None:
        """Return the value of exactly this key, without the application's name."""
        return self.env[key] if key in self.env else None

    def _read_own_setting(self, key: str) -> str | None:
        """Return the application's own value. `pyesdb.open` itself reads process-wide values."""
        value = self.env.get(key)
        return None if not value or value == os.environ.get(key) else value

    def _read_store_id(self, target: str) -> str | None:
        """Return the id that was set for this application, if any. Raises OSError."""
        if not self.env.name:
            return self._read_exact_setting(self.PYESDB_STORE_ID) or None
        key = f"{self.env.name.upper()}_{self.PYESDB_STORE_ID}"
        shared = self._read_exact_setting(self.PYESDB_STORE_ID)
        if shared and shared != os.environ.get(self.PYESDB_STORE_ID):
            raise OSError(
                f"{self.PYESDB_STORE_ID}={shared!r:.60} would put every application of this "
                f"environment into one store: set {key}"
            )
        if store_id := self._read_exact_setting(key):
            return store_id
        match, derived = _STORE_OF_ADDRESS.match(target), store_id_of(self.env.name)
        if match and match[1] != derived:
            raise OSError(
                f"The address ends with a store, but the application {self.env.name!r} would use "
                f"the store {derived!r}: set {key}, or remove the store from the address."
            )
        return None

    def _read_open_options(self) -> dict[str, Any]:
        self._reject_unknown_settings()
        options: dict[str, Any] = {}
        if durability := self._read_own_setting(self.PYESDB_DURABILITY):
            options["durability"] = durability
        if timeout := self._read_own_setting(self.PYESDB_TIMEOUT):
            try:
                options["timeout"] = float(timeout)
            except ValueError:
                raise OSError(
                    f"{self.PYESDB_TIMEOUT} must be a number of seconds, not {timeout!r:.60}."
                ) from None
        return options

    def _reject_unknown_settings(self) -> None:
        """Refuse unknown settings of an application. Variables of the whole process are ignored."""
        names = {
            self.PYESDB_URL,
            self.PYESDB_DATA_DIR,
            self.PYESDB_STORE_ID,
            self.PYESDB_DURABILITY,
            self.PYESDB_TIMEOUT,
        }
        prefix = f"{self.env.name.upper()}_" if self.env.name else ""
        for key, value in self.env.items():
            name = key.removeprefix(prefix)
            if not name.startswith("PYESDB_") or name in names:
                continue
            if name != key or os.environ.get(key) != value:
                raise OSError(
                    f"{key} is not a setting of an application; its settings are "
                    f"{', '.join(sorted(names))}. Configure other settings for the whole process, "
                    "or change the store with update_store."
                )

    def _read_originator_id_type(self) -> OriginatorIdType:
        value = (self.env.get(self.ORIGINATOR_ID_TYPE) or "uuid").lower()
        if value not in ("uuid", "text"):
            raise OSError(f"{self.ORIGINATOR_ID_TYPE} must be 'uuid' or 'text', not {value!r:.60}.")
        return value

    def _read_flag(self, key: str, *, default: str) -> bool:
        value = self.env.get(key) or default
        try:
            return strtobool(value)
        except ValueError:
            raise OSError(f"{key} must be 'y' or 'n', not {value!r:.60}.") from None

    def _resolve_class[R](self, key: str, default: type[R]) -> type[R]:
        topic = self.env.get(key)
        return self._check_subclass(resolve_topic(topic), default) if topic else default

    @staticmethod
    def _check_subclass[R](candidate: object, base: type[R]) -> type[R]:
        if not (isinstance(candidate, type) and issubclass(candidate, base)):
            raise ProgrammingError(f"{candidate!r} must be a subclass of {base.__name__}.")
        return candidate
