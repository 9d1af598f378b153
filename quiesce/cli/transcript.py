"""Renders a conversation for the terminal, or as an HTML page.

All of this text is untrusted, so the code that displays it must escape it.
"""

from __future__ import annotations

import base64
import hashlib
import json
import re
import shutil
import sys
import textwrap
from collections.abc import Collection, Iterable, Iterator, Sequence
from html import escape
from typing import Any, Literal

from attrs import frozen

from quiesce.cli.command import MAX_CHARS
from quiesce.cli.context import RolloutContext
from quiesce.models.apis.content import Message, value_of, without_base64
from quiesce.models.apis.replies import Tokens
from quiesce.participants.histories.conversation import SHORTEST_REPEAT, Call, Conversation, Turn
from quiesce.participants.histories.found import StoredHistory, describe_versions
from quiesce.util.logs import counted, plain

Kind = Literal["input", "output", "thought", "aside", "data", "note", "problem"]
ONE_LINE, DEEPEST = 80, 8  # JSON that is shorter, or nested more deeply, is printed on one line
GIST_LETTERS = 60
OPEN_LINES, OPEN_LETTERS = 12, 800
_USUAL_STOPS = ("stop", "tool_calls", "end_turn", "tool_use", "eos_token", "stop_sequence")
_DATA_LABELS = ("tool", "tool call", "request", "result", "task", "traceback")
_COLUMNS = re.compile(r"\S  +\S|\n[ \t]{2}|\n\S+\n\S+\n")
JUMPS = 4  # the number of links to turns in the top bar
MOST_BLOCKS = 40  # per turn
LABEL, LEAST_WIDTH = 10, 30  # columns


# -- sections of labelled text, for both forms of output -----------------------------------------


@frozen
class Block:
    """A piece of a displayed conversation, such as a message or a tool result, with its label.

    Attributes:
        kind: How to style it. "input" and "output" are the model's, and "thought" its
            reasoning. "aside" is a single line of minor information.
    """

    kind: Kind
    label: str
    text: str

    @property
    def fixed(self) -> bool:
        """Whether the text is code, data or a drawing, and so needs a fixed-width font."""
        drawn = self.kind in ("input", "output") and _COLUMNS.search(self.text) is not None
        return drawn or (self.kind != "aside" and self.label in _DATA_LABELS)


@frozen
class Section:
    """The displayed messages and calls of one turn. Turn 0 has the calls made before turn 1.

    Attributes:
        turn: The turn's number, or 0 for the setup.
        facts: The times, token counts and any unusual stop reason, for the heading.
        gist: A few words about the turn, for an index.
    """

    turn: int
    facts: str
    gist: str
    blocks: list[Block]

    @property
    def title(self) -> str:
        return f"Turn {self.turn}" if self.turn else "Setup"


def summary(
    found: StoredHistory, conversation: Conversation, context: RolloutContext
) -> list[Block]:
    """Return the blocks shown above the turns, such as the state, task and result."""
    end = "" if conversation["error"] is None else conversation["end"].replace("_", " ")
    # The snapshot or file that the rollout came from may have counts that its journal lacks.
    turns = len(conversation["turns"]) or found.turns or 0
    generated = conversation["tokens"]["generated"]
    tokens = Tokens(prompt=conversation["tokens"]["prompt"], generated=generated or found.tokens)
    totals = [counted(turns, "turn"), *_tokens(tokens)]
    totals += [] if conversation["took_s"] is None else [_duration(conversation["took_s"])]
    reward = "" if found.reward is None else f"reward {found.reward}"
    state = _listed(
        found.state.replace("_", " "), found.reason, end, reward, f"run {conversation['run']}"
    )
    step = "" if context.step is None else str(context.step)
    if context.is_evaluation:
        step = f"an evaluation after step {step}" if step else "an evaluation"
    blocks = [
        Block("data", "state", state),
        Block("data", "step", step),
        Block("data", "weights", describe_versions(found.versions)),
        Block("data", "marks", ", ".join(context.marks)),
        *(
            Block("note", "restart", f"At {restart.title}: {record.describe()}.")
            for restart, record in context.restarts
        ),
        Block("data", "in all", _listed(*totals) if turns else ""),
        *(
            Block("data", "fork", f"of {fork['parent']} after {counted(fork['turns'], 'turn')}")
            for fork in conversation["forks"]
        ),
        Block(
            "data", "task", "" if conversation["task"] is None else _outline(conversation["task"])
        ),
        Block(
            "data",
            "result",
            "" if conversation["result"] is None else _outline(conversation["result"]),
        ),
        Block("problem", "traceback", textwrap.dedent(conversation["traceback"] or "")),
        Block("problem", "error", conversation["error"] or ""),
        Block(
            "data",
            "began",
            (conversation["began"] or "").replace("T", " ").replace("+00:00", " UTC"),
        ),
        Block("data", "source", found.source),
        *(Block("note", "note", note) for note in conversation["notes"]),
    ]
    return [block for block in blocks if block.text]


def missing_calls_note(found: StoredHistory) -> str | None:
    """Return why a rollout has no recorded calls to show.

    Returns None if it has some, or if there is no known reason.
    """
    if found.history.journal.entries:
        return None
    if found.state == "reserved":
        return "It had not started when the snapshot was taken."
    if found.state == "starts_over":
        return "The snapshot does not have its calls."
    if found.turns:
        return "Only its result was kept. Pass keep_rollouts to the controller to keep the calls."
    return None


def sections(conversation: Conversation, turns: Collection[int]) -> Iterator[Section]:
    """Yield a section for each of these turns. Turn 1 also brings one for the calls before it."""
    writer = _Writer()
    if conversation["setup"] and (1 in turns or not conversation["turns"]):
        blocks = [block for call in conversation["setup"] for block in writer.call(call, ())]
        yield Section(0, "", "", blocks + _forks(conversation, 0))
    for turn in conversation["turns"]:
        if turn["turn"] in turns:
            stop = turn["stop"] if turn["stop"] not in _USUAL_STOPS else None
            facts = [*_times(turn), *_tokens(turn["tokens"]), stop and f"stopped by {stop}"]
            blocks = [*writer.turn(turn), *_forks(conversation, turn["turn"])]
            yield Section(turn["turn"], _listed(*facts), _gist(turn), blocks)


def _forks(conversation: Conversation, turns: int) -> list[Block]:
    """Return a note for each fork that branched from its parent after this many turns."""
    parents = (fork["parent"] for fork in conversation["forks"] if fork["turns"] == turns)
    return [
        Block("note", "fork", f"It branched from {parent} after this turn.") for parent in parents
    ]


class _Writer:
    """Converts turns to labelled texts, without repeating a call result that was shown."""

    def __init__(self) -> None:
        self._calls, self._was_rewritten = set[int](), False

    def turn(self, turn: Turn) -> Iterator[Block]:
        """Yield the text blocks of a turn: its new messages, the model's reply and its calls."""
        if turn["messages"] is not None and (note := _history_note(turn)):
            is_habit = self._was_rewritten and turn["dropped"]
            yield Block("aside" if is_habit else "note", "history", note)
        self._was_rewritten = bool(turn["dropped"])
        if turn["tools"] is not None:
            yield Block("aside", "tools", ", ".join(turn["tools"]) or "none")
        for message in turn["messages"] or ():
            yield from self._message(message, "input")
        if turn["given"]:
            yield Block("note", "given", "The fork was given this reply; the model was not asked.")
        for number, message in enumerate(turn["reply"], 1):
            if len(turn["reply"]) > 1:
                yield Block("note", "choice", f"{number} of {len(turn['reply'])}")
            yield from self._message(message, "output")
        arguments = [
            value_of(c["arguments"]) for message in turn["reply"] for c in message["tool_calls"]
        ]
        for call in turn["calls"]:
            yield from self.call(call, arguments)

    def _message(self, message: Message, kind: Kind) -> Iterator[Block]:
        """Yield the blocks for a message's reasoning, text and tool calls."""
        text, repeat = message["text"], message["repeats"]
        if repeat is not None and repeat["call"] in self._calls:
            reference = f"[from the result of call {repeat['call']}]"
            text = text[: repeat["start"]] + reference + text[repeat["end"] :].rstrip()
            kind = "aside" if text == reference else kind
        if message["reasoning"]:
            yield Block("thought", "reasoning", message["reasoning"])
        if text or not (message["reasoning"] or message["tool_calls"]):
            shown = _readable(text) if message["role"] == "tool" else text
            yield Block(kind, message["role"], shown or "[empty]")
        for call in message["tool_calls"]:
            arguments = _readable(call["arguments"])
            between = "\n" if "\n" in arguments else " "
            yield Block(kind, "tool call", f"{call['name']}{between}{arguments}")

    def call(self, call: Call, arguments: Collection[Any]) -> Iterator[Block]:
        """Yield the headline, request and result of a call that the agent made.

        `arguments` has the model's tool call arguments. They are already shown, so are not
        repeated.
        """
        self._calls.add(call["number"])
        good = call["state"] == "answered" and not (call["kind"] == "command" and call["status"])
        kind: Kind = "aside" if good or call["state"] == "open" else "problem"
        yield Block(kind, f"call {call['number']}", _headline(call))
        for message in call["messages"]:
            yield from self._message(message, "input")
        if call["request"] and (request := value_of(call["request"])) not in ({}, *arguments):
            yield Block("data", "request", _outline(_without(request, arguments)))
        if call["result"]:
            yield Block("data", "result", _readable(call["result"]))


def _history_note(turn: Turn) -> str:
    """Return a note if the turn does not simply extend the previous turn's conversation."""
    before = turn["continues"]
    if before is None:
        return "" if turn["turn"] == 1 else "A new conversation."
    if turn["dropped"]:
        unit = (
            "line"
            if [message["role"] for message in turn["messages"] or ()] == ["prompt"]
            else "message"
        )
        return f"Rewritten: it leaves out {counted(turn['dropped'], unit)} of turn {before}."
    return "" if before == turn["turn"] - 1 else f"It continues turn {before}."


def _headline(call: Call) -> str:
    """Summarize a call in one line, with its target, state, status and duration."""
    what = {"step": f"step {call['route']}", "command": "a shell command"}.get(
        call["kind"], f"{call['method']} {call['server']}{call['route']}"
    )
    state = {"answered": "", "open": "still open"}.get(call["state"], call["state"])
    status = "" if call["status"] in (None, 0, 200) else f"status {call['status']}"
    took = "" if call["took_s"] is None else _duration(call["took_s"])
    return _listed(what, state, status, took)


def _gist(turn: Turn) -> str:
    """Return a short preview of the model's reply in a turn, for the page's list of turns."""
    reply = turn["reply"][0]
    calls = [f"{call['name']} {_values(call['arguments'])}" for call in reply["tool_calls"]]
    return " ".join((", ".join(calls) or reply["text"])[: 4 * GIST_LETTERS].split())[:GIST_LETTERS]


def _values(arguments: str) -> str:
    """Return the values of a tool call's JSON arguments, joined by spaces."""
    value = value_of(arguments)
    return " ".join(map(str, value.values())) if isinstance(value, dict) else arguments


# -- formatting JSON -----------------------------------------------------------------------------


def _readable(text: str) -> str:
    """Reformat text for reading if it is JSON, and otherwise return it unchanged."""
    value = value_of(text)
    return _outline(value) if isinstance(value, dict | list) or text.startswith('"') else text


def _outline(value: Any) -> str:
    """Format JSON with one member per line, and with real line breaks in strings.

    The line breaks matter because tools wrap entire files in JSON.
    """
    return without_base64("\n".join(_lines(value, 0)))


def _lines(value: Any, depth: int) -> list[str]:
    """Format a JSON value as indented, YAML-like lines."""
    if isinstance(value, str):
        return value.rstrip("\n").split("\n") if value else ['""']
    text = json.dumps(value, ensure_ascii=False, default=str)
    nested = value.values() if isinstance(value, dict) else value if isinstance(value, list) else ()
    is_short = len(text) <= ONE_LINE and "\\n" not in text
    is_flat = isinstance(value, list) and not any(isinstance(v, dict | list | str) for v in nested)
    if not nested or is_short or is_flat or depth == DEEPEST:
        return [text]
    marks = [f"{name}:" for name in value] if isinstance(value, dict) else ["-"] * len(value)
    lines = []
    for mark, member in zip(marks, nested, strict=True):
        first, *more = _lines(member, depth + 1)
        beside = mark == "-" or not more
        lines += [f"{mark} {first}"] if beside else [mark, f"  {first}"]
        lines += [f"  {line}" for line in more]
    return lines


def _without(value: Any, arguments: Collection[Any]) -> Any:
    """Shorten a request body, `value`, by replacing long values already shown with a note.

    `arguments` has the arguments of the model's tool calls, which are displayed above the request.
    """
    members = [v for call in arguments if isinstance(call, dict) for v in call.values()]
    if value in (*arguments, *members) and len(str(value)) >= SHORTEST_REPEAT:
        return "[as in the tool call]"
    if isinstance(value, dict):
        return {name: _without(member, arguments) for name, member in value.items()}
    return value


# -- formatting numbers --------------------------------------------------------------------------


def _listed(*facts: str | None) -> str:
    """Join the non-empty strings with commas."""
    return ", ".join(filter(None, facts))


def _tokens(tokens: Tokens) -> Iterable[str]:
    """Yield phrases for the prompt and generated token counts, such as "12 tokens in"."""
    if tokens["prompt"]:
        yield f"{counted(tokens['prompt'], 'token')} in"
    if tokens["generated"]:
        count = tokens["generated"]
        yield f"{count:,} out" if tokens["prompt"] else f"{counted(count, 'token')} out"


def _times(turn: Turn) -> Iterable[str]:
    """Yield phrases for when a turn began and how long it took, where they are known."""
    if turn["at_s"] is not None:
        minutes, seconds = divmod(int(turn["at_s"]), 60)
        yield f"at {minutes}:{seconds:02}"
    if turn["took_s"] is not None:
        yield f"took {_duration(turn['took_s'])}"


def _duration(seconds: float) -> str:
    """Format a duration in milliseconds, seconds or minutes, depending on its length."""
    if seconds < 1:
        return f"{seconds * 1e3:.0f} ms"
    return (
        f"{seconds:.1f} s" if seconds < 120 else f"{seconds // 60:,.0f} min {int(seconds % 60)} s"
    )


# -- shortening long texts -----------------------------------------------------------------------


def _preview(text: str) -> str:
    """Return the start of a text to show by default, or all of it if it is only a little longer."""
    if text.count("\n") < OPEN_LINES + 3 and len(text) <= 1.3 * OPEN_LETTERS:
        return text
    start = "\n".join(text[:OPEN_LETTERS].split("\n")[:OPEN_LINES])
    if len(start) < OPEN_LETTERS:
        return start
    ends = (start.rfind(gap, OPEN_LETTERS // 2) for gap in "\n ")
    return start[: next((end for end in ends if end > 0), None)]


def _hidden_size(rest: str) -> str:
    """Describe the size of the hidden rest of a text, such as "12 more lines"."""
    lines = rest.count("\n")
    return counted(lines, "more line") if lines > 1 else counted(len(rest), "more character")


def _normalize_whitespace(text: str) -> str:
    """Normalize tabs and Windows line ends, which are common in tool output, to avoid escapes."""
    return text.replace("\r\n", "\n").strip("\n").expandtabs(4)


# -- the HTML page, which is self-contained, has no script and fits a phone ----------------------


STYLE = """
:root { color-scheme: light dark; font: 15px/1.45 system-ui, sans-serif; scroll-padding-top: 3.2rem;
  --page: #fff; --ink: #1c2128; --dim: #59636e; --line: #d8dde3; --box: #f4f6f8;
  --output: #eaf2fd; --link: #0b5cc4; --bad: #b3261e; --note: #7a5200 }
@media (prefers-color-scheme: dark) { :root {
  --page: #14171b; --ink: #e2e6ea; --dim: #9aa4af; --line: #323941; --box: #1e2329;
  --output: #182a42; --link: #7db4ff; --bad: #ff8d85; --note: #e3b558 } }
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
.input .text, .output .text, .thought .text, .turn .data .text {
  padding: .35rem .55rem; border-radius: 6px; background: var(--box) }
.output .text, .thought .text { background: var(--output) }
.thought .text { color: var(--dim); font-style: italic }
.fixed .text { font: .82rem/1.45 ui-monospace, Menlo, Consolas, monospace }
.turn .data .text { background: none; border: 1px solid var(--line) }
.turn .aside, .turn .problem, .turn .note { font-size: .87rem }
.aside { color: var(--dim) } .note .text { color: var(--note) }
.problem .text, .problem .label, nav .bad { color: var(--bad) }
.aside, .turn .problem, .turn .note, #top .block {
  display: grid; grid-template-columns: 4.3rem 1fr; align-items: baseline }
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
    return f'<a{mark} href="#turn-{section.turn}"><b>{number}</b><span dir="auto">{gist}</span></a>'


def _section(section: Section) -> str:
    """Render one turn as an HTML section."""
    anchor, blocks = f"turn-{section.turn}", "\n".join(map(_block, section.blocks))
    return (
        f'<section class="turn" id="{anchor}"><h2><a href="#{anchor}">{section.title}</a> '
        f"<small>{_text(section.facts)}</small></h2>\n{blocks}</section>"
    )


def _block(block: Block) -> str:
    """Render a labelled text as HTML, with the rest of a long text collapsed."""
    text = _normalize_whitespace(block.text)
    start = text if block.label == "traceback" else _preview(text)
    shown = _text(start)
    if rest := text[len(start) :]:  # browsers search inside <details>, and open it on a match
        more = _text(rest.removeprefix("\n"))
        shown += f"<details><summary>{_hidden_size(rest)}</summary>{more}</details>"
    fixed = " fixed" if block.fixed else ""
    return (
        f'<div class="block {block.kind}{fixed}"><div class="label">{_text(block.label)}</div>'
        f'<div class="text" dir="{"ltr" if block.fixed else "auto"}">{shown}</div></div>'
    )


# -- the terminal; `print_lines` escapes these lines ---------------------------------------------


class Screen:
    """Formats a conversation for a terminal. Labels get their own column, so text cannot fake one.

    Args:
        in_full: Show long texts and long turns in full.
    """

    def __init__(self, *, in_full: bool) -> None:
        self._in_full, self._is_shortened = in_full, False
        is_terminal = sys.stdout is not None and sys.stdout.isatty()
        columns = shutil.get_terminal_size().columns if is_terminal else MAX_CHARS
        self._width = max(columns - LABEL - 3, LEAST_WIDTH)

    def lines(
        self, name: str, head: Sequence[Block], shown: Sequence[Section], *, gaps: bool
    ) -> Iterator[str]:
        """Yield the rollout's `name`, its summary `head`, and the turns `shown`, as lines.

        With `gaps`, add a note wherever turns are skipped.
        """
        yield name
        yield from self._blocks(head)
        last = 0
        for section in shown:
            if gaps and section.turn > last + 1:
                missing, self._is_shortened = f"{last + 1}-{section.turn - 1}", True
                yield from ("", f"... turns {missing} are left out: --turns {missing} shows them")
            yield from ("", f"{section.title:{LABEL + 2}} {section.facts}".rstrip())
            yield from self._blocks(section.blocks)
            last = section.turn
        if self._is_shortened:
            yield from ("", "This is shortened. --all shows everything, and so does --html FILE.")

    def _blocks(self, blocks: Sequence[Block]) -> Iterator[str]:
        """Yield the lines of labelled texts, omitting the middle ones if there are too many."""
        if not self._in_full and len(blocks) > MOST_BLOCKS:
            half, self._is_shortened = MOST_BLOCKS // 2, True
            gap = Block("note", "...", f"[{len(blocks) - MOST_BLOCKS:,} more messages and calls]")
            blocks = [*blocks[:half], gap, *blocks[-half:]]
        for block in blocks:
            label = block.label[:LABEL]
            in_full = self._in_full or block.label == "traceback"  # Its last lines matter most.
            for line in self._text(_normalize_whitespace(block.text), in_full=in_full):
                yield f"  {label:{LABEL}} {line}".rstrip(" ")
                label = ""

    def _text(self, text: str, *, in_full: bool) -> Iterator[str]:
        """Yield a text's wrapped lines, shortened unless full output was requested."""
        start = text if in_full else _preview(text)
        for line in start.split("\n"):
            yield from self._wrapped(line)
        if rest := text[len(start) :]:
            self._is_shortened = True
            yield f"... [{_hidden_size(rest)}]"

    def _wrapped(self, line: str) -> Iterator[str]:
        """Wrap a line to the screen width, at spaces where possible."""
        at = 0
        while len(line) - at > self._width:
            end = line.rfind(" ", at + self._width // 2, at + self._width) + 1 or at + self._width
            yield line[at:end]
            at = end
        yield line[at:]
