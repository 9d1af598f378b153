"""Renders a conversation as a self-contained, script-free HTML page that fits a phone."""

from __future__ import annotations

import base64
import hashlib
from collections.abc import Sequence
from html import escape

from quiesce.cli.transcript import Block, Section, amount, opening, spaced
from quiesce.fsm.ports.escaping import plain

JUMPS = 4  # the number of links to turns in the top bar
STYLE = """
:root { color-scheme: light dark; font: 15px/1.45 system-ui, sans-serif; scroll-padding-top: 3.2rem;
  --page: #fff; --ink: #1c2128; --dim: #59636e; --line: #d8dde3; --box: #f4f6f8;
  --said: #eaf2fd; --link: #0b5cc4; --bad: #b3261e; --note: #7a5200 }
@media (prefers-color-scheme: dark) { :root {
  --page: #14171b; --ink: #e2e6ea; --dim: #9aa4af; --line: #323941; --box: #1e2329;
  --said: #182a42; --link: #7db4ff; --bad: #ff8d85; --note: #e3b558 } }
* { box-sizing: border-box }
body { margin: 0; background: var(--page); color: var(--ink); overflow-wrap: anywhere }
a { color: var(--link); text-decoration: none } a:hover { text-decoration: underline }
header { position: sticky; top: 0; z-index: 1; display: flex; align-items: center; height: 2.8rem;
  padding: 0 .4rem 0 .8rem; background: var(--page); border-bottom: 1px solid var(--line) }
header small { color: var(--dim); white-space: nowrap }
header a { padding: .7rem .45rem; white-space: nowrap }
h1 { flex: 1; margin: 0; font-size: 1rem }
h1, nav span { min-width: 0; overflow: hidden; text-overflow: ellipsis; white-space: nowrap }
h1 a { padding: 0; color: inherit }
main { max-width: 62rem; margin: 0 auto; padding: .4rem .8rem 2rem }
section + section { margin-top: 1.1rem; border-top: 1px solid var(--line) }
h2 { margin: .7rem 0 .4rem; font-size: 1rem } h2 a { margin-right: .5rem; color: inherit }
h2 small { display: inline-block; color: var(--dim); font-size: .8rem; font-weight: 400 }
.block { margin-top: .35rem }
.label { color: var(--dim); font-size: .8rem; unicode-bidi: isolate }
.text { min-width: 0; overflow: hidden; white-space: pre-wrap; unicode-bidi: isolate }
.heard .text, .said .text, .thought .text, .turn .data .text {
  padding: .35rem .55rem; border-radius: 6px; background: var(--box) }
.said .text, .thought .text { background: var(--said) }
.thought .text { color: var(--dim); font-style: italic }
.fixed .text { font: .82rem/1.45 ui-monospace, Menlo, Consolas, monospace }
.turn .data .text { background: none; border: 1px solid var(--line) }
.turn .aside, .turn .problem, .turn .note { font-size: .87rem }
.aside { color: var(--dim) } .note .text { color: var(--note) }
.problem .text, .problem .label, nav .bad { color: var(--bad) }
.aside, .turn .problem, .turn .note, #top .block {
  display: grid; grid-template-columns: 3.9rem 1fr; align-items: baseline }
summary { padding: .25rem 0; color: var(--link); cursor: pointer;
  font: .8rem system-ui, sans-serif }
nav { padding: .2rem .8rem 2rem; border-top: 1px solid var(--line); font-size: .87rem }
nav a { display: flex; gap: .6rem; padding: .4rem 0; color: inherit }
nav b { flex: 0 0 2.2rem; color: var(--dim); font-weight: 400; text-align: right; white-space: pre }
@media (min-width: 44rem) {
  .block, .aside, .turn .problem, .turn .note, #top .block {
    display: grid; grid-template-columns: 5.6rem 1fr; align-items: baseline } }
@media screen and (min-width: 64rem) {
  body { padding-left: 18rem } .to-index { display: none } nav a { padding: .12rem 0 }
  nav { position: fixed; inset: 0 auto 0 0; width: 18rem; overflow-y: auto;
    border: 0; border-right: 1px solid var(--line) }
  main { padding-inline: 1.5rem } header { padding-inline: 1.5rem } }
@media print { nav, header > a { display: none } }
"""
_DIGEST = base64.b64encode(hashlib.sha256(STYLE.encode()).digest()).decode()
# Even if a text gets past the escaping, this policy stops it from running or loading anything.
POLICY = f"default-src 'none'; style-src 'sha256-{_DIGEST}'; base-uri 'none'; form-action 'none'"


def page(name: str, summary: Sequence[Block], sections: Sequence[Section]) -> str:
    """Return the complete HTML page for the conversation of the rollout `name`."""
    title, rows = _text(name), "\n".join(map(_block, summary))
    turns, index = "\n".join(map(_section, sections)), "\n".join(map(_link, sections))
    return f"""<!doctype html>
<html lang="en"><head><meta charset="utf-8">
<meta http-equiv="Content-Security-Policy" content="{POLICY}">
<meta name="viewport" content="width=device-width, initial-scale=1">
<title>{title}</title><style>{STYLE}</style></head>
<body><header><h1><a href="#top">{title}</a></h1>{_jumps(sections)}
<a class="to-index" href="#turns">List</a></header>
<main><section id="top">{rows}</section>
{turns}</main>
<nav id="turns"><h2>Turns</h2>
{index}</nav></body></html>
"""


def _text(text: str) -> str:
    """Escape control characters and HTML markup in text."""
    return escape(plain(text, lines=True))


def _jumps(sections: Sequence[Section]) -> str:
    """Return the header's links to evenly spaced turns, or "" for a short conversation."""
    turns = [section.turn for section in sections if section.turn]
    if len(turns) < 2 * JUMPS:
        return ""
    even = (turns[len(turns) * part // JUMPS - 1] for part in range(1, JUMPS + 1))
    return "<small>turn</small>" + "".join(f'<a href="#turn-{turn}">{turn}</a>' for turn in even)


def _link(section: Section) -> str:
    """Return the HTML link to a turn for the list of turns, marked if a call in it failed."""
    failed = any(block.kind == "problem" for block in section.blocks)
    mark = ' class="bad"' if failed else ""
    gist = ("\N{BALLOT X} " if failed else "") + _text(section.gist if section.turn else "Setup")
    number = section.turn or ""
    return f'<a{mark} href="#turn-{section.turn}"><b>{number}</b><span>{gist}</span></a>'


def _section(section: Section) -> str:
    """Render one turn as an HTML section."""
    anchor, blocks = f"turn-{section.turn}", "\n".join(map(_block, section.blocks))
    return (
        f'<section class="turn" id="{anchor}"><h2><a href="#{anchor}">{section.title}</a> '
        f"<small>{_text(section.facts)}</small></h2>\n{blocks}</section>"
    )


def _block(block: Block) -> str:
    """Render a labelled text as HTML, with the rest of a long text collapsed."""
    text = spaced(block.text)
    start = opening(text)
    shown = _text(start)
    if rest := text[len(start) :]:  # browsers search inside <details>, and open it on a match
        more = _text(rest.removeprefix("\n"))
        shown += f"<details><summary>{amount(rest)}</summary>{more}</details>"
    fixed = " fixed" if block.fixed else ""
    return (
        f'<div class="block {block.kind}{fixed}"><div class="label">{_text(block.label)}</div>'
        f'<div class="text">{shown}</div></div>'
    )
