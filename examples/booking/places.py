"""The read model of free places: one SQLite file for each hall."""

from contextlib import closing
from pathlib import Path
from sqlite3 import Connection, connect

from booking.events import CourseScheduled, PlaceReleased, PlaceReserved
from pyesdb import Store, TypedEvent
from pyesdb.projections import Projection

FOLDER = Path("read-models")

free_places = Projection("free_places", version=1)
free_places.owns("places", store=None)  # each hall has its own file


def read_model(store_id: str) -> Path:
    """Return the path of a hall's read model."""
    FOLDER.mkdir(exist_ok=True)
    return FOLDER / f"{store_id}.db"


@free_places.setup
def create_table(tx: Connection) -> None:
    """Run before the first event."""
    tx.execute("CREATE TABLE IF NOT EXISTS places (course TEXT PRIMARY KEY, free INT)")


@free_places.on(CourseScheduled)
def add_course(tx: Connection, event: TypedEvent[CourseScheduled]) -> None:
    """All places of a new course are free."""
    tx.execute("INSERT INTO places VALUES (?, ?)", (event.body.course, event.body.places))


@free_places.on(PlaceReserved)
def take_place(tx: Connection, event: TypedEvent[PlaceReserved]) -> None:
    """A reserved place is not free, even before it is paid for."""
    tx.execute("UPDATE places SET free = free - 1 WHERE course = ?", (event.body.course,))


@free_places.on(PlaceReleased)
def return_place(tx: Connection, event: TypedEvent[PlaceReleased]) -> None:
    """A released place is free again."""
    tx.execute("UPDATE places SET free = free + 1 WHERE course = ?", (event.body.course,))


def count_free_places(hall: Store, position: int) -> dict[str, int]:
    """Return the free places of each course, including all changes up to `position`."""
    free_places.wait_for(hall, read_model(hall.id), position)
    with closing(connect(read_model(hall.id))) as connection:
        return dict(connection.execute("SELECT course, free FROM places ORDER BY course"))
