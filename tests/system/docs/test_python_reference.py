"""The built Python reference against api.pyi and the public modules."""

import importlib
import inspect
import re
import shutil
import zlib
from pathlib import Path

import pytest

from tests.support.docs.built import built_manual, run_sphinx
from tests.support.docs.examples import ROOT
from tests.support.programs import library
from tests.support.surface.spec import TWINS, load_errors, load_surface

library("sphinx")
pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]

MODULES = ["pyesdb"] + [
    f"pyesdb.{name}"
    for name in (
        "projections",
        "worker",
        "transfer",
        "operations",
        "testing",
        "encryption",
        "django",
    )
]
INTERNAL = {
    "Append": "part",
    "Selector": "clauses classes matches",
    "StoreConfig": "origins",
    "FrozenClock": "ns",
    "Projection": "is_async resolved selector selection handler setup_hook reset_hook trial "
    "has_batches can_rebuild can_check ownership check_can_rebuild check_can_check running",
    "Worker": "is_async resolved projection_plan plans",
}
"""Members without an underscore that only other packages of PyESDB use."""

LINKS = """# Index

```{py:method} pyesdb.Store.consume()
```

`store.consume("mails")`, `Store.no_such_method` and `store.db`
"""


class Reference:
    """The pages of the Python reference in the built manual."""

    def __init__(self) -> None:
        self.output = built_manual()
        inventory = (self.output / "objects.inv").read_bytes().split(b"\n", 4)[4]
        rows = [line.split() for line in zlib.decompress(inventory).decode().splitlines()]
        self.pages = {row[0]: row[3].partition("#")[0] for row in rows if row[1].startswith("py:")}

    def entry(self, name: str) -> str:
        """Return the HTML of an object's entry, up to the next entry."""
        page = (self.output / self.pages[name]).read_text("utf-8")
        return page.partition(f'id="{name}"')[2].partition('<dl class="py ')[0]


@pytest.fixture(scope="module")
def reference() -> Reference:
    return Reference()


def public_objects() -> dict[str, object]:
    """Return the public names by their paths, with the members of all classes but the errors."""
    objects: dict[str, object] = {}
    for module in map(importlib.import_module, MODULES):
        for name in module.__all__:
            path, value = f"{module.__name__}.{name}", getattr(module, name)
            is_alias = value in objects.values()
            objects[path] = value
            if is_alias or not inspect.isclass(value) or issubclass(value, Exception):
                continue
            if name in ("DeliveredEvent", "TypedEvent"):  # they link to their base class
                continue
            internal = INTERNAL.get(name.removeprefix("Async"), "").split()
            for base in value.__mro__:
                for member in vars(base) if base.__module__.startswith("pyesdb") else ():
                    if not member.startswith("_") and member not in internal:
                        objects[f"{path}.{member}"] = getattr(value, member)
    return objects


def test_the_reference_documents_every_name_of_the_public_api(reference: Reference) -> None:
    surface = load_surface()
    names = {*surface.names(), *load_errors()}
    for name, described in surface.classes.items():
        members = {*described.attributes, *described.members, *described.methods}
        for owner in (name, f"Async{name}") if name in TWINS else (name,):
            names |= {f"{owner}.{member}" for member in members if not member.startswith("_")}
    assert sorted({f"pyesdb.{name}" for name in names} - set(reference.pages)) == []


def test_the_reference_has_every_name_of_the_public_modules(reference: Reference) -> None:
    adapter = importlib.import_module("pyesdb.eventsourcing").__all__
    names = {*public_objects(), *(f"pyesdb.eventsourcing.{name}" for name in adapter)}
    assert sorted({*names, "pyesdb.server.app"} - set(reference.pages)) == []


def test_the_reference_has_no_internal_members(reference: Reference) -> None:
    internal = {f"{owner}.{name}" for owner, names in INTERNAL.items() for name in names.split()}
    shown = {".".join(name.split(".")[-2:]).removeprefix("Async") for name in reference.pages}
    assert shown & internal == set()


def test_each_function_describes_exactly_its_parameters(reference: Reference) -> None:
    wrong = {}
    for name, value in public_objects().items():
        if inspect.isroutine(value):
            entry = reference.entry(name).partition(">Parameters<")[2].partition("<dt")[0]
            described = re.findall(r"<p><strong>\**(\w+)</strong>", entry)
            if described != [key for key in inspect.signature(value).parameters if key != "self"]:
                wrong[name] = described
    assert wrong == {}


def test_text_before_a_colon_is_not_shown_as_a_type(reference: Reference) -> None:
    assert "In a restore of all stores: True if" in reference.entry(
        "pyesdb.StoreAlreadyExists.left_out"
    )
    assert "The columns and rows: at most" in reference.entry("pyesdb.Store.sql")


def test_async_methods_have_the_full_text(reference: Reference) -> None:
    stubs = [
        name
        for name, value in public_objects().items()
        if (inspect.getdoc(value) or "").startswith("See `")
    ]
    assert stubs == []
    entry = reference.entry("pyesdb.AsyncStore.append")
    assert 'href="../errors.html#wrongexpectedversion"' in entry
    assert 'href="#pyesdb.AppendResult"' in entry
    assert "cancelled" in entry


def test_only_a_link_to_an_unknown_name_is_a_warning(tmp_path: Path) -> None:
    """`make docs` fails at any warning, so the manual's own links are known to work."""
    source = tmp_path / "docs"
    for part in ("_extensions", "_static"):
        shutil.copytree(ROOT / "docs" / part, source / part)
    shutil.copy(ROOT / "docs" / "conf.py", source)
    (source / "index.md").write_text(LINKS, "utf-8")
    warnings = run_sphinx(source, tmp_path / "html")
    unresolved = re.findall(r"reference target not found: (\S+) \[ref\.", warnings)
    assert unresolved == ["pyesdb.Store.no_such_method"]
    page = (tmp_path / "html" / "index.html").read_text("utf-8")
    assert page.count('title="pyesdb.Store.consume"') == 1
