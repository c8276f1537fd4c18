# Only the mypy plugin of django-stubs infers the types of fields.
# mypy: disable-error-code="var-annotated"

from django.db import models


class Order(models.Model):
    """The projection writes these rows. A rebuild gives each order the same id again."""

    id = models.TextField(primary_key=True)  # "STORE/STREAM"
    store = models.TextField(db_index=True)
    total = models.IntegerField()
    paid = models.BigIntegerField(default=0)


class Note(models.Model):
    """Users write these rows, so a rebuild of the orders must not delete them."""

    order = models.ForeignKey(Order, on_delete=models.DO_NOTHING, db_constraint=False)
    text = models.TextField()
