"""The web application. Run it with `uvicorn booking.web:app`."""

from collections.abc import AsyncGenerator
from contextlib import asynccontextmanager, suppress
from typing import Annotated
from uuid import uuid4

from fastapi import Body, Depends, FastAPI, HTTPException, Request
from fastapi.responses import JSONResponse

import pyesdb
from booking import rules
from booking.events import CourseScheduled, CustomerRegistered, types
from booking.halls import change_course, find_customer
from booking.places import count_free_places, free_places, read_model
from booking.sales import SALES_URL, sales


@asynccontextmanager
async def lifespan(app: FastAPI) -> AsyncGenerator[None]:
    """Open the database that PYESDB_URL or PYESDB_DATA_DIR names."""
    with pyesdb.open(types=types) as app.state.db:
        yield


app = FastAPI(title="Climbing halls", lifespan=lifespan)


def hall_store(request: Request, hall: str) -> pyesdb.Store:
    """Return the store of the hall in the request's path."""
    db: pyesdb.Database = request.app.state.db
    return db.store(f"hall-{hall}")


Hall = Annotated[pyesdb.Store, Depends(hall_store)]
Count = Annotated[int, Body(ge=0, le=10_000)]
Text = Annotated[str, Body(min_length=1)]


@app.put("/halls/{hall}", status_code=204)
def open_hall(request: Request, hall: str) -> None:
    """Create the hall's store, or update its settings. The worker finds it by itself."""
    db, store_id = request.app.state.db, f"hall-{hall}"
    db.create_store(store_id, exist_ok=True)
    db.update_store(store_id, record_traceparent=True)


@app.delete("/halls/{hall}", status_code=204)
def close_hall(request: Request, hall: str) -> None:
    """Remove the hall's store and its rows in the read models. Repeat the request if it fails."""
    store_id = f"hall-{hall}"
    with suppress(pyesdb.StoreNotFound):
        request.app.state.db.remove_store(store_id)
    free_places.forget(store_id, read_model(store_id))
    if SALES_URL:
        sales.forget(store_id, SALES_URL)
    with suppress(pyesdb.StoreNotFound):  # while a store is in the trash, no new hall gets its id
        request.app.state.db.erase_from_trash(store_id, keep_backups=True)


@app.put("/halls/{hall}/courses/{course}")
def schedule_course(store: Hall, course: str, places: Count, waiting_places: Count) -> object:
    """Open a course for booking."""
    scheduled = CourseScheduled(course, places, waiting_places)
    return {"position": change_course(store, course, rules.schedule(scheduled)).result.position}


@app.put("/halls/{hall}/courses/{course}/bookings/{customer}")
def book(store: Hall, course: str, customer: str) -> object:
    """Reserve a place or join the waiting list. A repeated request changes nothing."""
    if not find_customer(store, customer):
        raise HTTPException(404, "The customer is not registered.")
    booked = change_course(store, course, rules.book(customer))
    return {"status": booked.state.bookings[customer], "position": booked.result.position}


@app.get("/halls/{hall}/places")
def show_free_places(store: Hall, position: int = 0) -> dict[str, int]:
    """Count the free places. To see your own change, pass the `position` of its response."""
    return count_free_places(store, position)


@app.post("/halls/{hall}/payments", status_code=204)
def receive_payment(
    store: Hall, course: Text, customer: Text, payment: Text, payer: Text = ""
) -> None:
    """Take the payment provider's webhook, which may arrive twice, and late."""
    change_course(store, course, rules.pay(customer, payment, payer))


@app.post("/halls/{hall}/customers", status_code=201)
def register_customer(store: Hall, details: CustomerRegistered) -> object:
    """Register a customer under an id that says nothing about the person."""
    customer = uuid4().hex
    store.append(f"customer-{customer}", details)
    return {"customer": customer}


@app.delete("/halls/{hall}/customers/{customer}")
def erase_customer(store: Hall, customer: str) -> object:
    """Erase a customer's name and address. Bookings and payments remain, and are anonymous."""
    store.erase_person(customer, streams=[f"customer-{customer}"], reason="request for erasure")
    return {"erased": True}


STATUS = {
    rules.Refused: 409,
    pyesdb.NotFound: 404,
    pyesdb.ConflictError: 409,
    pyesdb.RequestError: 422,
    pyesdb.Unavailable: 503,
    pyesdb.OutcomeUnknown: 503,
}


def answer_error(request: Request, error: Exception) -> JSONResponse:
    """Answer an error of the table. Other errors become status 500."""
    status = next(status for kind, status in STATUS.items() if isinstance(error, kind))
    if isinstance(error, pyesdb.InvalidEvent) and error.retryable:
        status = 503  # a newer release wrote the event
    if isinstance(error, pyesdb.PyesdbError):  # its message may name your servers
        return JSONResponse({"detail": error.code}, status)
    return JSONResponse({"detail": str(error)}, status)


for kind in STATUS:
    app.add_exception_handler(kind, answer_error)
