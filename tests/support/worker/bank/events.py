"""The bank's events, changed in the two steps of the manual."""

import os
from dataclasses import dataclass
from typing import Any

from pyesdb import EventTypes

RELEASE = int(os.environ["BANK_RELEASE"])


@dataclass(frozen=True)
class DepositedEuros:
    euros: int

    @property
    def cents(self) -> int:
        return 100 * self.euros


@dataclass(frozen=True)
class DepositedCents:
    cents: int


@dataclass(frozen=True)
class Withdrawn:
    cents: int


def to_cents(data: dict[str, Any]) -> dict[str, Any]:
    return {"cents": 100 * data["euros"]}


types = EventTypes()
if RELEASE == 1:
    types.add(DepositedEuros, name="Deposited")
else:
    types.add(DepositedCents, name="Deposited", version=2)
    types.upcast("Deposited", from_version=1)(to_cents)
    types.add(Withdrawn)
if RELEASE == 2:
    types.add(DepositedEuros, name="Deposited", version=1, write_only=True)

HANDLED = [DepositedEuros] if RELEASE == 1 else [DepositedCents, Withdrawn]
