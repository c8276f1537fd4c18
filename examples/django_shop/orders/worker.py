from django.core.mail import send_mail
from django.db import connection

from orders.projections import orders
from pyesdb import DeliveredEvent, Store, select
from pyesdb.django import database
from pyesdb.worker import Worker

worker = Worker(database, prefix="tenant-")
worker.projection(orders, into=connection)


@worker.consumer("mails", select.event_type("OrderPlaced"))
def thank(store: Store, event: DeliveredEvent) -> None:
    send_mail("Thank you", event.stream, "shop@example.org", ["you@example.org"])
