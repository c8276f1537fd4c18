"""The catalog: the events of `$system` that say which stores exist."""
