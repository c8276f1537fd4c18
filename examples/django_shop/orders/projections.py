from django.db.models import F

from orders.models import Order
from pyesdb import RecordedEvent
from pyesdb.projections import Projection

orders = Projection("orders", version=1)
orders.owns(Order, store="store")


@orders.on("OrderPlaced")
def placed(tx: object, event: RecordedEvent) -> None:
    order_id = f"{event.store}/{event.stream}"
    Order.objects.create(id=order_id, store=event.store, total=event.json()["amount"])


@orders.on("PaymentReceived")
def paid(tx: object, event: RecordedEvent) -> None:
    order_id = f"{event.store}/{event.stream}"
    Order.objects.filter(id=order_id).update(paid=F("paid") + event.json()["amount"])
