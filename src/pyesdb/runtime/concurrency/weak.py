"""Reads a weak dictionary while other threads change it."""

from weakref import WeakValueDictionary


def live_values[K, V](weak: WeakValueDictionary[K, V]) -> list[V]:
    """Return the values of a weak dictionary.

    Iterating over it may raise RuntimeError even under a lock, because the thread that drops the
    last reference to a value removes the entry without that lock.
    """
    return [value for reference in weak.valuerefs() if (value := reference()) is not None]
