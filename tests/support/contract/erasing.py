"""Searches the files of a directory for bytes that must be gone."""

from pathlib import Path

MARKER = "Marker-Ada"


def found(*places: Path, marker: str = MARKER) -> dict[str, int]:
    """The files below some places that hold a text, and how often."""
    files = [p for place in places for p in ([place] if place.is_file() else place.rglob("*"))]
    counts = {str(p): p.read_bytes().count(marker.encode()) for p in files if p.is_file()}
    return {name: count for name, count in counts.items() if count}
