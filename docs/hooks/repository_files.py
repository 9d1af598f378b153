"""MkDocs hook that makes links to files outside docs/ work in the site.

Pages link to examples and specs by relative path, which works in a checkout and in a repository
browser. The site cannot link back to the repository, because it does not know where that is hosted.
So it includes every linked file under `repository/`, and the links lead there.
"""

from __future__ import annotations

import os
import re
from pathlib import Path

from mkdocs.config.defaults import MkDocsConfig
from mkdocs.exceptions import PluginError
from mkdocs.structure.files import File, Files

DOCS = Path(__file__).resolve().parents[1]
REPOSITORY = DOCS.parent
# Code comes first in the pattern, so that text that looks like a link inside it is skipped.
CODE_OR_LINK = re.compile(
    r"^```.*?^```$|`[^`\n]*`|\]\((?P<path>[\w./-]+)(?P<anchor>#[\w-]+)?\)", re.MULTILINE | re.DOTALL
)
NOT_SEARCHED = "---\nsearch: {exclude: true}\n---\n"


def site_path(path: Path) -> str:
    """Return where a file or folder of the repository is in the site, relative to docs/."""
    if path.is_relative_to(DOCS):
        return path.relative_to(DOCS).as_posix()
    copy = f"repository/{path.relative_to(REPOSITORY).as_posix()}"
    if path.is_dir():
        return f"{copy}/README.md"
    if path.suffix == ".md":
        return copy
    # Pages link to many source files. As plain text they cost no time to render.
    return f"{copy}.md" if path.is_relative_to(REPOSITORY / "examples") else f"{copy}.txt"


def markdown_of(path: Path) -> str:
    """Return a Markdown file's text, a folder's README and listing, or a file as a code block."""
    title = f"# {path.relative_to(REPOSITORY).as_posix()}\n"
    if path.is_dir():
        readme = path / "README.md"
        entries = [
            f"- [`{entry.name}`]({entry.name})"
            for entry in sorted(path.iterdir())
            if entry != readme and not entry.name.startswith((".", "__"))
        ]
        return "\n".join([markdown_of(readme) if readme.exists() else title, *entries])
    text = path.read_text(encoding="utf-8")
    return text if path.suffix == ".md" else f"{title}\n````{path.suffix[1:]}\n{text}````\n"


def with_site_links(source: Path, linked: list[Path]) -> str:
    """Return the Markdown of `source` with links for the site. Append their targets to `linked`."""
    folder = source if source.is_dir() else source.parent

    def rewrite(match: re.Match[str]) -> str:
        if match["path"] is None:
            return match[0]
        target = (folder / match["path"]).resolve()
        if not target.exists() or not target.is_relative_to(REPOSITORY):
            page = source.relative_to(REPOSITORY)
            raise PluginError(f"{page} links to {match['path']}, which is not in the repository.")
        if target.name == "README.md" and target.parent != REPOSITORY:
            target = target.parent
        linked.append(target)
        path = os.path.relpath(site_path(target), os.path.dirname(site_path(source)) or ".")
        return f"]({path}{match['anchor'] or ''})"

    return CODE_OR_LINK.sub(rewrite, markdown_of(source))


def on_files(files: Files, config: MkDocsConfig) -> None:
    linked: list[Path] = []
    for page in files.documentation_pages():
        if not page.generated_by:
            page.content_string = with_site_links(DOCS / page.src_uri, linked)
    while linked:
        source = linked.pop()
        path = site_path(source)
        if source.is_relative_to(DOCS) or path in files.src_uris:
            continue
        if path.endswith(".md"):
            content = NOT_SEARCHED + with_site_links(source, linked)
            files.append(File.generated(config, path, content=content))
        else:
            files.append(File.generated(config, path, abs_src_path=str(source)))
