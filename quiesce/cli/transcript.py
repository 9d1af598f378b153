"""Turns a conversation into sections of labelled text, for the terminal and the HTML page.

All of this text is untrusted, so the code that displays it must escape it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Collection, Iterable, Iterator
from typing import Any, Literal

from attrs import frozen

from quiesce.participants.histories.calls import Call
from quiesce.participants.histories.conversation import SHORTEST_REPEAT, Conversation, Turn
from quiesce.participants.histories.found import StoredHistory
from quiesce.participants.histories.messages import Message, value_of, without_base64
from quiesce.participants.histories.replies import Tokens

Kind = Literal["heard", "said", "thought", "aside", "data", "note", "problem"]
ONE_LINE, DEEPEST = 80, 8  # JSON that is shorter, or nested more deeply, is printed on one line
GIST_LETTERS = 60
OPEN_LINES, OPEN_LETTERS = 12, 800
_USUAL_STOPS = ("stop", "tool_calls", "end_turn", "tool_use", "eos_token", "stop_sequence")
_OF_DATA = ("tool", "tool call", "request", "result", "task")
_COLUMNS = re.compile(r"\S  +\S|\n[ \t]{2}|\n\S+\n\S+\n")


@frozen
class Block:
    """One labelled text.

    Attributes:
        kind: How to style it. "heard" is the model's input, "said" its output and "thought" its
            reasoning. "aside" is a single line of minor information.
    """

    kind: Kind
    label: str
    text: str

    @property
    def fixed(self) -> bool:
        """Whether it needs a fixed-width font, because it is code, data or a drawing."""
        drawn = self.kind in ("heard", "said") and _COLUMNS.search(self.text) is not None
        return drawn or (self.kind != "aside" and self.label in _OF_DATA)


@frozen
class Section:
    """The blocks of one turn.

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


def summary(found: StoredHistory, told: Conversation) -> list[Block]:
    """Return the blocks shown above the turns, such as the state, task and result."""
    end = "" if told["error"] is None else told["end"].replace("_", " ")
    # The snapshot or file that the rollout came from may have counts that its journal lacks.
    turns, generated = len(told["turns"]) or found.turns or 0, told["tokens"]["generated"]
    tokens = Tokens(prompt=told["tokens"]["prompt"], generated=generated or found.tokens)
    totals = [counted(turns, "turn"), *_tokens(tokens)]
    totals += [] if told["took_s"] is None else [_duration(told["took_s"])]
    reward = "" if found.reward is None else f"reward {found.reward}"
    state = _listed(found.state.replace("_", " "), found.reason, end, reward, f"run {told['run']}")
    blocks = [
        Block("data", "state", state),
        Block("data", "in all", _listed(*totals) if turns else ""),
        *(
            Block("data", "fork", f"of {fork['parent']} after {counted(fork['turns'], 'turn')}")
            for fork in told["forks"]
        ),
        Block("data", "task", "" if told["task"] is None else _outline(told["task"])),
        Block("data", "result", "" if told["result"] is None else _outline(told["result"])),
        Block("problem", "error", told["error"] or ""),
        Block("data", "began", (told["began"] or "").replace("T", " ").replace("+00:00", " UTC")),
        Block("data", "source", found.source),
        *(Block("note", "note", note) for note in told["notes"]),
    ]
    return [block for block in blocks if block.text]


def missing_calls_note(found: StoredHistory) -> str | None:
    """Return why no calls can be shown, if the history has none and `found` explains that."""
    if found.history.journal.entries:
        return None
    if found.kind == "local":
        calls = counted(found.turns or 0, "recorded call")
        return f"This local rollout has {calls}. Their replies are pickled, so they are not shown."
    if found.state == "reserved":
        return "It had not started when the snapshot was taken."
    if found.state == "starts_over":
        return "The snapshot does not have its calls."
    if found.turns:
        return "Only its result was kept. Pass keep_rollouts to the controller to keep the calls."
    return None


def sections(told: Conversation, turns: Collection[int]) -> Iterator[Section]:
    """Yield a section for each of these turns. The setup is included with turn 1."""
    writer = _Writer()
    if told["setup"] and (1 in turns or not told["turns"]):
        blocks = [block for call in told["setup"] for block in writer.call(call, ())]
        yield Section(0, "", "", blocks + _forks(told, 0))
    for turn in told["turns"]:
        if turn["turn"] in turns:
            stop = turn["stop"] if turn["stop"] not in _USUAL_STOPS else None
            facts = [*_times(turn), *_tokens(turn["tokens"]), stop and f"stopped by {stop}"]
            blocks = [*writer.turn(turn), *_forks(told, turn["turn"])]
            yield Section(turn["turn"], _listed(*facts), _gist(turn), blocks)


def _forks(told: Conversation, turns: int) -> list[Block]:
    """Return a note for each fork that branched from its parent after this many turns."""
    parents = (fork["parent"] for fork in told["forks"] if fork["turns"] == turns)
    return [Block("note", "fork", f"It left {parent} after this turn.") for parent in parents]


class _Writer:
    """Builds blocks, and replaces a repeated call result with a reference if it was shown."""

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
        for one in turn["messages"] or ():
            yield from self._message(one, "heard")
        if turn["given"]:
            yield Block("note", "given", "The fork was given this reply; the model was not asked.")
        for number, one in enumerate(turn["reply"], 1):
            if len(turn["reply"]) > 1:
                yield Block("note", "choice", f"{number} of {len(turn['reply'])}")
            yield from self._message(one, "said")
        arguments = [value_of(c["arguments"]) for one in turn["reply"] for c in one["tool_calls"]]
        for call in turn["calls"]:
            yield from self.call(call, arguments)

    def _message(self, one: Message, kind: Kind) -> Iterator[Block]:
        """Yield the blocks for a message's reasoning, text and tool calls."""
        text, repeat = one["text"], one["repeats"]
        if repeat is not None and repeat["call"] in self._calls:
            reference = f"[from the result of call {repeat['call']}]"
            text = text[: repeat["start"]] + reference + text[repeat["end"] :].rstrip()
            kind = "aside" if text == reference else kind
        if one["reasoning"]:
            yield Block("thought", "reasoning", one["reasoning"])
        if text or not (one["reasoning"] or one["tool_calls"]):
            shown = _readable(text) if one["role"] == "tool" else text
            yield Block(kind, one["role"], shown or "[empty]")
        for call in one["tool_calls"]:
            arguments = _readable(call["arguments"])
            between = "\n" if "\n" in arguments else " "
            yield Block(kind, "tool call", f"{call['name']}{between}{arguments}")

    def call(self, call: Call, arguments: Collection[Any]) -> Iterator[Block]:
        """Yield the blocks of a call. `arguments` are those of the tool calls just shown."""
        self._calls.add(call["number"])
        good = call["state"] == "answered" and not (call["kind"] == "command" and call["status"])
        kind: Kind = "aside" if good or call["state"] == "open" else "problem"
        yield Block(kind, f"call {call['number']}", _headline(call))
        for one in call["messages"]:
            yield from self._message(one, "heard")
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
            "line" if [one["role"] for one in turn["messages"] or ()] == ["prompt"] else "message"
        )
        return f"Rewritten: it leaves out {counted(turn['dropped'], unit)} of turn {before}."
    return "" if before == turn["turn"] - 1 else f"It goes on from turn {before}."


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
    said = turn["reply"][0]
    calls = [f"{call['name']} {_values(call['arguments'])}" for call in said["tool_calls"]]
    return " ".join((", ".join(calls) or said["text"])[: 4 * GIST_LETTERS].split())[:GIST_LETTERS]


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
    """Return the request, with long values from the model's tool calls replaced by a note."""
    members = [v for one in arguments if isinstance(one, dict) for v in one.values()]
    if value in (*arguments, *members) and len(str(value)) >= SHORTEST_REPEAT:
        return "[as in the tool call]"
    if isinstance(value, dict):
        return {name: _without(member, arguments) for name, member in value.items()}
    return value


# -- formatting numbers --------------------------------------------------------------------------


def counted(count: int, noun: str) -> str:
    """Format a count with its noun, such as "1 turn" or "3 turns"."""
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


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


def opening(text: str) -> str:
    """Return the start of a text to show by default, or all of it if it is only a little longer."""
    if text.count("\n") < OPEN_LINES + 3 and len(text) <= 1.3 * OPEN_LETTERS:
        return text
    start = "\n".join(text[:OPEN_LETTERS].split("\n")[:OPEN_LINES])
    if len(start) < OPEN_LETTERS:
        return start
    ends = (start.rfind(gap, OPEN_LETTERS // 2) for gap in "\n ")
    return start[: next((end for end in ends if end > 0), None)]


def amount(rest: str) -> str:
    """Describe the size of the hidden rest of a text, such as "12 more lines"."""
    lines = rest.count("\n")
    return counted(lines, "more line") if lines > 1 else counted(len(rest), "more character")


def spaced(text: str) -> str:
    """Normalize tabs and Windows line ends, which are common in tool output, to avoid escapes."""
    return text.replace("\r\n", "\n").strip("\n").expandtabs(4)
