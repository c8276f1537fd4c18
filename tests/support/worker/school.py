"""A service with tags on its classes, If-Match, a user in all metadata, and a renamed type.

It has no helper code for any of these, and must pass strict mypy and pyright without a cast.
"""

from dataclasses import dataclass
from sqlite3 import Connection

import pyesdb
from pyesdb import Decider, EventTypes, Store, TypedEvent, select
from pyesdb.projections import Projection
from pyesdb.worker import Worker


@dataclass(frozen=True)
class Enrolled:
    course: str
    student: str


@dataclass(frozen=True)
class Left:
    course: str
    student: str


@dataclass(frozen=True)
class Noted:
    text: str


types = EventTypes()
types.add(Enrolled, name="Enrolled", tags=lambda e: [f"course:{e.course}", f"student:{e.student}"])
types.add(Enrolled, name="Joined")
types.add(Left, name="Left", tags=lambda e: [f"course:{e.course}"])
types.add(Noted, name="Noted")


def count_places(taken: int, event: Enrolled | Left) -> int:
    return taken + (1 if isinstance(event, Enrolled) else -1)


places = Decider(initial=int, evolve=count_places)
notes = Decider[int](initial=int, evolve=lambda count, _: count + 1)


def enroll(db: pyesdb.Database, user: str, course: str) -> int:
    store = db.store("school", metadata={"user": user})
    selector = select.event_type(Enrolled, Left) & select.tags(f"course:{course}")
    return store.handle(places, selector, lambda n: Enrolled(course, user) if n < 2 else None).state


def add_note(db: pyesdb.Database, user: str, student: str, text: str, if_match: int) -> int:
    store = db.store("school", metadata={"user": user})
    return store.handle(notes, f"notes-{student}", lambda _: Noted(text), expected=if_match).state


roster = Projection("roster")
roster.owns("roster", store=None)


@roster.setup
def create_table(tx: Connection) -> None:
    tx.execute("CREATE TABLE IF NOT EXISTS roster (course TEXT, student TEXT)")


@roster.on(Enrolled, Left)
def update(tx: Connection, event: TypedEvent[Enrolled | Left]) -> None:
    row = event.body.course, event.body.student
    if isinstance(event.body, Enrolled):
        tx.execute("INSERT INTO roster VALUES (?, ?)", row)
    else:
        tx.execute("DELETE FROM roster WHERE course = ? AND student = ?", row)


worker = Worker(prefix="school", types=types, record_cause=True)


@worker.consumer("welcome", Enrolled)
def welcome(store: Store, event: TypedEvent[Enrolled]) -> None:
    note = Noted(f"Welcome to {event.body.course}.")
    store.append(f"notes-{event.body.student}", note, command_id=event.effect_id("welcome"))


def open_database(address: str) -> pyesdb.Database:
    return pyesdb.open(address, types=types)
