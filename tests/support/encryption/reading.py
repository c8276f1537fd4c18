"""Reads the events of an encrypted store."""

import pyesdb


def numbers(store: pyesdb.Store) -> list[int]:
    return [event.json()["number"] for event in store.read("needle-stream")]
