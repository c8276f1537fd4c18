"""The module for `pyesdb work`. The variables RELEASE, PROCESS and HALF configure its worker."""

from __future__ import annotations

import os
from importlib.util import find_spec
from pathlib import Path
from typing import Any

from tests.support.worker.seeded.application import Application

application = Application(Path.cwd(), int(os.environ["RELEASE"]), os.environ["PROCESS"])
worker = application.worker(is_async=os.environ["HALF"] == "tasks")


def record_fed_events() -> None:
    """A handler cannot tell whether the feed or a poll has claimed its event."""
    from pyesdb.worker.fed_claims import FedClaims

    take, take_chosen = FedClaims.take, FedClaims.take_chosen

    def take_and_record(claims: FedClaims) -> Any:
        if (event := take(claims)) is not None:
            application.record("fed", claims.name.removesuffix("-2"), event)
        return event

    def choose_and_record(claims: FedClaims, choose: Any) -> Any:
        for event in (events := take_chosen(claims, choose)):
            application.record("fed", claims.name.removesuffix("-2"), event)
        return events

    FedClaims.take, FedClaims.take_chosen = take_and_record, choose_and_record


if find_spec("pyesdb.worker.fed_claims"):  # 0.2.0 has no feed
    record_fed_events()
