"""Creates the table of checkpoints, or adopts the table that a projection has created.

Reversing it keeps the table, because the projections' rows would be left without checkpoints.
"""

from typing import Any

from django.db import migrations, models

from pyesdb.projections.checkpoints.checkpoint import Checkpoint
from pyesdb.projections.checkpoints.table import TABLE, lock_schema
from pyesdb.projections.drivers.django_orm import DjangoModel
from pyesdb.runtime.concurrency.blocking import finish


def create_table(_apps: object, schema_editor: Any) -> None:
    """Create or complete the table as a projection does, because a worker may be running."""
    if schema_editor.connection.vendor in ("sqlite", "postgresql"):
        finish(_create_table(DjangoModel(schema_editor.connection)))


async def _create_table(model: DjangoModel) -> None:
    model.may_join = True
    try:
        await model.open(reading=False)
        await lock_schema(model)
        await Checkpoint(model, name="", store="", owner="").prepare_table()
    finally:
        await model.close()


class Migration(migrations.Migration):
    """Django's state gets the model, and the database gets whatever it lacks."""

    initial = True
    operations = (
        migrations.SeparateDatabaseAndState(
            database_operations=[
                migrations.RunPython(
                    create_table, migrations.RunPython.noop, hints={"model_name": "checkpoint"}
                )
            ],
            state_operations=[
                migrations.CreateModel(
                    name="Checkpoint",
                    fields=[
                        ("pk", models.CompositePrimaryKey("name", "store", serialize=False)),
                        ("name", models.TextField()),
                        ("store", models.TextField()),
                        ("incarnation", models.BigIntegerField()),
                        ("created", models.TextField()),
                        ("position", models.BigIntegerField()),
                        ("owner", models.TextField()),
                        ("version", models.BigIntegerField(db_default=0)),
                        ("selections", models.TextField(null=True)),
                        ("built", models.BigIntegerField(null=True)),
                        ("failure", models.TextField(null=True)),
                        ("handled", models.TextField(null=True)),
                        ("losses", models.TextField(null=True)),
                    ],
                    options={"db_table": TABLE, "default_permissions": ()},
                )
            ],
        ),
    )
