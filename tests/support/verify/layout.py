"""Checks that a directory has exactly the folders that its catalog lists."""

from pathlib import Path

import pyesdb


def compare_catalog_with_disk(db: pyesdb.Database, directory: Path) -> list[str]:
    """Describe each difference."""
    expected = {
        "stores": set(db.list_stores(system=True)),
        "trash": {f"{store.store_id}.{store.incarnation}" for store in db.trash()},
        "drafts": set(),
    }
    problems = []
    for folder, listed in expected.items():
        names = {path.name for path in (directory / folder).iterdir()}
        if names != listed:
            problems.append(f"{folder}: {sorted(listed)} in the catalog, {sorted(names)} on disk")
    return problems
