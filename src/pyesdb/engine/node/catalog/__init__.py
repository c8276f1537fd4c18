"""The catalog: the events of `$system` that record which stores exist."""
