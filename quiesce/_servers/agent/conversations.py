"""Marks the runs between which a turn has crossed, from the content of their calls (W77).

A turn is identified by its position in the conversation, the message before it, and its text. A
request that continues a turn which only other runs have received shows that they share a
conversation, whatever has carried it. Replayed calls count too, so only the mark is saved.
"""

from __future__ import annotations

import json
import weakref
from collections import defaultdict, deque

import msgspec
from msgspec import Raw, Struct

from quiesce._servers.agent.runs import LoopRun

MAX_TURNS = 1 << 15  # how many of its latest turns a server remembers
# An agent may rewrite its own reply to a text that another run was given, but only to a short one.
DISTINCTIVE_CHARS = 64
LONG_BODY_BYTES = 1 << 14  # Of such a request, the next one's parse skips what they share.
_MODEL_ITEMS = ("reasoning", "function_call", "custom_tool_call")
_UNREADABLE = (msgspec.DecodeError, UnicodeDecodeError, RecursionError)


class _Request(Struct, gc=False):
    messages: list[Raw] = []
    input: list[Raw] | str = []
    previous_response_id: str | None = None


class _Part(Struct, gc=False):
    """A message, or a part of one, in chat completions, Responses or Anthropic's messages."""

    role: str | None = None
    type: str | None = None
    id: str | None = None
    call_id: str | None = None
    text: str | None = None
    content: str | list[_Part] | None = None
    output: str | list[_Part] | None = None
    tool_calls: list[_Part] | None = None


class _Reply(Struct, gc=False):
    """A reply of one of those APIs, one of its choices, or an event of its stream."""

    id: str | None = None
    index: int = 0
    choices: list[_Reply] | None = None
    message: _Part | None = None
    delta: _Part | str | None = None
    content: list[_Part] | None = None
    content_block: _Part | None = None
    output: list[_Part] | None = None
    response: _Reply | None = None


_decode_request = msgspec.json.Decoder(_Request).decode
_decode_part = msgspec.json.Decoder(_Part).decode
_decode_reply = msgspec.json.Decoder(_Reply).decode


class WorkerTurns:
    """The latest turns of all runs of an agent server, by their hashes."""

    def __init__(self) -> None:
        self.runs: weakref.WeakSet[Conversations] = weakref.WeakSet()
        self.known: set[int] = set()
        self._order: deque[int] = deque()

    def add(self, turn: int) -> None:
        if turn not in self.known:
            self.known.add(turn)
            self._order.append(turn)
            if len(self._order) > MAX_TURNS:
                self.known.remove(self._order.popleft())


class Conversations:
    """The prompts that one run has sent to its model server, and the replies to them."""

    def __init__(self, run: LoopRun, worker: WorkerTurns) -> None:
        self._run = run
        self._worker = worker
        self._replies: dict[int, tuple[bytes, ...]] = {}  # by the hash of their prompt
        self._received: dict[int, bool] = {}  # by hash, whether the reply is trained on
        self._texts: dict[int, None] = {}  # hashes; unlike a set, no work for the collector (H20)
        self._long_body = b""
        self._skipped_bytes = 0  # what precedes the last message of that body
        self._skipped_messages = 0
        self._has_sent = False
        self._continues_own = False  # whether the last request continues a reply to this run
        worker.runs.add(self)

    def note_request(self, body: bytes) -> int | None:
        """Check whose turn a request continues. Return its prompt's hash, if it has messages."""
        self._continues_own = False
        try:
            prompt = self._read_request(body)
        except _UNREADABLE:
            prompt = None
        subtasks = self._run.scheduler.subtasks
        subtasks.has_several_conversations |= self._has_sent and not self._continues_own
        self._has_sent = True
        return prompt

    def note_reply(self, prompt: int | None, body: bytes, *, is_turn: bool) -> None:
        if prompt is None:
            return
        self._replies[prompt] += (body,)
        texts, response_id = _read_reply(body)
        turns = [hash(response_id)] if response_id else []
        for text in filter(None, texts):
            self._texts[hash(text)] = None
            turns.append(hash((prompt, text)))
        for turn in turns:
            self._received[turn] = is_turn or self._received.get(turn, False)
            if is_turn:
                self._worker.add(turn)

    def _read_request(self, body: bytes) -> int | None:
        skipped = 0
        rest = body
        if self._long_body and body.startswith(memoryview(self._long_body)[: self._skipped_bytes]):
            skipped = self._skipped_messages
            rest = b'{"messages":[' + body[self._skipped_bytes :]
        self._long_body = b""
        request = _decode_request(rest)
        if request.previous_response_id:
            turn = hash(request.previous_response_id)
            self._continues_own = turn in self._received
            if self._is_foreign(turn):
                self._mark(turn)
        messages = request.messages or request.input
        if not messages:
            return None
        if isinstance(messages, str):
            prompt = hash((1, messages.strip()))
        else:
            prompt = self._read_messages(messages, skipped)
            if len(body) >= LONG_BODY_BYTES:
                self._long_body = body
                self._skipped_bytes = body.rfind(messages[-1])
                self._skipped_messages = skipped + len(messages) - 1
        self._replies.setdefault(prompt, ())
        return prompt

    def _read_messages(self, messages: list[Raw], skipped: int) -> int:
        """Check the model's last turn in these messages, and return their hash as a prompt."""
        last = _decode_part(messages[-1])
        turn: list[_Part] = []
        for count in range(len(messages), 0, -1):
            message = last if count == len(messages) else _decode_part(messages[count - 1])
            if message.role == "assistant" or message.type in _MODEL_ITEMS:
                turn.insert(0, message)
            elif turn:
                self._check(hash((skipped + count, _text_of([message]))), _text_of(turn))
                break
        return hash((skipped + len(messages), _text_of([last])))

    def _check(self, prompt: int, text: str) -> None:
        turn = hash((prompt, text))
        self._continues_own = hash(text) in self._texts
        if self._continues_own or not self._is_foreign(turn):
            return
        if (bodies := self._replies.get(prompt)) is not None:
            own = (each for body in bodies for each in _read_reply(body)[0])
            if len(text) < DISTINCTIVE_CHARS or any(text in each for each in own):
                return
        if json.dumps(text) not in self._run.journal.task:  # The agent may change `run.task`.
            self._mark(turn)

    def _is_foreign(self, turn: int) -> bool:
        return turn not in self._received and turn in self._worker.known

    def _mark(self, turn: int) -> None:
        """Mark this run, and those that are trained on the turn and have no result yet."""
        for each in self._worker.runs:
            if (each is self or each._received.get(turn)) and not each._run.over:
                each._run.note_shared_turn()


def _read_reply(body: bytes) -> tuple[list[str], str | None]:
    """Return the text of each choice of a reply or a stream, and the id of a Responses reply."""
    if body.lstrip().startswith(b"{"):
        events = [body]
    else:
        events = [line[5:] for line in body.splitlines() if line.startswith(b"data:")]
    choices: defaultdict[int, list[_Part]] = defaultdict(list)
    for data in reversed(events):  # The last event of a Responses stream has it all.
        try:
            event = _decode_reply(data)
        except _UNREADABLE:
            continue
        event = event.response or event
        if event.output is not None:
            return [_text_of(event.output)], event.id
        for choice in event.choices or [event]:
            part = choice.delta or choice.content_block or choice.message
            if not isinstance(part, _Part):
                part = _Part(content=choice.content)
            choices[choice.index if event.choices else 0].append(part)
    return [_text_of(parts[::-1]) for parts in choices.values()], None


def _text_of(parts: list[_Part]) -> str:
    """Return the text of these parts without reasoning, followed by the ids of their tool calls."""
    texts = []
    ids = []
    pending = parts[::-1]
    while pending:
        part = pending.pop()
        if part.type == "reasoning":
            continue
        content = part.text or part.content or part.output or ""
        if isinstance(content, str):
            texts.append(content)
        else:
            pending += content[::-1]
        ids.append(part.id if part.type == "tool_use" else part.call_id)
        if part.tool_calls:
            ids += [call.id for call in part.tool_calls]
    return "".join(texts).strip() + "".join(filter(None, ids))
