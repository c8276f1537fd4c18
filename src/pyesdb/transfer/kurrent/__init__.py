"""The import from a running KurrentDB."""
