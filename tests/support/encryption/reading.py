"""Reads the events of an encrypted store."""

from __future__ import annotations

import pyesdb


def numbers(store: pyesdb.Store) -> list[int]:
    return [event.json()["number"] for event in store.read("needle-stream")]
