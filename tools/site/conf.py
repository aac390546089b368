"""Sphinx configuration. ``build.py`` assembles the sources."""

import re
from pathlib import Path

from sphinx.addnodes import pending_xref
from sphinx.application import Sphinx

from replikv import __version__

project = "replikv"
release = __version__
copyright = "The replikv developers"  # noqa: A001

extensions = ["myst_parser", "sphinx.ext.autodoc", "sphinx.ext.napoleon", "sphinx_copybutton"]

myst_heading_anchors = 4
smartquotes = False  # it would turn --option into a dash

add_module_names = False
autodoc_member_order = "bysource"
autodoc_preserve_defaults = True
maximum_signature_line_length = 88
python_use_unqualified_type_names = True
toc_object_entries_show_parents = "hide"

html_theme = "furo"
html_title = f"replikv {release}"
html_copy_source = False
html_search_scorer = str(Path(__file__).with_name("scorer.js"))
html_show_sphinx = False
copybutton_exclude = ".linenos, .gp, .go"  # copy commands without their prompts and output


def setup(app: Sphinx) -> None:
    """Adjust the API reference."""

    def hide_members(_app, _domain, kind, content):
        """List only classes and functions in a page's table of contents, which Sphinx copies for every other page."""
        content.parent["no-contents-entry"] = kind in {"attribute", "method", "property"}

    def prefer_own_api(_app, doctree):
        """Resolve a lazily imported annotation, such as that of ``Cluster.lock``, within the page's own API."""
        for link in doctree.findall(pending_xref):
            if link["reftarget"] == "Lock" and link.get("py:module"):
                link["reftarget"] = link["py:module"].removesuffix(".recipes") + ".recipes.Lock"

    def link_pages(_app, _kind, _name, _thing, _options, lines):
        """Turn a docstring's mention of a file such as docs/jobs.md into a link to that page."""
        lines[:] = [re.sub(r"(?:``)?docs/([a-z-]+)\.md(?:``)?", r":doc:`/\1`", line) for line in lines]

    app.connect("autodoc-process-docstring", link_pages)
    app.connect("object-description-transform", hide_members)
    app.connect("doctree-read", prefer_own_api)
