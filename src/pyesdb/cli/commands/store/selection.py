"""`--prefix` and `--tag`, which select the stores for a command instead of their ids."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass

import click

import pyesdb
from pyesdb.cli.failures import FailureReporter
from pyesdb.cli.options.completion import complete_ids
from pyesdb.cli.options.settings import combine_options

filter_options = combine_options(
    click.option("--prefix", help="Instead of STORE_ID: every store whose id starts with this."),
    click.option(
        "--tag",
        "with_tags",
        multiple=True,
        help="Instead of STORE_ID: every store with this tag (repeatable: all).",
    ),
)
store_or_filter = combine_options(
    click.argument("store_id", required=False, shell_complete=complete_ids), filter_options
)


def find_stores(db: pyesdb.Database, prefix: str | None, tags: Sequence[str]) -> list[str]:
    """Return the ids of the matching stores. Raises StoreNotFound if there are none."""
    if stores := db.list_stores(prefix=prefix, tags=tags or None):
        return list(stores)
    raise pyesdb.StoreNotFound("No store matches --prefix and --tag, so nothing was done.")


@dataclass(frozen=True)
class StoreSelection:
    """The stores that a command acts on: `ids`, or else the stores that match the filters."""

    ids: Sequence[str]
    prefix: str | None
    tags: Sequence[str]

    def __post_init__(self) -> None:
        if self.prefix == "" or "" in self.tags:  # an unset variable must not match every store
            raise click.UsageError("--prefix or --tag is empty. Specify a value, or omit it.")
        if bool(self.ids) == (self.prefix is not None or bool(self.tags)):
            raise click.UsageError("Specify either STORE_ID, or --prefix and --tag (one or both).")

    @classmethod
    def of(cls, store_id: str | None, prefix: str | None, tags: Sequence[str]) -> StoreSelection:
        """Build a selection from the parameters that `store_or_filter` adds."""
        return cls(() if store_id is None else (store_id,), prefix, tags)

    def for_each(self, db: pyesdb.Database, act: Callable[[str], None]) -> int:
        """Call `act` with each store's id, and return the exit code of the first failure."""
        failures = FailureReporter()
        for store_id in self.ids or find_stores(db, self.prefix, self.tags):
            try:
                act(store_id)
            except pyesdb.PyesdbError as error:
                failures.add(error, store_id="" if self.ids else store_id)
        return failures.code
