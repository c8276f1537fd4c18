"""The module for `pyesdb work`. The variables RELEASE, PROCESS and HALF configure its worker."""

import os
from pathlib import Path
from typing import Any

from pyesdb.worker.jobs.fed_claims import FedClaims
from tests.support.worker.seeded.application import Application

application = Application(Path.cwd(), int(os.environ["RELEASE"]), os.environ["PROCESS"])
worker = application.worker(is_async=os.environ["HALF"] == "tasks")


def record_fed_events(fed_claims: Any) -> None:
    """A handler cannot tell whether the feed or a poll has claimed its event."""
    take, take_chosen = fed_claims.take, fed_claims.take_chosen

    def take_and_record(claims: Any) -> Any:
        if (event := take(claims)) is not None:
            application.record("fed", claims.name.removesuffix("-2"), event)
        return event

    def choose_and_record(claims: Any, choose: Any) -> Any:
        for event in (events := take_chosen(claims, choose)):
            application.record("fed", claims.name.removesuffix("-2"), event)
        return events

    fed_claims.take, fed_claims.take_chosen = take_and_record, choose_and_record


record_fed_events(FedClaims)
