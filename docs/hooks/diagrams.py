"""MkDocs hook that ships the renderer of Mermaid diagrams with the site.

The theme would fetch it from another host, unless a page has loaded it already. `make docs`
installs it into the environment that builds the site.
"""

from __future__ import annotations

import sys
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files
from mkdocs.structure.pages import Page
from mkdocs.utils import get_relative_url

RENDERER = Path(sys.prefix, "node_modules", "@mermaid-js", "tiny", "dist", "mermaid.tiny.js")
SITE_PATH = "assets/javascripts/mermaid.js"


def on_files(files: Files, config: MkDocsConfig) -> None:
    if not RENDERER.exists():
        raise PluginError(f"{RENDERER} is missing. Build the site with `make docs`.")
    files.append(File.generated(config, SITE_PATH, abs_src_path=str(RENDERER)))


def on_page_content(html: str, page: Page, **_: object) -> str:
    """Load the renderer, which is large, only on the pages that have a diagram."""
    if '<pre class="mermaid">' not in html:
        return html
    return f'{html}\n<script src="{get_relative_url(SITE_PATH, page.url)}"></script>'
