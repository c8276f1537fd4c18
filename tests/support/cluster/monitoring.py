"""The settings and the monitoring port of a node that runs in another process."""

from pathlib import Path

import msgspec

from pyesdb.cluster.nats.configuration import NatsSettings
from pyesdb.cluster.nats.monitoring import Monitor


def settings_of(data: Path) -> NatsSettings:
    """The settings of the nats-server of a node's directory."""
    return msgspec.json.decode((data / "log" / "server.json").read_bytes(), type=NatsSettings)


def monitor_of(data: Path) -> Monitor:
    """The monitoring port of the nats-server of a node's directory."""
    return settings_of(data).monitor
