from uuid import uuid4, uuid5

from asgiref.sync import sync_to_async
from django.db import connection, transaction
from django.http import HttpRequest, JsonResponse
from django.shortcuts import get_object_or_404
from django.views.decorators.http import require_POST

from orders.forms import AmountForm, NoteForm, PaymentForm, ShowForm
from orders.models import Note, Order
from orders.projections import orders
from pyesdb import NewEvent, Store, StreamState
from pyesdb.django import database


def tenant_store(tenant: str) -> Store:
    return database().store(f"tenant-{tenant}")


def append(tenant: str, number: int, event_type: str, form: AmountForm) -> JsonResponse:
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    key = form.cleaned_data["key"] or uuid4()
    expected = form.cleaned_data.get("seen", StreamState.NO_STREAM)
    event = NewEvent(event_type, {"amount": form.cleaned_data["amount"]}, id=uuid5(key, event_type))
    store = tenant_store(tenant)
    result = store.append(f"order-{number}", event, expected=expected, command_id=key)
    return JsonResponse({"version": result.version, "position": result.position}, status=201)


@require_POST
def place(request: HttpRequest, tenant: str, number: int) -> JsonResponse:
    return append(tenant, number, "OrderPlaced", AmountForm(request.POST))


@require_POST
def pay(request: HttpRequest, tenant: str, number: int) -> JsonResponse:
    return append(tenant, number, "PaymentReceived", PaymentForm(request.POST))


@transaction.non_atomic_requests  # for SQLite; PostgreSQL can wait inside the transaction
def show(request: HttpRequest, tenant: str, number: int) -> JsonResponse:
    form, store = ShowForm(request.GET), tenant_store(tenant)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    orders.wait_for(store, connection, form.cleaned_data["position"], timeout=20)
    order = get_object_or_404(Order, id=f"{store.id}/order-{number}")
    notes = [note.text for note in Note.objects.filter(order=order).order_by("id")]
    return JsonResponse({"total": order.total, "paid": order.paid, "notes": notes})


@require_POST
def add_note(request: HttpRequest, tenant: str, number: int) -> JsonResponse:
    form, store = NoteForm(request.POST), tenant_store(tenant)
    if not form.is_valid():
        return JsonResponse(form.errors, status=400)
    order = get_object_or_404(Order, id=f"{store.id}/order-{number}")
    note = Note.objects.create(order=order, text=form.cleaned_data["text"])
    return JsonResponse({"id": note.pk}, status=201)


@transaction.non_atomic_requests  # Django requires this for an async view
async def version(request: HttpRequest, tenant: str, number: int) -> JsonResponse:
    read = sync_to_async(
        lambda: tenant_store(tenant).version(f"order-{number}"), thread_sensitive=False
    )
    return JsonResponse({"version": await read()})
