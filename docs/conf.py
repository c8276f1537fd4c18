"""Sphinx: `make docs` builds with every warning an error."""

import sys
from importlib.metadata import version as installed
from pathlib import Path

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
