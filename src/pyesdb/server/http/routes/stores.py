"""The routes that create and describe stores."""

from typing import TYPE_CHECKING, Annotated, Any, get_args, get_type_hints

import msgspec
from msgspec import UNSET, UnsetType

from pyesdb.config.settings import TABLE
from pyesdb.model import administration as a
from pyesdb.model.config import Origin, StoreConfig
from pyesdb.model.errors import InvalidConfig, StoreAlreadyExists
from pyesdb.model.results import StoreInfo, StoreStatus
from pyesdb.server.http.events import Time
from pyesdb.server.http.fields import StoreId, Strict, doc
from pyesdb.server.http.request import Request
from pyesdb.server.http.routing import STORE, Routes

routes = Routes("Stores")


def settings_struct(name: str, about: str, *, nullable: bool = False, **more: Any) -> Any:
    """Build a body with an optional field for each setting of a store, and for each of `more`.

    If `nullable` is true, null resets a setting. `given` returns the fields that a client has sent.
    """
    hints, fields = get_type_hints(StoreConfig), dict[str, Any]()
    for setting in TABLE:
        hint = hints[setting.name]
        if type(None) in get_args(hint):
            hint = get_args(hint)[0]
        fields[setting.name] = Annotated[(hint | None) if nullable else hint, doc(setting.about)]
    optional = [(field, hint | UnsetType, UNSET) for field, hint in (fields | more).items()]
    return msgspec.defstruct(name, optional, bases=(Strict,), namespace={"__doc__": about})


def given(body: msgspec.Struct | None) -> dict[str, Any]:
    """Return the fields of a body that are not UNSET."""
    fields = {} if body is None else msgspec.structs.asdict(body)
    return {name: value for name, value in fields.items() if value is not UNSET}


if TYPE_CHECKING:
    NewStore = msgspec.Struct
    Settings = msgspec.Struct
else:
    NewStore = settings_struct(
        "NewStore",
        "The settings of a new store. Durations are in seconds.",
        template=Annotated[StoreId, doc("The template that supplies the other settings.")],
    )
    Settings = msgspec.defstruct(
        "Settings",
        [(setting.name, get_type_hints(StoreConfig)[setting.name]) for setting in TABLE],
        namespace={"__doc__": "The effective settings of a store. Null: there is no limit."},
    )


class Store(msgspec.Struct):
    """A store."""

    store: str
    incarnation: Annotated[int, doc("A store that is created again under its id gets a new one.")]
    status: StoreStatus
    reason: Annotated[str, doc("Why the store is not running, or empty.")]
    created: Time
    template: str | None
    settings: Settings
    origins: Annotated[dict[str, Origin], doc("Where each setting comes from.")]
    stale_since: Annotated[
        Time | None, doc("Since when this node has found no majority for the store's log.")
    ]


def store_of(info: StoreInfo) -> Store:
    """Return the document of a store."""
    settings = {setting.name: getattr(info.config, setting.name) for setting in TABLE}
    return Store(
        info.store_id,
        info.incarnation,
        info.status,
        info.reason,
        info.created,
        info.template,
        Settings(**settings),
        info.config.origins,
        info.stale_since,
    )


async def described(request: Request, store_id: str) -> Store:
    """Look up a store in the catalog. Unlike `store.info`, this also describes a failed store."""
    return store_of(await request.handle.administer(a.DescribeStore(store_id)))


@routes.add("GET", STORE, right="read")
async def get_store(request: Request) -> Store:
    """Return a store's status and settings."""
    return await described(request, request.store_id)


@routes.add(
    "PUT", STORE, right="manage", statuses=[201, 200], errors=[InvalidConfig, StoreAlreadyExists]
)
async def create_store(request: Request, body: NewStore | None) -> Store:
    """Create a store.

    The status is 200 if the store already exists with these settings.
    """
    db, settings = request.handle.db, given(body)
    try:
        await db.create_store(request.store_id, **settings)
    except StoreAlreadyExists:
        request.status = 200
        try:
            await db.create_store(request.store_id, exist_ok=True, **settings)
        except InvalidConfig as error:  # the first call found the settings valid, so they differ
            raise StoreAlreadyExists(str(error)) from None
    return await described(request, request.store_id)
