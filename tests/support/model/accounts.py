"""Functions whose description must be the same for ever: nothing here may change."""

from dataclasses import dataclass, field
from typing import Any


@dataclass
class Account:
    balance: int = 0
    notes: list[str] = field(default_factory=list)


Account.__module__ = "tests.model.accounts"  # part of the recorded descriptions


def evolve(account: Account, event: Any) -> Account:
    if event.type == "Deposited":
        return Account(account.balance + event.json()["amount"], account.notes)
    return Account(account.balance, [*account.notes, event.type])


def times(factor: int) -> Any:
    def evolve_by(balance: int, event: Any, step: int = 2) -> int:
        return balance + factor * step

    return evolve_by


RATES = {"CHF": 1.0, "EUR": 0.95}


def rounded(amount: float) -> int:
    return round(amount * 100)


def in_cents(data: dict[str, Any]) -> dict[str, Any]:
    name = f"{data['currency']!s:>3} {data['amount']}"
    return {**data, "cents": rounded(data["amount"] * RATES[data["currency"]]), "name": name}
