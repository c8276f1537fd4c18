"""`owns` takes the models of Django and the classes of SQLAlchemy, with their names and types."""

import uuid
from collections.abc import Iterator
from functools import cache
from types import SimpleNamespace
from typing import Any

import pytest
from sqlalchemy import ForeignKey, orm

import pyesdb
from pyesdb.projections import AsyncProjection, Projection, RebuildRefused
from tests.support.projections.kits import Kit, new_engine
from tests.support.projections.owning import check, on, place

pytestmark = pytest.mark.slow

FIRST = str(uuid.UUID("a" * 32))
SECOND = str(uuid.UUID("b" * 32))
SHOPS = f"{FIRST} {SECOND}"
DJANGO = on("django-sqlite", "django-postgres")


class Base(orm.DeclarativeBase):
    pass


class Order(Base):
    __tablename__ = "Orders"
    key: orm.Mapped[int] = orm.mapped_column("id", primary_key=True)
    shop: orm.Mapped[uuid.UUID] = orm.mapped_column("Shop Id")
    number: orm.Mapped[int]


class RushOrder(Order):
    pass


class Line(Base):
    __tablename__ = "lines"
    id: orm.Mapped[int] = orm.mapped_column(primary_key=True)
    parent: orm.Mapped[int] = orm.mapped_column(ForeignKey("Orders.id"))
    order: orm.Mapped[Order] = orm.relationship()


def create_alchemy_tables(kit: Kit, **options: Any) -> None:
    engine = new_engine("alchemy", kit.url or kit.file)
    Base.metadata.create_all(engine.execution_options(**options))
    engine.dispose()


def declare_classes(kit: Kit) -> Any:
    def add(tx: Any, event: Any) -> None:
        tx.add(Line(order=Order(shop=uuid.UUID(event.store), number=event.position)))

    async def add_async(tx: Any, event: Any) -> None:
        add(tx, event)

    projection: Any = (AsyncProjection if kit.is_async else Projection)("orders")
    projection.on("Placed")(add_async if kit.is_async else add)
    projection.owns(Order, store="shop", generated=["key"])
    projection.owns(Line, store="order.shop", generated=["id"])
    return projection


@on(
    *("alchemy-sqlite-session", "alchemy-postgres-session"),
    *("async-alchemy-sqlite-session", "async-alchemy-postgres-asyncpg-session"),
)
def test_a_class_gives_the_names_and_converts_the_value(kit: Kit) -> None:
    create_alchemy_tables(kit)
    place(kit, projection := declare_classes(kit), store_ids=SHOPS)
    assert check(kit, projection, FIRST).rows == 4
    kit.change('UPDATE "Orders" SET number = 9 WHERE id = 1')
    assert [check(kit, projection, shop).ok for shop in (FIRST, SECOND)] == [False, True]
    assert kit.call(projection.forget, FIRST, kit.target)
    assert kit.rows("SELECT count(*) FROM lines") == [(2,)]


@on("alchemy-postgres")
def test_a_translated_schema_is_the_one_whose_rows_are_deleted(kit: Kit) -> None:
    schemas = {None: f"{kit.schema}_tenant"}
    kit.change(f"CREATE SCHEMA {schemas[None]}")
    create_alchemy_tables(kit)
    create_alchemy_tables(kit, schema_translate_map=schemas)
    kit.change(f"""INSERT INTO "Orders" VALUES (1, '{FIRST}', 1)""")
    kit.target = orm.sessionmaker(kit.target.execution_options(schema_translate_map=schemas))
    place(kit, projection := declare_classes(kit), store_ids=FIRST)
    assert projection.forget(FIRST, kit.target)
    assert kit.rows(f'SELECT count(*) FROM {schemas[None]}."Orders"') == [(0,)]
    assert kit.rows('SELECT count(*) FROM "Orders"') == [(1,)]


def test_a_class_without_its_own_table_is_refused() -> None:
    with pytest.raises(pyesdb.RequestError, match=r"base class.*owns\(RushOrder"):
        Projection("orders").owns(RushOrder, store="shop")
    Projection("orders").owns(Order.__table__, store="shop")


@cache
def django_models() -> Any:
    from django.db import models

    class Options:
        app_label = "projections"

    class Label(models.Model):
        name = models.TextField()
        Meta = type("Meta", (Options,), {})

    class Ticket(models.Model):
        shop = models.UUIDField(db_column="Shop Id")
        number = models.IntegerField()
        seen = models.DateTimeField(auto_now=True)
        labels = models.ManyToManyField(Label)
        Meta = type("Meta", (Options,), {})

    class Incident(Ticket):
        level = models.IntegerField()
        Meta = type("Meta", (Options,), {})

    class Remark(models.Model):
        ticket = models.ForeignKey(Ticket, models.DO_NOTHING, db_constraint=False, related_name="+")
        Meta = type("Meta", (Options,), {})

    return SimpleNamespace(Label=Label, Ticket=Ticket, Incident=Incident, Remark=Remark)


@pytest.fixture
def app(kit: Kit) -> Iterator[Any]:
    from django.test import override_settings

    with override_settings(INSTALLED_APPS=["tests.support.projections"]):
        with kit.target.schema_editor() as editor:
            for model in vars(django_models()).values():
                if model is not django_models().Remark:
                    editor.create_model(model)
        yield django_models()


def declare_models(app: Any, on_commit: Any = lambda: None) -> Any:
    projection = Projection("tickets")
    projection.owns(app.Ticket, store="shop", generated=["id"])
    projection.owns(app.Incident, store="ticket_ptr.shop")
    projection.owns(app.Ticket.labels.through, store="ticket.shop")
    projection.also_writes(app.Label)

    @projection.on("Placed")
    def add(tx: Any, event: Any) -> None:
        incidents = app.Incident.objects.using(tx.alias)
        incident = incidents.create(shop=event.store, number=event.position, level=1)
        incident.labels.add(app.Label.objects.using(tx.alias).get_or_create(name="new")[0])
        tx.on_commit(on_commit)

    return projection


@on("django-sqlite")
def test_an_implicit_id_must_be_declared_as_generated(kit: Kit, app: Any) -> None:
    from django.db import models

    def define(name: str, base: Any, *, proxy: bool = False, **fields: Any) -> Any:
        meta = type("Meta", (), {"app_label": "other", "proxy": proxy})
        return type(name, (base,), {"__module__": __name__, "Meta": meta, **fields})

    plain = define("Plain", models.Model)
    for model in app.Ticket, plain, define("Proxy", plain, proxy=True):
        for generated in [], ["seen"]:
            with pytest.raises(pyesdb.RequestError, match=r'generated=\["id"\].*from the events'):
                Projection("tickets").owns(model, store=None, generated=generated)
    projection = Projection("tickets")
    projection.owns(plain, store=None, generated="id")
    projection.owns(define("Child", plain), store=None)
    projection.owns(
        define("Keyed", models.Model, id=models.UUIDField(primary_key=True)), store=None
    )
    projection.owns(app.Ticket.labels.through, store=None)
    projection.also_writes(app.Label)


@DJANGO
def test_inherited_and_many_to_many_tables_follow_their_keys(kit: Kit, app: Any) -> None:
    commits: list[None] = []
    place(kit, projection := declare_models(app, lambda: commits.append(None)), store_ids=SHOPS)
    result = check(kit, projection, FIRST)
    assert (result.ok, result.rows, len(commits)) == (True, 6, 4)
    kit.change("UPDATE projections_incident SET level = 2 WHERE ticket_ptr_id = 1")
    assert check(kit, projection, FIRST).changed == 1
    projection.rebuild(kit.db.store(FIRST), kit.target)
    assert [check(kit, projection, shop).ok for shop in (FIRST, SECOND)] == [True, True]
    assert len(commits) == 4


@DJANGO
def test_a_key_that_only_django_knows_is_respected(kit: Kit, app: Any) -> None:
    with kit.target.schema_editor() as editor:
        editor.create_model(app.Remark)
    with pytest.raises(
        pyesdb.RequestError, match=r"projections_remark.*generated key.*from the events"
    ):
        place(kit, declare_models(app), store_ids=SHOPS)
    projection = declare_models(app)
    projection.also_writes(app.Remark)
    place(kit, projection, store_ids=SHOPS)
    kit.change("INSERT INTO projections_remark (ticket_id) VALUES (1)")
    with pytest.raises(RebuildRefused, match=r"projections_remark.*generated key"):
        projection.rebuild(kit.db.store(FIRST), kit.target)
    assert projection.rebuild(kit.db.store(SECOND), kit.target).lag == 0


@on("django-sqlite")
def test_a_router_may_not_read_outside_the_transaction(kit: Kit, app: Any) -> None:
    from django.test import override_settings

    def read_replica(_model: Any, **_: Any) -> str:
        return "replica"

    def read_primary_in_transactions(_model: Any, **_: Any) -> str:
        return kit.target.alias if kit.target.in_atomic_block else "replica"

    with (
        override_settings(DATABASE_ROUTERS=[SimpleNamespace(db_for_read=read_replica)]),
        pytest.raises(pyesdb.RequestError, match=r"database 'replica'.*owns\(Ticket"),
    ):
        place(kit, declare_models(app), store_ids=FIRST)
    router = SimpleNamespace(db_for_read=read_primary_in_transactions)
    with override_settings(DATABASE_ROUTERS=[router]):
        place(kit, projection := declare_models(app), store_ids=FIRST)
        assert check(kit, projection, FIRST).ok
