"""Turns the public names in guides, docstrings and annotations into links to the Python reference.

Guides have no Sphinx roles, so that they read well in the repository.
Docstrings have no Sphinx markup, so that they read well in `help()` and in editors. They may end
with the sections Args, Returns and Raises. Napoleon would convert these, too, but it mistakes the
text before a colon for a type.
"""

import inspect
import re
from functools import cache
from importlib import import_module

from docutils import nodes
from sphinx import addnodes
from sphinx.util.docutils import SphinxDirective

MODULES = (
    "pyesdb",
    "pyesdb.projections",
    "pyesdb.worker",
    "pyesdb.testing",
    "pyesdb.transfer",
    "pyesdb.operations",
    "pyesdb.encryption",
    "pyesdb.eventsourcing",
    "pyesdb.django",
)
ERRORS_PAGE = "reference/errors"

CODE_OR_CLASS = re.compile(r'`(?P<code>[^`]+)`|"[^"]*"|\b(?P<word>(?:[A-Z][a-z]+){2,})\b')
NAME_OR_CALL = re.compile(r"@?(?P<name>[\w.]+)(?P<arguments>\(.*\))?")
VARIABLES = {"db": "Database", "store": "Store", "worker": "Worker"}
"""The classes of the variables that the guides use."""
SECTIONS = {"Args:": "param", "Returns:": "returns", "Raises:": "raises"}
ITEM = re.compile(r"    (?P<name>\*{0,2}\w+): (?P<text>.*)")
LISTS = {
    "automethods": ".. automethod:: {}",
    "autofunctions": ".. autofunction:: {}",
    "autoclasses": ".. autoclass:: {}()\n   :members:",
    "autoexceptions": (
        ".. autoexception:: {}()\n   :members:\n   :exclude-members: code\n   :show-inheritance:"
    ),
}
"""The directives that take a name on each line. `()` hides a constructor that users do not call."""


@cache
def public_names():
    """Map each public name to its path and its object. The first module that has a name wins."""
    return {
        name: (f"{module.__name__}.{name}", getattr(module, name))
        for module in map(import_module, reversed(MODULES))
        for name in module.__all__
    }


def is_method(owner, name):
    """Whether `name` is a public method of a class of PyESDB."""
    member = getattr(owner, name, None)
    is_ours = inspect.isroutine(member) and str(getattr(member, "__module__", "")).startswith(
        "pyesdb"
    )
    return is_ours and not name.startswith("_")


def resolve(code, owner, local_names):
    """Return the path of the object that `code` names, or None if it names no public object.

    `owner` is the name of the class that is being described. `local_names` are the parameters and
    fields there, which hide all other names.
    """
    name = code.removesuffix("()").removeprefix("pyesdb.").removeprefix("operations.")
    if code in local_names:
        return None
    names = public_names()
    if owner in names and is_method(names[owner][1], name):
        return f"{names[owner][0]}.{name}"
    for handle in ("Store", "Database"):
        if "_" in name and is_method(names[handle][1], name):  # a single word is too ambiguous
            return f"pyesdb.{handle}.{name}"
    head, _, member = name.partition(".")
    if head not in names:
        return None
    path, value = names[head]
    if member:
        return f"{path}.{member}" if hasattr(value, member) else None
    return path


def resolve_in_guide(code):
    """Like `resolve`, for a name or a call in a guide. A single lowercase word is too ambiguous."""
    match = NAME_OR_CALL.fullmatch(code)
    if not match or (code.isalpha() and code.islower()):
        return None
    head, _, member = match["name"].partition(".")
    if head in VARIABLES and is_method(public_names()[VARIABLES[head]][1], member):
        head = VARIABLES[head]
    if member and head[:1].isupper() and head in public_names():
        return f"{public_names()[head][0]}.{member}"  # the build warns of an unknown member
    path = public_names().get(match["name"].rpartition(".")[2], ("",))[0]
    if f".{path}".endswith(f".{match['name']}"):
        return path
    return None if member else resolve(head, None, ())


def link_guide(app, doctree):
    """Link the public names in a page's inline code."""
    if app.env.docname == "changelog":  # it also names what no longer exists
        return
    unlinked = nodes.reference, nodes.title, addnodes.pending_xref, addnodes.desc
    for literal in list(doctree.findall(nodes.literal)):
        ancestor = literal.parent
        while ancestor is not None and not isinstance(ancestor, unlinked):
            ancestor = ancestor.parent
        if ancestor is None and (path := resolve_in_guide(literal.astext())):
            link = addnodes.pending_xref(
                refdoc=app.env.docname, refdomain="py", reftype="obj", reftarget=path
            )
            literal.parent.replace(literal, link)
            link.append(literal)


def parameters_of(value):
    """Return the parameters of a function or of a class's constructor."""
    try:
        return inspect.signature(value).parameters
    except TypeError, ValueError:
        return {}


def escape(text):
    """Escape what reStructuredText would read as markup."""
    return re.sub(r"([|*]|_\b)", r"\\\1", text)


def split_fields(lines):
    """Yield each line's field marker, or "", and its text. The sections become one field list."""
    kind = None
    for line in lines:
        if line in SECTIONS:
            kind = SECTIONS[line]
            if kind == "returns":
                yield ":returns:", ""
        elif kind in ("param", "raises") and (item := ITEM.fullmatch(line)):
            yield f":{kind} {escape(item['name'])}: ", item["text"]
        else:
            yield "", line


def link_docstring(app, what, name, value, options, lines):
    """Convert a docstring to reStructuredText, in which the public names are links."""
    owner = next((part for part in name.split(".") if part[0].isupper()), None)
    local_names = {*parameters_of(value), name.rpartition(".")[2]}
    if owner in public_names():
        local_names |= set(getattr(public_names()[owner][1], "__annotations__", ()))

    def link(match):
        text = match["code"] or match["word"]
        path = text and resolve(text, owner, local_names)
        return f":py:obj:`{text} <{path}>`" if path else match[0]

    def convert(text):
        pieces = re.split(r"(`[^`]+`)", text)
        pieces[::2] = map(escape, pieces[::2])
        return CODE_OR_CLASS.sub(link, "".join(pieces))

    lines[:] = [field + convert(text) for field, text in split_fields(lines)]


def list_errors_last(app, domain, kind, content):
    """Move the errors after the return type, which autodoc appends to the fields."""
    for field in list(content.findall(nodes.field)):
        if field[0].astext().startswith("raises "):
            fields = field.parent
            fields.remove(field)
            fields.append(field)


def register_errors(app, doctree):
    """Make each error's section in the error reference the target of links to its class."""
    if app.env.docname == ERRORS_PAGE:
        for section in doctree.findall(nodes.section):
            if (name := section[0].astext()) in public_names():
                path = public_names()[name][0]
                app.env.domains["py"].note_object(path, "exception", name.lower())


def link_types(app, doctree):
    """Link annotations, base classes and raised errors to their public paths.

    Other types become plain text. Sphinx would link `bytes` to any attribute with that name.
    """
    for entry in doctree.findall(addnodes.desc):
        for link in list(entry.findall(addnodes.pending_xref)):
            if link["refdomain"] != "py":
                continue
            if link["reftype"] == "obj" and link["reftarget"].startswith("pyesdb."):
                continue  # from `link_docstring`
            name = link["reftarget"].rpartition(".")[2]
            if name in public_names():
                link.attributes.update(reftype="obj", reftarget=public_names()[name][0])
            else:
                text = link[0]  # a condition holds the unqualified name
                is_condition = isinstance(text, addnodes.pending_xref_condition)
                link.parent.replace(link, text.children if is_condition else text)


class AutoList(SphinxDirective):
    """Documents the listed names in that order, with the options that `LISTS` has for them."""

    has_content = True

    def run(self):
        """Run a directive of autodoc for each line."""
        template = LISTS[self.name]
        return self.parse_text_to_nodes("\n".join(map(template.format, self.content)))


def setup(app):
    """Add the directives, and connect the handlers."""
    for name in LISTS:
        app.add_directive(name, AutoList)
    app.connect("autodoc-process-docstring", link_docstring)
    app.connect("object-description-transform", list_errors_last, priority=600)
    app.connect("doctree-read", register_errors)
    app.connect("doctree-read", link_types)
    app.connect("doctree-read", link_guide)
    return {"parallel_read_safe": True}
