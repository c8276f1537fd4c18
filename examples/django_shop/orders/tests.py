from uuid import uuid4

from django.core import mail
from django.test import TestCase, TransactionTestCase

from orders.models import Order
from orders.worker import worker
from pyesdb.django import temporary_database


class OrderTests(TransactionTestCase):
    def setUp(self) -> None:
        database = self.enterContext(temporary_database())
        database.create_store("tenant-acme")
        database.create_store("tenant-zenith")

    def test_each_tenant_gets_its_order_and_its_mail(self) -> None:
        self.client.post("/acme/orders/1/place/", {"amount": 30})
        self.client.post("/zenith/orders/1/place/", {"amount": 12})
        worker.run_until_idle()
        totals = dict(Order.objects.values_list("store", "total"))
        self.assertEqual(totals, {"tenant-acme": 30, "tenant-zenith": 12})
        self.assertEqual(len(mail.outbox), 2)

    def test_a_client_reads_its_own_payment(self) -> None:
        self.client.post("/acme/orders/1/place/", {"amount": 30})
        payment = self.client.post("/acme/orders/1/pay/", {"amount": 20, "seen": 0}).json()
        worker.run_until_idle()
        order = self.client.get("/acme/orders/1/", {"position": payment["position"]}).json()
        self.assertEqual(order, {"total": 30, "paid": 20, "notes": []})

    def test_a_rebuild_keeps_the_notes_and_sends_no_mail(self) -> None:
        self.client.post("/acme/orders/1/place/", {"amount": 30})
        worker.run_until_idle()
        self.client.post("/acme/orders/1/notes/", {"text": "a gift"})
        Order.objects.update(total=0)
        self.assertFalse(worker.check("orders"))
        worker.rebuild("orders")
        self.assertTrue(worker.check("orders"))
        worker.run_until_idle()
        order = self.client.get("/acme/orders/1/").json()
        self.assertEqual(order, {"total": 30, "paid": 0, "notes": ["a gift"]})
        self.assertEqual(len(mail.outbox), 1)


class AppendTests(TestCase):
    """These tests run no projection, so they can use the faster TestCase."""

    def setUp(self) -> None:
        self.enterContext(temporary_database()).create_store("tenant-acme")

    def post(self, action: str, **data: object) -> int:
        return self.client.post(f"/acme/orders/1/{action}/", data).status_code

    def test_a_retry_stores_one_event(self) -> None:
        key = uuid4()
        self.assertEqual(self.post("place", amount=30, key=key), 201)
        self.assertEqual(self.post("place", amount=30, key=key), 201)
        self.assertEqual(self.post("place", amount=31, key=key), 422)
        self.assertEqual(self.post("place", amount=30), 409)
        self.assertEqual(self.client.get("/acme/orders/1/version/").json(), {"version": 0})

    def test_the_second_of_two_payments_conflicts(self) -> None:
        self.post("place", amount=30)
        self.assertEqual(self.post("pay", amount=30, seen=0), 201)
        self.assertEqual(self.post("pay", amount=30, seen=0), 409)

    def test_bad_requests_are_refused(self) -> None:
        self.assertEqual(self.post("place", amount="many"), 400)
        self.assertEqual(self.post("notes", text="no such order"), 404)
        answer = self.client.post("/nobody/orders/1/place/", {"amount": 30})
        self.assertEqual(answer.status_code, 404)
