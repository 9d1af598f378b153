"""Builds HTML in which every string is text. Only `tag` makes markup."""

from __future__ import annotations

from collections.abc import Iterable
from html import escape

from attrs import frozen

from quiesce.util.logs import plain


@frozen
class Markup:
    source: str


type Content = Markup | str | Iterable[Content] | None


def tag(name: str, /, *children: Content, **attributes: object) -> Markup:
    """Return an element. In the names of attributes, `class_` is class and `a_b` is a-b."""
    pairs = "".join(
        f' {key.rstrip("_").replace("_", "-")}="{render(str(value))}"'
        for key, value in attributes.items()
        if value is not None
    )
    end = "" if name in ("input", "meta") else f"</{name}>"
    return Markup(f"<{name}{pairs}>{render(children)}{end}")


def render(content: Content) -> str:
    if isinstance(content, Markup):
        return content.source
    if isinstance(content, str):
        return escape(plain(content))
    return "".join(map(render, content or ()))
