"""Sphinx: `make docs` builds with every warning an error."""

import sys
from importlib.metadata import version as installed
from pathlib import Path

from sphinx.application import Sphinx

sys.path.insert(0, str(Path(__file__).parent / "_extensions"))

project = "PyESDB"
author = "the PyESDB authors"
copyright = author
release = version = installed("pyesdb")

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx_copybutton", "python_reference"]
exclude_patterns = ["_build"]
html_theme = "furo"
html_static_path = ["_static"]
html_css_files = ["pictures.css"]
html_title = f"PyESDB {release}"
myst_enable_extensions = ["colon_fence", "deflist"]
myst_heading_anchors = 3

autodoc_default_options = {"undoc-members": True, "member-order": "bysource"}
autodoc_typehints = "description"
autodoc_typehints_description_target = "documented_params"
add_module_names = False
toc_object_entries_show_parents = "hide"
python_use_unqualified_type_names = True
python_display_short_literal_types = True

default_role = "code"
nitpicky = True  # a link to an unknown Python name is a warning

MOVED = {
    "howto/dcb": "howto/appending#conditions-across-streams",
    "howto/following": "howto/reading#follow-a-store",
    "howto/litestar": "howto/fastapi#litestar",
    "howto/load-balancer": "howto/deploy-server#load-balancer",
    "howto/measuring": "operating#measure-the-speed",
    "howto/processes": "howto/deploy-server#processes-and-threads",
    "howto/scheduled": "howto/many-stores#clean-up-on-a-schedule",
    "howto/snapshots": "howto/decisions#long-streams",
    "reference/large-stores": "reference/limits#costs-in-a-large-store",
}
"""Each released page that has joined another page, and the page and section that replace it."""


def write_redirects(app: Sphinx, error: Exception | None) -> None:
    """Keep the address of each moved page, so that links from outside the manual still work."""
    if error is not None or app.builder.name != "html":
        return
    for old_page, target in MOVED.items():
        new_page, _, section = target.partition("#")
        address = app.builder.get_relative_uri(old_page, new_page)
        if section:
            address += f"#{section}"
        html = (
            '<!doctype html>\n<meta charset="utf-8">\n<title>Moved</title>\n'
            f'<meta http-equiv="refresh" content="0; url={address}">\n'
            f'<a href="{address}">This page has moved.</a>\n'
        )
        path = Path(app.outdir, f"{old_page}.html")
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(html, "utf-8")


def setup(app: Sphinx) -> None:
    app.connect("build-finished", write_redirects)
