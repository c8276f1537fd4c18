"""Access tokens, connected clients and templates, with the actions that change them."""

import asyncio
from collections import Counter
from datetime import datetime
from typing import Any

from pyesdb.api.operation_warnings import explain_expiries
from pyesdb.config.settings import select_settings
from pyesdb.config.text import parse_expiry
from pyesdb.model import access as model
from pyesdb.model import token_expiry
from pyesdb.model.calls import administration as a
from pyesdb.model.errors import ConflictError, NotFound
from pyesdb.model.wording import plural
from pyesdb.server.console import formats, setting_fields
from pyesdb.server.console.retention_changes import confirm_limits
from pyesdb.server.console.routes import ActionForm, ActionResult, Field, Form, View, action, page
from pyesdb.server.console.visit import PAGE_ROWS, Visit

_GRANTS = {
    "read": "read: read and follow events",
    "write": "write: only append",
    "read write": "read and write: also consume subscriptions",
    "manage": "manage: also create, change and remove stores",
    "admin": "admin: everything, in all stores",
}
_EXPIRY_HINT = "A lifetime such as 90d or 12h, or a time such as 2031-01-31 18:00."


@page("/access")
async def show_access(visit: Visit) -> View:
    """Show one page of the tokens, the clients or the templates."""
    show = visit.choice("show", "tokens", "clients", "templates")
    tokens, clients, templates = await asyncio.gather(
        visit.handle.administer(a.ListTokens()),
        visit.handle.administer(a.ListClients()),
        visit.db.templates(),
    )
    lists: dict[str, list[tuple[str, object]]] = {
        "tokens": [(token.name, token) for token in tokens],
        "clients": [(f"{c.name} {c.address} {c.connected:%Y%m%d%H%M%S%f}", c) for c in clients],
        "templates": [(name, (name, settings)) for name, settings in templates.items()],
    }
    search, after = visit.text("q").strip().lower(), visit.text("after")
    rows = [row for row in lists[show] if search in row[0].lower() and row[0] > after]
    rows.sort(key=lambda row: row[0])
    return View(
        "access.html",
        show=show,
        counts={name: len(items) for name, items in lists.items()},
        rows=[row for _, row in rows[:PAGE_ROWS]],
        following=rows[PAGE_ROWS - 1][0] if rows[PAGE_ROWS:] else None,
        warnings=explain_expiries(tokens),
        connected=Counter(client.name for client in clients),
        spell=setting_fields.format_value,
    )


# -- tokens


async def _issue_token(
    visit: Visit, form: Form, change: a.AddToken | a.RotateToken, previous: datetime | None = None
) -> datetime | None:
    """Store a secret's digest with the form's expiry, and return the effective expiry."""
    text = form.trimmed("expires")
    expires = parse_expiry(text, form.zone) if text else None
    if expires not in (None, "never"):  # so that the result shows exactly the stored time
        expires = token_expiry.compute_expiry(expires, formats.now())
    await visit.handle.administer(token_expiry.add_expiry(change, expires))
    return expires if isinstance(expires, datetime) else None if expires else previous


@action("/access/new-token", needs="admin")
async def add_token(visit: Visit) -> ActionForm:
    """Add a token, and show its secret once."""

    async def submit(form: Form) -> View:
        name, rate = model.check_token_name(form.text("name").strip()), form.number("rate")
        patterns = form.text("stores").replace(",", " ").split()
        stores, may = model.check_grant(patterns, form.choice("may", *_GRANTS).split(), rate)
        secret = model.new_secret()
        change = a.AddToken(name, model.digest_of(secret), stores, may, rate)
        expires = await _issue_token(visit, form, change)
        return View("secret.html", name=name, secret=secret, expires=expires)

    fields = [
        Field("name", "Name", hint="It appears in the audit.", required=True, placeholder="shop"),
        Field("may", "Rights", choices=_GRANTS),
        Field(
            "stores",
            "Stores",
            hint="Ids or patterns, separated by spaces. * stands for all stores.",
            required=True,
            placeholder="orders tenant-*",
        ),
        Field("rate", "Calls per second", hint="For all its clients together. Empty: no limit."),
        Field("expires", "Expires", hint=f"{_EXPIRY_HINT} Empty: never.", placeholder="90d"),
    ]
    about = "The token is shown once. The server stores only its digest."
    return ActionForm("New token", about, "Add token", submit, visit.url("/access"), fields)


async def _load_other_token(visit: Visit) -> tuple[model.AccessToken, str]:
    """Return the token in the parameter `name`, and a warning about its clients."""
    name = visit.required("name")
    tokens = {token.name: token for token in await visit.handle.administer(a.ListTokens())}
    if name not in tokens:
        raise NotFound(f"There is no token {name!r:.80}. It may have been removed.")
    if name == visit.handle.identity.name:  # the session would end before it shows the result
        raise ConflictError(
            "You are logged in with this token, so nothing was changed. Log in with another "
            "token, or use the command `pyesdb access`."
        )
    count = sum(client.name == name for client in await visit.handle.administer(a.ListClients()))
    host_kind = "node" if visit.options.nodes else "server"
    connections = plural(count, "connection")
    return tokens[name], f"Its clients are disconnected: this {host_kind} has {connections}."


@action("/access/rotate", needs="admin")
async def rotate_token(visit: Visit) -> ActionForm:
    """Replace a token by a new one with the same rights, and optionally with another expiry."""
    token, warning = await _load_other_token(visit)
    name, back = token.name, visit.url("/access")

    async def submit(form: Form) -> View:
        secret = model.new_secret()
        change = a.RotateToken(name, model.digest_of(secret))
        expires = await _issue_token(visit, form, change, token.expires)
        return View("secret.html", name=name, secret=secret, expires=expires)

    is_expired = token_expiry.has_expired(token.expires, formats.now())
    previous = formats.moment(token.expires, visit.zone) if token.expires else "never"
    state = f"The token expired on {previous}." if is_expired else f"Empty: as before ({previous})."
    hint = f"{_EXPIRY_HINT} For no expiry, write never. {state}"
    fields = [Field("expires", "Expires", hint=hint, required=is_expired, placeholder="90d")]
    about = f"The present token stops working at once. {warning} The new token is shown once."
    title = f"Rotate {name}?"
    return ActionForm(
        title, about, "Rotate token", submit, back, fields, is_dangerous=True, subject=token
    )


@action("/access/remove", needs="admin")
async def remove_token(visit: Visit) -> ActionForm:
    """Remove a token."""
    token, warning = await _load_other_token(visit)
    name, back = token.name, visit.url("/access")

    async def submit(_: Form) -> ActionResult:
        await visit.handle.administer(a.RemoveToken(name))
        return ActionResult(f"Removed the token {name}.", back)

    about = f"The token stops working at once. {warning}"
    title = f"Remove {name}?"
    return ActionForm(title, about, "Remove token", submit, back, is_dangerous=True, subject=token)


# -- templates


async def _load_template(visit: Visit) -> tuple[str, Any, str]:
    """Return the name and the settings of the template `name`, and how many stores use it."""
    name, templates = visit.required("name"), await visit.db.templates()
    if name not in templates:
        raise NotFound(f"There is no template {name!r:.80}. It may have been removed.")
    return name, templates[name], plural(await _count_stores(visit, name), "store")


async def _count_stores(visit: Visit, template: str) -> int:
    return sum(info.template == template for info in (await visit.db.list_stores()).values())


@action("/access/template", needs="admin")
async def save_template(visit: Visit) -> ActionForm:
    """Create a template, or change the one in the parameter `name`."""
    back = visit.url("/access", show="templates")
    names = select_settings(is_cluster=bool(visit.options.nodes))
    settings: dict[str, Any] = {}
    fields = [Field("name", "Name", required=True, placeholder="free-plan")]
    existing, title = "", "New template"
    about = "A template holds settings that several stores share."
    if visit.text("name"):
        existing, settings, stores = await _load_template(visit)
        title, fields = f"Edit the template {existing}", []
        about = f"This changes {stores} at once."
    fields += [setting_fields.build_field(name, settings.get(name), is_half=True) for name in names]

    async def submit(form: Form) -> ActionResult:
        name = existing or form.required("name").strip()
        if not existing and name in await visit.db.templates():
            raise ConflictError(f"The template {name!r} exists. Edit it, or choose another name.")
        values = settings | {key: setting_fields.parse(form, key) for key in names}
        new_settings: Any = {key: value for key, value in values.items() if value is not None}
        if await _count_stores(visit, name):  # stores keep the name of a removed template
            streams = f"each stream of the stores with the template {name}"
            confirm_limits(form, settings, new_settings, streams)
        await visit.db.save_template(name, **new_settings)
        return ActionResult(f"Saved the template {name}.", back)

    about += " An empty field leaves the setting to the server."
    return ActionForm(
        title, about, "Save template", submit, back, fields, is_wide=True, subject=settings
    )


@action("/access/template/remove", needs="admin")
async def remove_template(visit: Visit) -> ActionForm:
    """Remove a template."""
    name, settings, stores = await _load_template(visit)
    back = visit.url("/access", show="templates")

    async def submit(_: Form) -> ActionResult:
        await visit.db.remove_template(name)
        return ActionResult(f"Removed the template {name}.", back)

    title = f"Remove the template {name}, which is used by {stores}?"
    about = "Existing stores keep its settings. New stores cannot use it."
    return ActionForm(
        title, about, "Remove template", submit, back, is_dangerous=True, subject=settings
    )
