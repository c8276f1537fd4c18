"""A shop with Django, in one file. Each section names its file in a real project."""

import functools
import json
import logging
import os
from collections.abc import Callable
from uuid import UUID, uuid4, uuid5

import django
from asgiref.sync import sync_to_async
from django.apps import AppConfig
from django.conf import settings
from django.core.mail import send_mail
from django.core.management.base import BaseCommand
from django.db import close_old_connections, connection, models
from django.db.models import F
from django.http import HttpRequest, HttpResponse, HttpResponseBadRequest, JsonResponse
from django.urls import path
from django.views.decorators.http import require_POST

import pyesdb
from pyesdb import DeliveredEvent, ExpectedVersion, NewEvent, RecordedEvent, StreamState, select
from pyesdb.projections import Projection
from pyesdb.worker import Worker

# -- orders/events.py


@functools.cache
def database() -> pyesdb.Database:
    return pyesdb.open("shop-data")  # or the address of a server or cluster


os.register_at_fork(after_in_child=database.cache_clear)


def tenant_store(tenant: str) -> pyesdb.Store:
    return database().store(f"tenant-{tenant}")


# -- orders/apps.py


class OrdersConfig(AppConfig):
    name = __name__  # "orders"
    label = "orders"

    def ready(self) -> None:  # safe even if the server forks later
        database().create_store("tenant-acme", exist_ok=True)


# -- settings.py

settings.configure(
    ALLOWED_HOSTS=["127.0.0.1", "testserver"],
    DATABASES={"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": "site.db"}},
    INSTALLED_APPS=[f"{__name__}.OrdersConfig"],
    MAILERS={
        "default": {
            "BACKEND": "django.core.mail.backends.filebased.EmailBackend",
            "OPTIONS": {"file_path": "mails"},
        }
    },
    MIDDLEWARE=[f"{__name__}.StoreErrors"],
    ROOT_URLCONF=__name__,
    USE_TZ=True,
)
django.setup()


# -- orders/middleware.py

STATUS = {
    pyesdb.NotFound: 404,
    pyesdb.ConflictError: 409,
    pyesdb.RequestError: 422,
    pyesdb.Unavailable: 503,
    pyesdb.OutcomeUnknown: 503,  # the client should retry with the same key
}


class StoreErrors:
    def __init__(self, get_response: Callable[[HttpRequest], HttpResponse]) -> None:
        self.get_response = get_response

    def __call__(self, request: HttpRequest) -> HttpResponse:
        return self.get_response(request)

    def process_exception(self, request: HttpRequest, error: Exception) -> HttpResponse | None:
        for kind, status in STATUS.items():
            if isinstance(error, kind):
                logging.getLogger(__name__).info("%s: %s", request.path, error)
                body = {"code": error.code}  # the message may name your servers
                # An event that a newer release wrote is retryable, too.
                return JsonResponse(body, status=503 if error.retryable else status)
        return None  # Django logs it and answers with 500


# -- orders/views.py


def append(
    request: HttpRequest,
    tenant: str,
    stream: str,
    type: str,
    data: object,
    expected: ExpectedVersion,
) -> HttpResponse:
    try:
        key = UUID(request.headers.get("Idempotency-Key") or str(uuid4()))
    except ValueError:
        return HttpResponseBadRequest("Idempotency-Key must be a UUID")
    event = NewEvent(type, data, id=uuid5(key, type))
    result = tenant_store(tenant).append(stream, event, expected=expected, command_id=key)
    return JsonResponse({"version": result.version, "worker": os.getpid()}, status=201)


def order(request: HttpRequest, tenant: str, number: int) -> HttpResponse:
    stream = f"order-{number}"
    if request.method == "POST":
        data = {"total": json.loads(request.body)["total"]}
        return append(request, tenant, stream, "OrderPlaced", data, StreamState.NO_STREAM)
    with tenant_store(tenant).read(stream) as events:
        history = [{"type": event.type, "data": event.json()} for event in events]
        return JsonResponse({"version": events.version, "events": history})


@require_POST
def note(request: HttpRequest, tenant: str, number: int) -> HttpResponse:
    sent = json.loads(request.body)
    data = {"text": sent["text"]}
    return append(request, tenant, f"order-{number}", "NoteTaken", data, int(sent["seen"]))


async def version(request: HttpRequest, tenant: str, number: int) -> HttpResponse:
    read = sync_to_async(
        lambda: tenant_store(tenant).version(f"order-{number}"), thread_sensitive=False
    )
    return JsonResponse({"version": await read()})


# -- urls.py

urlpatterns = [
    path("<slug:tenant>/orders/<int:number>/", order),
    path("<slug:tenant>/orders/<int:number>/notes/", note),
    path("<slug:tenant>/orders/<int:number>/version/", version),
]


# -- orders/models.py


class Totals(models.Model):  # with the mypy plugin of django-stubs, fields need no annotations
    tenant: "models.Field[str, str]" = models.CharField(max_length=100, primary_key=True)
    orders: "models.Field[int, int]" = models.IntegerField()
    amount: "models.Field[int, int]" = models.IntegerField()

    class Meta:
        app_label = "orders"


# -- orders/projections.py

totals = Projection("totals")
totals.owns(Totals, store="tenant")


@totals.on("OrderPlaced")
def placed(tx: object, event: RecordedEvent) -> None:
    Totals.objects.get_or_create(tenant=event.store, defaults={"orders": 0, "amount": 0})
    Totals.objects.filter(tenant=event.store).update(
        orders=F("orders") + 1, amount=F("amount") + event.json()["total"]
    )


# -- orders/management/commands/deliver.py

worker = Worker(prefix="tenant-")
worker.projection(totals, into=connection)


@worker.consumer("mails", select.event_type("OrderPlaced"))
def thank(store: pyesdb.Store, event: DeliveredEvent) -> None:
    close_old_connections()
    send_mail("Thank you", event.stream, "shop@example.org", ["you@example.org"])


class Command(BaseCommand):
    help = "Keeps tables up to date and sends mails, until SIGTERM."

    def handle(self, **options: object) -> None:
        worker.run(database())
