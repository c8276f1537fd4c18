"""The checkpoints as a model, so that Django flushes, dumps and loads them with their rows."""

# The types of Django's fields are inferred only by a plugin of mypy.
# pyright: reportUnknownVariableType=false

from django.db import models

from pyesdb.projections.checkpoints.table import TABLE


class Checkpoint(models.Model):
    """The position of one projection in one store. Only projections may change it."""

    pk = models.CompositePrimaryKey("name", "store")
    name = models.TextField()
    store = models.TextField()
    incarnation = models.BigIntegerField()
    created = models.TextField()
    position = models.BigIntegerField()
    owner = models.TextField()
    version = models.BigIntegerField(db_default=0)
    selections = models.TextField(null=True)
    built = models.BigIntegerField(null=True)
    failure = models.TextField(null=True)
    handled = models.TextField(null=True)
    losses = models.TextField(null=True)

    class Meta:
        """The table is the one that projections create without this app."""

        db_table = TABLE
        default_permissions = ()
